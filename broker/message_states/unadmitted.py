"""Counts the messages that keyed pops have not admitted, by whether their key is blocked.

See also: `state.ordered_pops` defines keys, and admitted and deferred messages.
"""

from array import array
from collections.abc import Sequence
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states.leases import blocked_keys
from dledger_py.broker.message_states.summaries import Properties, Stretch, Summaries
from dledger_py.broker.pop.key_scan import key_of
from dledger_py.broker.pop.keyed_selection import admission_room
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder

MESSAGES_MAX: Final = 1_000_000
"""The number of messages whose keys are remembered, which takes 16 MB."""

MESSAGES_PER_STEP: Final = 32


@define
class Unadmitted:
    """The unadmitted messages of one queue."""

    ready: int = 0
    blocked: int = 0
    first_ready: int | None = None
    """The offset of the first ready message."""
    is_complete: bool = True


def is_unreachable(broker: BrokerContext, group: str, queue: PopQueue) -> bool:
    """Check whether the look-ahead is full, so that no pop gets past the blocked messages."""
    order = queue.order
    is_full = bool(order.by_key) and admission_room(broker.state.pops, group, order) <= 0
    return is_full and not order.is_undelivered


@define(eq=False)
class UnadmittedMessages:
    """Finds the keys of the messages that the table of pops does not hold."""

    broker: BrokerContext
    summaries: Summaries[array[int]] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.summaries = Summaries(self.broker, _offsets_and_keys, messages_max=MESSAGES_MAX)

    async def count(
        self, group_queue: GroupQueue, queue: PopQueue, now_ms: int, deadline: float
    ) -> Unadmitted:
        """Count the messages as of this call. Those that cannot be read count as ready."""
        (group, topic, queue_id), queues = group_queue, self.broker.state.queues
        blocked, deferred = blocked_keys(queue.order, now_ms), dict(queue.order.deferred)
        next_offset, end = queue.next_offset, queues.next_offset(topic, queue_id)
        gaps, result, yielder = queues.gaps(topic, queue_id), Unadmitted(), Yielder()
        if is_unreachable(self.broker, group, queue):
            result.blocked, end = gaps.count(next_offset, end), next_offset
        first = min([next_offset, *deferred.values()])
        stretch = Stretch(topic, queue_id, first, end if blocked else next_offset)
        summaries, read_end = await self.summaries.of(group_queue, stretch, deadline)
        for summary in summaries:
            for offset, key in zip(summary[::2], summary[1::2], strict=True):
                if offset < deferred.get(key, next_offset):
                    continue
                if key in blocked:
                    result.blocked += 1
                else:
                    result.first_ready = result.first_ready if result.ready else offset
                    result.ready += 1
            await yielder.step(1 + len(summary) // MESSAGES_PER_STEP)
        result.is_complete = read_end == stretch.end
        unread_first = max(read_end, next_offset) if blocked else max(read_end, first)
        if unread := gaps.count(unread_first, end):
            result.first_ready = result.first_ready if result.ready else unread_first
            result.ready += unread
        return result


def _offsets_and_keys(units: Units, messages: Sequence[Properties]) -> array[int]:
    pairs = zip(units.offsets, map(key_of, messages), strict=False)
    return array("q", [number for pair in pairs for number in pair])
