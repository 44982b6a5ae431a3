"""Finds the message groups that are blocked in a queue that is ordered per message group.

See also: `state.ordered_pops` defines keys and admitted messages.
"""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states.leases import failures
from dledger_py.broker.message_states.unadmitted import is_unreachable
from dledger_py.broker.state.ordered_pops import NEVER_POPPED
from dledger_py.broker.state.pops import GroupQueue, PopQueue


class KeyBacklog(NamedTuple):
    """The admitted messages of one message group."""

    first_offset: int
    failed_attempts: int
    delivered: int
    """The number of unacknowledged messages. The message group is blocked unless this is 0."""
    waiting: int
    """The number of later messages that are undelivered, or that their consumer has returned."""


def key_backlogs(queue: PopQueue, now_ms: int) -> Iterator[KeyBacklog]:
    """Yield the backlog of each message group. Do not keep the iterator across an await."""
    for sequence in queue.order.by_key.values():
        offset, first = next(iter(sequence.held.items()))
        delivered = int(first.pop_ms != NEVER_POPPED)
        if delivered and len(sequence.held) > 1:
            later = islice(sequence.popped(), 1, None)
            delivered += sum(not (message.failed or message.released) for message in later)
        yield KeyBacklog(offset, failures(first, now_ms), delivered, len(sequence.held) - delivered)


def backlog_offset(queue: PopQueue, now_ms: int) -> int:
    """Return the first offset that is not admitted, ignoring the message groups that are failing.

    Only the records show which of the later messages have been delivered out of turn.
    """
    by_key = queue.order.by_key
    offsets = (
        offset
        for key, offset in queue.order.deferred.items()
        if key not in by_key or not failures(next(iter(by_key[key].held.values())), now_ms)
    )
    return min(offsets, default=queue.next_offset)


def is_look_ahead_full(broker: BrokerContext, group_queue: GroupQueue, queue: PopQueue) -> bool:
    """Check whether the queue has later messages that pops cannot reach."""
    (group, topic, queue_id), queues = group_queue, broker.state.queues
    end, gaps = queues.next_offset(topic, queue_id), queues.gaps(topic, queue_id)
    return gaps.skip(queue.next_offset) < end and is_unreachable(broker, group, queue)
