"""Computes and describes how a change of a topic's queue list moves keys. This module does no I/O.

A queue list maps each broker group to its number of write queues, in the order in which producers
number the queues. The shares are exact for keys whose hashes are evenly distributed.

See also: `resizing` collects the facts for a `KeyMove` from a cluster.
"""

from collections.abc import Iterator, Mapping
from itertools import accumulate
from math import gcd, lcm
from typing import Final

from attrs import Factory, frozen

from dledger_py.admin.wording import listing
from dledger_py.remoting.commands.topic_prefixes import PERIODIC_PREFIX

QueueList = Mapping[str, int]

REPEATED_SENDS: Final = (
    "Keys can move to another broker group, so a send that is repeated across the change can be "
    "stored twice, even with an idempotency key."
)


@frozen(kw_only=True)
class MovedShare:
    """The share of keys, from 0 to 1, that go to another queue after a change."""

    remoting: float
    """For remoting clients, which use a key's hash modulo the number of queues."""
    grpc: float
    """For gRPC clients, whose proxy uses a jump consistent hash."""


@frozen(kw_only=True)
class Backlog:
    """The messages of a topic that a consumer group has not consumed."""

    group: str
    messages: int
    is_certain: bool = True
    """False if the group does not show whether it consumes in order, as when it is stopped."""


@frozen(kw_only=True)
class KeyMove:
    """A change of a topic's queue list. `str` returns the warning for an operator."""

    topic: str
    before: QueueList = Factory(dict)
    """The current list. It is empty if the route could not be read."""
    after: QueueList = Factory(dict)
    reason: str | None = None
    """Why the topic is believed to be ordered, or None if there is no sign of that."""
    has_idempotency_keys: bool = False
    """Whether a sampled message has one. False does not prove that no message has one."""
    is_compacted: bool = False
    backlogs: tuple[Backlog, ...] = ()
    """The backlogs of the consumer groups that consume in order, or may do so."""
    unknown: tuple[str, ...] = ()
    """What could not be checked, such as the backlog in an unreachable broker group."""

    @property
    def share(self) -> MovedShare:
        return moved_share(self.before, self.after)

    @property
    def needs_consent(self) -> bool:
        """False if all checks ran, and none suggests that order or deduplication is at risk."""
        return self._may_be_ordered or (self.has_idempotency_keys and self._spans_groups)

    @property
    def is_ordered(self) -> bool:
        """Whether the order of the topic's messages is known to matter."""
        return bool(self.reason) or self.is_periodic

    @property
    def is_periodic(self) -> bool:
        """Whether this is a periodic job's topic, in which one key keeps the runs apart."""
        return self.topic.startswith(PERIODIC_PREFIX)

    @property
    def _may_be_ordered(self) -> bool:
        return self.is_ordered or bool(self.backlogs or self.unknown)

    @property
    def _spans_groups(self) -> bool:
        return len({*self.before, *self.after}) > 1

    def __str__(self) -> str:
        return " ".join((*self._sentences(), *self.unknown))

    def _sentences(self) -> Iterator[str]:
        if not self.before:
            yield f"Changing the queues of {self.topic} may move its keys to other queues."
            return
        share = self.share
        yield (
            f"Changing the queues of {self.topic} from {_format(self.before)} to "
            f"{_format(self.after)} moves {_percent(share.remoting)} of its keys to other queues "
            f"({_percent(share.grpc)} for gRPC producers)."
        )
        if self.is_periodic:  # A resize would wait in vain for the job's timer.
            yield (
                "It belongs to a periodic job, whose next run may start before an earlier one has "
                "finished, so make the change between two runs."
            )
            return
        if self._spans_groups:
            yield REPEATED_SENDS
            if self.has_idempotency_keys:
                yield "The topic's messages have idempotency keys."
        if not self._may_be_ordered:
            yield (
                "No ordered consumer was found, and a sample of the newest messages has no "
                "message groups."
            )
            return
        if self.reason:
            yield f"Order matters because {self.reason}."
        yield "A moved key's new messages may be consumed before its older ones."
        if self.is_compacted:
            yield "Its last value also stays in the old queue, so compaction keeps two values."
        elif self.reason or self.backlogs:
            yield f"`dledger admin resizeTopic -t {self.topic}` keeps the order, with a pause."
        if ordered := self._backlogs(is_certain=True):
            yield f"Ordered consumer groups with a backlog: {ordered}."
        if others := self._backlogs(is_certain=False):
            yield f"Consumer groups with a backlog that are stopped or may be ordered: {others}."
        if not self.backlogs and not self.unknown:
            yield "No ordered consumer group has a backlog at the moment."

    def _backlogs(self, *, is_certain: bool) -> str:
        return listing(
            f"{backlog.group} ({backlog.messages:,})"
            for backlog in sorted(self.backlogs, key=lambda item: (-item.messages, item.group))
            if backlog.is_certain == is_certain
        )


def moved_share(before: QueueList, after: QueueList) -> MovedShare:
    """Return the share of keys that move between two lists. No key moves if either is empty."""
    shorter, longer = sorted((before, after), key=lambda queues: sum(queues.values()))
    few, many = sum(shorter.values()), sum(longer.values())
    if not few:
        return MovedShare(remoting=0, grpc=0)
    starts, new_starts = _starts(shorter), _starts(longer)
    modulo_kept = jump_kept = 0
    for name in shorter.keys() & longer.keys():
        common, shift = min(shorter[name], longer[name]), new_starts[name] - starts[name]
        # A hash can leave the remainders i and j only if the common divisor divides i - j.
        if shift % gcd(few, many) == 0:
            modulo_kept += common
        # A jump hash keeps a key at its index, or moves it to one of the additional indexes.
        if shift == 0:
            jump_kept += common * few
        else:
            jump_kept += max(0, min(common, new_starts[name] + common - few))
    return MovedShare(remoting=1 - modulo_kept / lcm(few, many), grpc=1 - jump_kept / (few * many))


def _starts(queues: QueueList) -> dict[str, int]:
    """Return the index of each broker group's first queue."""
    return dict(zip(queues, accumulate(queues.values(), initial=0), strict=False))


def _format(queues: QueueList) -> str:
    return " + ".join(f"{name}:{count}" for name, count in queues.items())


def _percent(share: float) -> str:
    return "less than 1%" if 0 < share < 0.01 else f"{share:.0%}"
