"""Hands a queue over when its consumer group changes to another kind of consumer.

Invariant: From feature level 8, a queue's lock and its ordered leases exclude each other, so
ordered push and pop consumers never handle its messages at the same time.

A message that waits for its retry must not block every pop of another kind until it is due:

| Popped | New pop | The waiting message |
|---|---|---|
| in order | unordered | becomes a checkpoint, which blocks nothing |
| in order per queue | keyed | gets its key, and blocks only that key |
| unordered | in order | moves to the timer wheel (see `pop.redelivery`) |
| keyed | in order per queue | blocks the queue, as that order requires |

The first two need feature level 8. The leader proposes them as a lease request without messages.
"""

from itertools import islice

from dledger_py.broker.state.feature_level import FAIR_POPS, MODE_CHANGES
from dledger_py.broker.state.handles import PopId
from dledger_py.broker.state.lease_requests import KeyedLeaseRequest, LeaseRequest
from dledger_py.broker.state.locks import QueueLock
from dledger_py.broker.state.ordered_pops import OrderedQueue, OrderedState
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX


def blocking_lock(tables: Tables, group_queue: GroupQueue, now_ms: int) -> QueueLock | None:
    """Return the lock that prevents ordered leases in a queue, if there is one."""
    lock = tables.locks.get(*group_queue)
    is_valid = lock is not None and now_ms < lock.until_ms
    return lock if is_valid and tables.feature_level.has(MODE_CHANGES) else None


def may_lock(tables: Tables, group_queue: GroupQueue, now_ms: int) -> bool:
    """Check that no ordered lease prevents a lock on a queue."""
    queue = tables.pops.get(group_queue)
    return not (queue and tables.feature_level.has(MODE_CHANGES) and queue.order.has_lease(now_ms))


def may_renew(tables: Tables, group_queue: GroupQueue, now_ms: int) -> bool:
    """Check that a renewal would not revive an ordered lease in a queue that has been locked."""
    queue = tables.pops.get(group_queue)
    if not (queue and queue.order.held and blocking_lock(tables, group_queue, now_ms)):
        return True
    return tables.feature_level.has(FAIR_POPS) and queue.order.is_undelivered


def waiting_sequences(order: OrderedQueue, now_ms: int) -> list[OrderedState]:
    """Return the sequences whose first message has been returned, and is not due yet."""
    return [
        sequence
        for sequence in order.by_key.values() or ([order] if order.held else [])
        if (first := next(iter(sequence.held.values()))).until_ms > now_ms and first.is_returned
    ]


def hand_over(
    tables: Tables, group: str, request: LeaseRequest, stamped_ms: int, *, ordered: bool
) -> bool:
    """Carry out a lease request if it is a handover. The caller must then complete the queue."""
    if request.runs or request.topic.startswith(QUEUE_NAME_PREFIX):
        return False
    queue = tables.pops.get((group, request.topic, request.queue_id))
    if queue is None or not tables.feature_level.has(MODE_CHANGES):
        return False
    order = queue.order
    if not ordered:
        waiting = waiting_sequences(order, stamped_ms)
        for sequence in waiting:
            if tables.pops.has_room(group, tables):
                rows = queue.rows
                _release_successors(sequence, stamped_ms)
                _move_to_checkpoint(queue, next(iter(sequence.held)))
                tables.pops.rows.add(group, queue.rows - rows)
        return bool(waiting)
    if order.allows_keyed_pops or not isinstance(request, KeyedLeaseRequest):
        return False
    if [offset for offset, _key in request.admitted] != list(order.held):
        return False
    _release_successors(order, stamped_ms)
    order.attempt_id = ""
    for offset, key in request.admitted:
        order.assign_key(offset, key)
    return True


def _release_successors(sequence: OrderedState, stamped_ms: int) -> None:
    """End the delay of the messages that were returned only because the first one failed."""
    for message in islice(sequence.popped(), 1, None):
        if message.is_returned or message.until_ms <= stamped_ms:
            message.until_ms = min(message.until_ms, stamped_ms)
            message.released, message.failed = True, False


def _move_to_checkpoint(queue: PopQueue, offset: int) -> None:
    message = queue.order.held[offset]
    queue.order.remove(offset)
    queue.in_flight -= 1
    pop_id = PopId(offset, message.pop_ms)
    checkpoint = Checkpoint(
        range(offset, offset + 1),
        1,
        message.until_ms,
        changed=True,
        released=not message.failed,
        error=message.error,
    )
    queue.add(pop_id, checkpoint)
    if message.failed:
        queue.failed.add(pop_id)
