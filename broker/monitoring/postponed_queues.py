"""Recognises a queue that makes no progress only because its messages wait for their time."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states.leases import checkpoint_state
from dledger_py.broker.pop.redelivery import read_error
from dledger_py.broker.state.pops import PopQueue
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.commands.pop import is_postponement


def first_active_offset(queue: PopQueue, now_ms: int) -> int:
    """Return a queue's first unfinished offset, without the unordered messages that are retrying.

    These hold back the committed offset until their delays end, but they block no other message.
    """
    active = (
        checkpoint.lowest
        for pop_id, checkpoint in queue.checkpoints.items()
        if checkpoint_state(queue, pop_id, now_ms) is not MessageState.RETRYING
    )
    return min([queue.pull_offset, *active])


def is_postponed(broker: BrokerContext, queue: PopQueue | None) -> bool:
    """Check whether the oldest ordered message is postponed, and no other one awaits a retry."""
    if queue is None or (oldest := next(iter(queue.order.held.values()), None)) is None:
        return False
    if not oldest.released or oldest.until_ms <= broker.now_ms():
        return False
    try:
        reason = read_error(broker.log_reader, oldest.error, nowait=True)
    except OSError:  # A survey does not wait for the disk.
        return False
    return is_postponement(reason) and not any(held.failed for held in queue.order.held.values())
