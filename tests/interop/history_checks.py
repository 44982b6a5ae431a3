"""Verifies the output of one client's programs in a run. This module does no I/O."""

from collections import Counter
from collections.abc import Callable, Iterable

from attrs import define, field

from dledger_py.namesrv.write_only_names import SUFFIX as WRITE_ONLY_SUFFIX

Place = tuple[int, int]
"""A queue id and an offset on one broker."""

UNKNOWN_QUEUE = -1
"""The queue id that is used when the client reports only the offset."""


@define
class History:
    """The events that a producer and a consumer reported. Times are the driver's, in seconds."""

    acked: dict[str, Place] = field(factory=dict)
    acked_by: dict[str, str] = field(factory=dict)
    """The broker that acknowledged each key."""
    acked_at: list[float] = field(factory=list)
    replied: set[str] = field(factory=set)
    """The keys of the requests that received a reply."""
    prepared: dict[str, int] = field(factory=dict)
    """The number of each half message, by key. Even numbers are committed and odd numbers are
    rolled back. Two of every four are decided only on check-back.
    """
    checked: set[str] = field(factory=set)
    committed: dict[tuple[str, object], set[Place]] = field(factory=dict)
    """The positions at which each committed message was received, keyed by the key and log position
    of its half message.
    """
    failed: dict[str, str] = field(factory=dict)
    received: dict[str, set[Place]] = field(factory=dict)
    deliveries: int = 0
    errors: list[str] = field(factory=list)
    groups: int = 1
    """The number of broker groups in the cluster."""
    deduplicated: bool = True
    """Whether messages have ids that a broker group can use to detect duplicates."""
    chosen: Callable[[str], bool] = lambda key: True
    """Returns whether the message with this key matches the consumer's subscription."""

    def take(self, line: dict[str, object], now: float) -> None:
        """Record one line of a program's output."""
        match line:
            case {
                "event": "acked",
                "key": str(key),
                "broker": str(broker),
                "queue": int(queue),
                "offset": int(offset),
            }:
                self.acked[key] = (queue, offset)
                self.acked_by[key] = broker.removesuffix(WRITE_ONLY_SUFFIX)
                self.acked_at.append(now)
            case {"event": "replied", "key": str(key)}:
                self.replied.add(key)
                self.acked_at.append(now)
            case {"event": "prepared", "key": str(key), "number": int(number)}:
                self.prepared[key] = number
                self.acked_at.append(now)
            case {"event": "checked", "key": str(key)}:
                self.checked.add(key)
            case {"event": "failed", "key": str(key), "error": error}:
                earlier = self.failed.get(key)  # Both requester and replier may report it.
                self.failed[key] = f"{earlier}; {error}" if earlier else str(error)
            case {"event": "received", "key": str(key), "queue": int(queue), "offset": int(offset)}:
                self.received.setdefault(key, set()).add((queue, offset))
                if half := line.get("half"):
                    self.committed.setdefault((key, half), set()).add((queue, offset))
                self.deliveries += 1
            case {"event": "error", "error": error}:
                self.errors.append(str(error))
            case {"event": "ready" | "done"}:
                pass
            case _:
                self.errors.append(f"not understood: {line}")

    @property
    def missing(self) -> list[str]:
        """The keys that were acknowledged and subscribed to, but not received at their position."""
        return [
            key for key, at in self.acked.items() if self.chosen(key) and not self._came(key, at)
        ]

    def _came(self, key: str, at: Place) -> bool:
        places = self.received.get(key, set())
        queue, offset = at
        return at in places or (
            queue == UNKNOWN_QUEUE and offset in {offset for _queue, offset in places}
        )

    @property
    def repeated(self) -> list[str]:
        """The keys that one broker group stored more than once although it could deduplicate them.

        If there are several broker groups, each may store one copy.
        """
        if not self.deduplicated:
            return []
        copies_max = max(self.groups, self.brokers)  # The C++ client does not name the group.
        return [key for key, places in self.received.items() if len(places) > copies_max]

    @property
    def unasked(self) -> list[str]:
        """The keys that were received although they do not match the subscription."""
        return [key for key in self.received if not self.chosen(key)]

    @property
    def not_committed(self) -> list[str]:
        """The keys that should have been committed but were not received."""
        return [
            key
            for key, number in self.prepared.items()
            if not number % 2 and key not in self.received
        ]

    @property
    def not_checked(self) -> list[str]:
        """The keys of the transactions whose check-back did not arrive."""
        return [
            key
            for key, number in self.prepared.items()
            if number % 4 > 1 and key not in self.checked
        ]

    @property
    def brokers(self) -> int:
        """The number of brokers that acknowledged messages."""
        return len(set(self.acked_by.values()))

    @property
    def longest_pause_s(self) -> float:
        """The longest time between two acknowledgements."""
        pairs = zip(self.acked_at, self.acked_at[1:], strict=False)
        return max((after - before for before, after in pairs), default=0.0)


