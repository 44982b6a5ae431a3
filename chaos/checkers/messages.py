"""Checkers for the message and offset guarantees that must hold under any fault.

Each checker returns its findings as sentences, or an empty tuple if the history passes. If a client
gets no response, it sends the message again. Only the broker group that stored the first copy can
detect the duplicate. A duplicate within one broker group is therefore a violation, whereas
duplicates across broker groups are only counted.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise

from attrs import frozen

from chaos.checkers.history import (
    Acknowledged,
    Fault,
    History,
    OffsetCommitted,
    OffsetRead,
    Received,
    Refused,
    Sent,
    Stored,
)

QueueKey = tuple[str, int]  # broker, queue id
Location = tuple[str, int, int]  # broker, queue id, offset


def lost(history: History) -> tuple[str, ...]:
    """Check that every acknowledged message is in the log at the end of the run."""
    stored = {event.value for event in history.of(Stored)}
    return tuple(
        f"{event.value}, acknowledged at {_queue(event)} offset {event.offset}, was lost"
        for event in history.of(Acknowledged)
        if event.value not in stored
    )


def displaced(history: History) -> tuple[str, ...]:
    """Check that all clients saw the same message at each position."""
    values_by_position: dict[Location, str] = {}
    findings = []
    for event in history.events:
        if isinstance(event, Acknowledged | Received | Stored):
            position = (event.broker, event.queue_id, event.offset)
            expected = values_by_position.setdefault(position, event.value)
            if expected != event.value:
                at = f"{_queue(event)} offset {event.offset}"
                findings.append(f"{at} contained both {expected} and {event.value}")
    return tuple(findings)


def phantom(history: History) -> tuple[str, ...]:
    """Check that consumers read only messages that were sent and not rejected."""
    sent = {event.value for event in history.of(Sent)}
    refused = {event.value for event in history.of(Refused)}
    findings = []
    read = {event.value: None for event in history.events if isinstance(event, Received | Stored)}
    for value in read:
        if value not in sent:
            findings.append(f"{value} was read but never sent")
        elif value in refused:
            findings.append(f"{value} was refused but is stored")
    return tuple(findings)


def undelivered(history: History) -> tuple[str, ...]:
    """Check that every acknowledged message reached a consumer of the consumer group."""
    received = {event.value for event in history.of(Received)}
    return tuple(
        f"{event.value} was acknowledged but never delivered"
        for event in history.of(Acknowledged)
        if event.value not in received
    )


def reordered(history: History) -> tuple[str, ...]:
    """Check that a queue stores each producer's acknowledged messages in send order.

    A producer sends one message at a time, so its acknowledged offsets must increase.
    """
    findings = []
    last: dict[tuple[str, str, int], Acknowledged] = {}
    for event in history.of(Acknowledged):
        key = (event.producer, event.broker, event.queue_id)
        previous = last.get(key)
        if previous is not None and event.offset <= previous.offset:
            findings.append(
                f"{event.producer} sent {previous.value} then {event.value}, stored at"
                f" {previous.offset} then {event.offset} of {_queue(event)}"
            )
        last[key] = event
    return tuple(findings)


def holes(history: History) -> tuple[str, ...]:
    """Check that queue offsets are contiguous, apart from the gaps that follow a loss."""
    offsets: dict[tuple[str, str], set[int]] = defaultdict(set)
    for event in history.of(Stored):
        offsets[_queue(event), event.broker].add(event.offset)
    return tuple(
        f"{queue} has {len(queue_offsets)} messages up to offset {max(queue_offsets)}"
        for (queue, broker), queue_offsets in sorted(offsets.items())
        if history.has_hole(broker, queue_offsets)
    )


def rewound(history: History) -> tuple[str, ...]:
    """Check that an offset query reflects all commits acknowledged before it started."""
    findings = []
    commits: dict[tuple[str, QueueKey], list[OffsetCommitted]] = defaultdict(list)
    for commit in history.of(OffsetCommitted):
        commits[commit.group, (commit.broker, commit.queue_id)].append(commit)
    for read in history.of(OffsetRead):
        expected = [
            commit.offset
            for commit in commits[read.group, (read.broker, read.queue_id)]
            if commit.at_ns <= read.began_ns
        ]
        read_offset = -1 if read.offset is None else read.offset
        if expected and read_offset < max(expected):
            findings.append(
                f"consumer group {read.group} committed offset {max(expected)} for {_queue(read)}, "
                f"but a later query returned {read.offset}"
            )
    return tuple(findings)


def idle(history: History) -> tuple[str, ...]:
    """Check that every checker had input. A run in which every call failed proves nothing."""
    required_kinds = (Acknowledged, Received, Stored, OffsetCommitted, OffsetRead)
    return tuple(
        f"the history has no {kind.__name__} event"
        for kind in required_kinds
        if not any(history.of(kind))
    )


def repeated(history: History) -> tuple[str, ...]:
    """Check that no broker group stores a message twice.

    A broker group recognises a retried send by the message's UNIQ_KEY, which is the same in all
    attempts. A broker group does not know what the others have stored.
    """
    copies: dict[tuple[str, str], list[Stored]] = defaultdict(list)
    for event in history.of(Stored):
        copies[event.broker, event.value].append(event)
    return tuple(
        f"{value} is stored {len(events)} times, first at {_queue(events[0])} offset"
        f" {events[0].offset}, last at {_queue(events[-1])} offset {events[-1].offset}"
        for (_broker, value), events in copies.items()
        if len(events) > 1
    )


def duplicates(history: History) -> int:
    """Return the number of stored messages that duplicate another message."""
    times = Counter(event.value for event in history.of(Stored))
    return sum(count - 1 for count in times.values())


@frozen(kw_only=True)
class Gap:
    """The longest write pause after a fault."""

    what: str
    nodes: tuple[str, ...]
    seconds: float


def write_gaps(history: History) -> tuple[Gap, ...]:
    """Return, for each fault, the longest time between two acknowledged sends.

    The measurement ends at the next fault. If no send is acknowledged between the two faults, the
    measurement extends to the next acknowledgement.
    """
    faults = list(history.of(Fault))
    acks = sorted(event.at_ns for event in history.of(Acknowledged))
    gaps = []
    for number, fault in enumerate(faults):
        end = faults[number + 1].at_ns if number + 1 < len(faults) else None
        previous = [at for at in acks if at <= fault.at_ns][-1:]
        later = [at for at in acks if at > fault.at_ns]
        after = [at for at in later if end is None or at <= end]
        after = after or later[:1]  # The pause may outlast the next fault.
        longest = max((b - a for a, b in pairwise(previous + after)), default=0)
        seconds = longest / 1e9 if after else float("inf")
        gaps.append(Gap(what=fault.what, nodes=fault.nodes, seconds=seconds))
    return tuple(gaps)


def _queue(event: Acknowledged | Received | Stored | OffsetCommitted | OffsetRead) -> str:
    return f"queue {event.queue_id}" + (f" of {event.broker}" if event.broker else "")


def stalled(gaps: Sequence[Gap], *, at_most_s: float) -> tuple[str, ...]:
    """Check that no write pause is longer than `at_most_s`."""
    return tuple(
        f"no send was acknowledged for {gap.seconds:.3f} s after {', '.join(gap.nodes)} was "
        f"{gap.what}; the limit is {at_most_s:g} s"
        for gap in gaps
        if gap.seconds > at_most_s
    )


CHECKERS = (lost, displaced, phantom, undelivered, reordered, holes, repeated, rewound, idle)
"""All checkers of this module. A finding from any of them fails the run."""
