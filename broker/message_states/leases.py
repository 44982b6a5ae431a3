"""The states of the messages that the table of pops holds. This module does no I/O."""

from collections.abc import Iterator
from itertools import pairwise

from dledger_py.broker.state.handles import PopId, StoredError
from dledger_py.broker.state.ordered_pops import OrderedMessage, OrderedQueue, OrderedState
from dledger_py.broker.state.pops import PopQueue
from dledger_py.remoting.commands.gaps import Range
from dledger_py.remoting.commands.message_states import MessageState, RecordState


def checkpoint_state(queue: PopQueue, pop_id: PopId, now_ms: int) -> MessageState:
    """Return the state of the messages of an unordered pop."""
    checkpoint = queue.checkpoints[pop_id]
    if checkpoint.until_ms <= now_ms:
        return MessageState.READY
    has_ended = checkpoint.released or checkpoint.deaths or pop_id in queue.failed
    return MessageState.RETRYING if has_ended else MessageState.IN_FLIGHT


def sequence_states(sequence: OrderedState, now_ms: int) -> Iterator[tuple[int, MessageState]]:
    """Yield the offset and state of each message in a queue or message group with order."""
    is_blocked = sequence.blocked_until_ms() > now_ms
    for number, (offset, message) in enumerate(sequence.held.items()):
        state = _blocked_state(message, number == 0, now_ms) if is_blocked else MessageState.READY
        yield offset, state


def _blocked_state(message: OrderedMessage, is_first: bool, now_ms: int) -> MessageState:
    if message.until_ms <= now_ms:
        return MessageState.BLOCKED
    if not (message.failed or message.released):
        return MessageState.IN_FLIGHT
    return MessageState.RETRYING if is_first else MessageState.BLOCKED


def failures(first: OrderedMessage, now_ms: int) -> int:
    """Return the failed attempts of a sequence's first message, including its latest one."""
    has_failed = not first.released and (first.failed or first.until_ms <= now_ms)
    return first.count + has_failed


def sequences(order: OrderedQueue) -> list[OrderedState]:
    """Return the message groups of a queue, or the queue itself if it is ordered as a whole."""
    return list(order.by_key.values()) or ([order] if order.held else [])


def is_queue_blocked(order: OrderedQueue, now_ms: int) -> bool:
    """Check whether a queue is ordered as a whole, and has a message that blocks the others."""
    return (order.wholly_blocked_until_ms() or 0) > now_ms


def blocked_keys(order: OrderedQueue, now_ms: int) -> set[int]:
    """Return the keys of the message groups that deliver nothing at this time."""
    return {key for key, sequence in order.by_key.items() if sequence.blocked_until_ms() > now_ms}


def held_state(queue: PopQueue, offset: int, retries: int, now_ms: int) -> RecordState | None:
    """Return the state of a message that has been retried this often, if the table holds it."""
    if (message := queue.order.held.get(offset)) is not None:
        sequence = queue.order if message.key is None else queue.order.by_key[message.key]
        state = dict(sequence_states(sequence, now_ms))[offset]
        is_first = offset == next(iter(sequence.held))
        is_timed = state in (MessageState.IN_FLIGHT, MessageState.RETRYING)
        return RecordState(
            state=state,
            failed_attempts=retries + (failures(message, now_ms) if is_first else message.count),
            next_delivery_ms=sequence.blocked_until_ms() if is_timed else None,
        )
    for pop_id, checkpoint in queue.checkpoints.items():
        if checkpoint.bit(offset):
            state = checkpoint_state(queue, pop_id, now_ms)
            return RecordState(
                state=state,
                failed_attempts=retries + (pop_id in queue.failed),
                next_delivery_ms=None if state is MessageState.READY else checkpoint.until_ms,
            )
    return None


def retries(queue: PopQueue, now_ms: int) -> Iterator[tuple[int, int]]:
    """Yield the due time and the offset of each message in the table that is retrying."""
    for pop_id, checkpoint in queue.checkpoints.items():
        if checkpoint_state(queue, pop_id, now_ms) is MessageState.RETRYING:
            yield from ((checkpoint.until_ms, offset) for offset in checkpoint.in_flight())
    for sequence in sequences(queue.order):
        offset, state = next(sequence_states(sequence, now_ms))  # Only the first can be retrying.
        if state is MessageState.RETRYING:
            yield sequence.blocked_until_ms(), offset


def last_outcome(queue: PopQueue, offset: int) -> tuple[bool, StoredError | None]:
    """Return whether a message in the table has failed, and where its error is."""
    if (message := queue.order.held.get(offset)) is not None:
        return message.failed, message.error
    for pop_id, checkpoint in queue.checkpoints.items():
        if pop_id.first_offset == offset and checkpoint.bit(offset):  # It has been returned alone.
            return pop_id in queue.failed, checkpoint.error
    return False, None


def finished_ranges(queue: PopQueue) -> tuple[Range, ...]:
    """Return the finished offsets after the first unfinished one.

    The result ends at the first deferred message, because only reading finds the later ones.
    """
    end = min([queue.next_offset, *queue.order.deferred.values()])
    popped = (
        offset for checkpoint in queue.checkpoints.values() for offset in checkpoint.in_flight()
    )
    unfinished = sorted(offset for offset in (*popped, *queue.order.held) if offset < end)
    pairs = pairwise([*unfinished, end])
    return tuple((offset + 1, following) for offset, following in pairs if offset + 1 < following)
