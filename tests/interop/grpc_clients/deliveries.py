"""Records and verifies the messages that one check sent and consumed."""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from attrs import Factory, define

COMPARED = ("body", "tag", "note", "group")
ORDERED_BY = {"group": "message group", "lite_topic": "lite topic"}


@define
class Deliveries:
    expected: dict[str, dict[str, Any]] = Factory(dict)
    """The acknowledged messages that must be consumed, by key, in the order in which they were
    sent.
    """
    consumed: list[dict[str, Any]] = Factory(list)
    """The consumed messages, each with its time in `at_s`."""
    has_priorities: bool = True
    """Whether the client reports the priority of a consumed message."""

    def missing(self) -> list[str]:
        return sorted(self.expected.keys() - {delivery["key"] for delivery in self.consumed})

    def problems(self, *, killed: bool) -> Iterator[str]:
        """Yield the problems with the deliveries.

        After a kill, a message may be redelivered. It has a new id if the application sent it
        again.
        """
        if missing := self.missing():
            yield f"{len(missing)} acknowledged and not consumed: {missing[:5]}"
        optional = ("lite_topic", "priority") if self.has_priorities else ("lite_topic",)
        for message in self.consumed:
            key = message["key"]
            if (sent := self.expected.get(key)) is None:
                yield f"{key} must not be delivered"
                continue
            names = [*COMPARED, *(name for name in optional if name in sent)]
            for name in names if killed else (*names, "message_id"):
                if (found := message.get(name)) != sent[name]:
                    yield f"{key}: {name} is {found!r:.60}, not {sent[name]!r:.60}"
            if message["at_s"] < sent.get("due_s", 0):
                yield f"{key} came {sent['due_s'] - message['at_s']:.3f} s early"
        counts = Counter(delivery["key"] for delivery in self.consumed)
        if not killed and (again := [key for key, count in counts.items() if count > 1]):
            yield f"consumed more than once: {again[:5]}"
        for field, title in ORDERED_BY.items():
            for value in sorted({sent.get(field, "") for sent in self.expected.values()} - {""}):
                keys = [key for key, sent in self.expected.items() if sent.get(field) == value]
                for first, second in pairwise(key for key in counts if key in keys):
                    if keys.index(first) > keys.index(second):
                        yield f"{title} {value}: {first} was consumed before {second}"

    def first(self, key: str) -> dict[str, Any]:
        """Return the first delivery of a message, or an empty dictionary if there was none."""
        return next((delivery for delivery in self.consumed if delivery["key"] == key), {})


def longest_pause_s(times_s: Sequence[float]) -> float:
    return max((second - first for first, second in pairwise(times_s)), default=0.0)
