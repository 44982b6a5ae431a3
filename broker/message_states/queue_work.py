"""Finds which offsets of a queue a consumer group has received, and which it has yet to finish."""

from collections.abc import Mapping
from typing import Self

from attrs import field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states.positions import pull_offsets
from dledger_py.broker.state.ordered_pops import NEVER_POPPED
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.remoting.commands.offset_ranges import Ranges, joined


@frozen
class QueueWork:
    """A consumer group's work in one queue or lite topic, at one moment."""

    next_offset: int
    """The offset from which the group has received nothing."""
    end: int
    received: Ranges = ()
    """The unfinished messages that the group has received."""
    admitted: Ranges = ()
    """The messages before `next_offset` that wait for their key."""
    deferred: Mapping[int, int] = field(factory=dict)
    """The offset from which each deferred key has more of them. Only reading finds those."""

    @classmethod
    def of(cls, broker: BrokerContext, group_queue: GroupQueue) -> Self:
        """Return the work in a queue of a topic."""
        end = broker.state.queues.next_offset(*group_queue[1:])
        if (queue := broker.state.pops.get(group_queue)) is not None:
            return cls.popped(queue, end)
        offset, pulled = pull_offsets(broker, group_queue)
        return cls(pulled, end, joined([(offset, pulled)]))

    @classmethod
    def popped(cls, queue: PopQueue, end: int) -> Self:
        """Return the work in a queue or lite topic that has messages in the table of pops."""
        received = [
            offset for popped in queue.checkpoints.values() for offset in popped.in_flight()
        ]
        admitted = list[int]()
        for offset, message in queue.order.held.items():
            if offset >= queue.purged_end:
                (admitted if message.pop_ms == NEVER_POPPED else received).append(offset)
        return cls(
            queue.next_offset,
            end,
            joined((offset, offset + 1) for offset in received),
            joined((offset, offset + 1) for offset in admitted),
            dict(queue.order.deferred),
        )

    @property
    def undelivered(self) -> Ranges:
        """The messages that the group has yet to receive, without the deferred ones."""
        return joined((*self.admitted, (self.next_offset, self.end)))

    @property
    def unfinished(self) -> Ranges:
        """The messages that the group has yet to finish, without the deferred ones."""
        return joined((*self.received, *self.undelivered))