def problems(history: History, *, wanted: int, failures_allowed: bool) -> list[str]:
    """Return the problems in the history, or an empty list if it is correct."""
    found = list(history.errors)
    if len(history.acked) < wanted:
        found.append(f"only {len(history.acked)} of {wanted} sends were acknowledged")
    if history.failed and not failures_allowed:
        found.append(f"{len(history.failed)} sends failed: {_some(history.failed.values())}")
    if history.missing:
        found.append(f"{len(history.missing)} acknowledged and lost: {_some(history.missing)}")
    if history.unasked:
        found.append(f"{len(history.unasked)} received and not asked for: {_some(history.unasked)}")
    # If the killed leader's last response is lost in transit, the retry looks like a new send.
    if len(history.repeated) > (1 if failures_allowed else 0):
        found.append(f"{len(history.repeated)} stored twice: {_some(history.repeated)}")
    places = Counter(
        (history.acked_by[key], *at) for key, at in history.acked.items() if at[0] != UNKNOWN_QUEUE
    )
    shared = [str(place) for place, times in places.items() if times > 1]
    if shared:
        found.append(f"one place, several messages (broker, queue, offset): {_some(shared)}")
    return found


def conversation_problems(history: History, *, wanted: int, failures_allowed: bool) -> list[str]:
    """Return the problems in a request-reply history, or an empty list if it is correct.

    A failed request may still have been consumed, with a reply that arrived too late.
    """
    found = list(history.errors)
    if len(history.replied) < wanted:
        found.append(f"only {len(history.replied)} of {wanted} requests were replied to")
    if history.failed and not failures_allowed:
        found.append(f"{len(history.failed)} requests failed: {_some(history.failed.values())}")
    unheard = [key for key in history.replied if key not in history.received]
    if unheard:
        found.append(f"{len(unheard)} replies to requests no replier got: {_some(unheard)}")
    return found


def transaction_problems(history: History, *, wanted: int, failures_allowed: bool) -> list[str]:
    """Return the problems in the history of a transactional producer."""
    found = list(history.errors)
    if len(history.prepared) < wanted:
        found.append(f"only {len(history.prepared)} of {wanted} sends were acknowledged")
    if history.failed and not failures_allowed:
        found.append(f"{len(history.failed)} sends failed: {_some(history.failed.values())}")
    if history.not_committed:
        lost = history.not_committed
        found.append(f"{len(lost)} committed and lost: {_some(lost)}")
    if history.not_checked:
        found.append(f"{len(history.not_checked)} never checked: {_some(history.not_checked)}")
    withdrawn = [key for key in history.received if history.prepared.get(key, 0) % 2]
    if withdrawn:
        found.append(f"{len(withdrawn)} rolled back and consumed: {_some(withdrawn)}")
    # A send that was retried after an unknown outcome may have left two half messages.
    twice = [key for (key, _half), places in history.committed.items() if len(places) > 1]
    if twice:
        found.append(f"{len(twice)} stored twice: {_some(twice)}")
    return found


def _some(items: Iterable[str]) -> str:
    first = sorted(set(items))
    return ", ".join(first[:3]) + (f", and {len(first) - 3} more" if len(first) > 3 else "")
