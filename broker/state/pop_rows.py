"""Converts the table of in-flight messages into the rows of a snapshot.

See also: `snapshot_rows` restores the rows.
"""

from operator import itemgetter
from typing import NamedTuple

from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.lease_requests import offsets_to_runs
from dledger_py.broker.state.ordered_pops import NEVER_POPPED
from dledger_py.broker.state.pops import Pops

DeferredRow = tuple[str, str, int, tuple[tuple[int, int], ...]]
"""(group, topic, queue id, the (key, offset) of each deferred key)."""

PurgedRow = tuple[str, str, int, int]
"""(group, topic, queue id, the offset below which the messages are purged)."""


class Mark(NamedTuple):
    """A delivery that has failed, or whose consumers have died, as stored in a snapshot."""

    group: str
    topic: str
    queue_id: int
    offset: int
    pop_ms: int
    """The timestamp of the handle."""
    failed: bool
    deaths: int


class Release(NamedTuple):
    """A message whose latest delivery does not count as an attempt."""

    group: str
    topic: str
    queue_id: int
    offset: int
    pop_ms: int
    """The timestamp of the handle."""


class ErrorRow(NamedTuple):
    """The place in the log of a popped message's error, as stored in a snapshot."""

    group: str
    topic: str
    queue_id: int
    offset: int
    pop_ms: int
    """The timestamp of the handle."""
    position: int
    size_bytes: int


class KeyRow(NamedTuple):
    """The admitted messages of one key, as stored in a snapshot."""

    group: str
    topic: str
    queue_id: int
    key: int
    attempt_id: str
    messages: tuple[tuple[int, int | None], ...]
    """The offset of each message, and the first offset of its handle."""


def pop_rows(pops: Pops) -> Primitives:
    """Return one row of primitives per queue, with its checkpoints and ordered messages."""
    return [
        [
            *group_queue,
            queue.next_offset,
            [
                [
                    *pop_id,
                    checkpoint.until_ms,
                    checkpoint.pending,
                    [list(run) for run in offsets_to_runs(checkpoint.offsets)],
                ]
                for pop_id, checkpoint in sorted(queue.checkpoints.items(), key=itemgetter(0))
            ],
            queue.order.attempt_id,
            [
                [offset, message.pop_ms, message.until_ms, message.count]
                for offset, message in queue.order.held.items()
            ],
        ]
        for group_queue, queue in sorted(pops.queues(), key=itemgetter(0))
    ]


def releases(pops: Pops) -> list[Release]:
    """Return the released messages in sorted order."""
    rows: list[Release] = []
    for group_queue, queue in pops.queues():
        rows += [
            Release(*group_queue, *pop_id)
            for pop_id, checkpoint in queue.checkpoints.items()
            if checkpoint.released
        ]
        rows += [
            Release(*group_queue, offset, message.pop_ms)
            for offset, message in queue.order.held.items()
            if message.released and message.pop_ms != NEVER_POPPED
        ]
    return sorted(rows)


def key_rows(pops: Pops) -> list[Primitives]:
    """Return the fields of a `KeyRow` for each key that has admitted messages, sorted."""
    return sorted(
        (
            *group_queue,
            key,
            sequence.attempt_id,
            [(offset, message.first_offset) for offset, message in sequence.held.items()],
        )
        for group_queue, queue in pops.queues()
        for key, sequence in queue.order.by_key.items()
    )


def marks(pops: Pops) -> list[Mark]:
    """Return the deliveries that have failed or were interrupted, in sorted order."""
    rows: list[Mark] = []
    for group_queue, queue in pops.queues():
        rows += [
            Mark(*group_queue, *pop_id, pop_id in queue.failed, checkpoint.deaths)
            for pop_id, checkpoint in queue.checkpoints.items()
            if checkpoint.deaths or pop_id in queue.failed
        ]
        rows += [
            Mark(*group_queue, offset, message.pop_ms, message.failed, message.deaths)
            for offset, message in queue.order.held.items()
            if message.deaths or message.failed
        ]
    return sorted(rows)


def error_rows(pops: Pops) -> list[ErrorRow]:
    """Return the deliveries that have an error, in sorted order."""
    rows: list[ErrorRow] = []
    for group_queue, queue in pops.queues():
        rows += [
            ErrorRow(*group_queue, *pop_id, *checkpoint.error)
            for pop_id, checkpoint in queue.checkpoints.items()
            if checkpoint.error
        ]
        rows += [
            ErrorRow(*group_queue, offset, message.pop_ms, *message.error)
            for offset, message in queue.order.held.items()
            if message.error
        ]
    return sorted(rows)


def purged_rows(pops: Pops) -> list[PurgedRow]:
    """Return one row for each queue that kept leases when it was purged, in sorted order."""
    return sorted((*key, queue.purged_end) for key, queue in pops.queues() if queue.purged_end)


def deferred_rows(pops: Pops) -> list[DeferredRow]:
    """Return one row for each queue that has deferred keys, in sorted order."""
    return sorted(
        (*group_queue, tuple(sorted(queue.order.deferred.items())))
        for group_queue, queue in pops.queues()
        if queue.order.deferred
    )
