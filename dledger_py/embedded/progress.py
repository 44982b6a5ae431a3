"""Determines how far a consumer group has processed the stored messages."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.ordered_pops import OrderedMessage
from dledger_py.broker.state.pops import Checkpoint, PopQueue
from dledger_py.client.messages import Message
from dledger_py.client.telemetry.probes import Watch
from dledger_py.embedded.journal import is_readable_by
from dledger_py.remoting.commands.heartbeats import SubscriptionData


class ConsumerProgress:
    """A view of one consumer group's progress, valid until the next Trio checkpoint.

    In-process consumers are inspected directly, because the broker learns of acknowledgements only
    at the next offset commit.
    """

    def __init__(self, group: str, broker: BrokerContext, watch: Watch) -> None:
        self.group = group
        self.probes = [probe for probe in tuple(watch.probes) if probe.group == group]
        self.activities = [probe.activity() for probe in self.probes]
        self.connected = broker.client_table.consumer_group(group)
        local_subscriptions = watch.subscriptions.get(group, {})
        self.subscriptions = {
            topic: subscription.data() for topic, subscription in local_subscriptions.items()
        }
        if self.connected is not None:
            self.subscriptions |= self.connected.subscriptions
        self._state = broker.state

    def subscription_for(self, copy: Message) -> SubscriptionData | None:
        """Return the subscription that selects *copy*, if any. SQL92 filters are not evaluated."""
        topic = copy.topic if is_readable_by(self.group, copy) else copy.queue.topic
        subscription = self.subscriptions.get(topic)
        return (
            subscription
            if subscription and (not subscription.tags_set or copy.tag in subscription.tags_set)
            else None
        )

    def has_passed(self, copy: Message) -> bool:
        """Check whether the group has acknowledged, sent back or skipped *copy*."""
        if (pop_queue := self._pop_queue(copy)) is not None:
            return copy.queue_offset < pop_queue.next_offset and self.in_flight(copy) is None
        offsets = [activity.positions.get(copy.queue) for activity in self.activities]
        offsets.append(self._state.offsets.get(self.group, copy.queue.topic, copy.queue.queue_id))
        return any(copy.queue_offset < (offset or 0) for offset in offsets)

    def in_flight(self, copy: Message) -> Checkpoint | OrderedMessage | None:
        """Return the pop record that keeps *copy* invisible, if any."""
        if (pop_queue := self._pop_queue(copy)) is None:
            return None
        checkpoints = (
            checkpoint
            for checkpoint in pop_queue.checkpoints.values()
            if checkpoint.bit(copy.queue_offset)
        )
        return pop_queue.order.held.get(copy.queue_offset) or next(checkpoints, None)

    def is_blocked(self, copy: Message, now_ms: int) -> bool:
        """Check whether the queue of *copy* is blocked by an unfinished ordered pop."""
        pop_queue = self._pop_queue(copy)
        return pop_queue is not None and pop_queue.order.blocked_until_ms() > now_ms

    def _pop_queue(self, copy: Message) -> PopQueue | None:
        return self._state.pops.get((self.group, copy.queue.topic, copy.queue.queue_id))
