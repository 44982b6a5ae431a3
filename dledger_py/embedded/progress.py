"""Determines how far a consumer group has processed the stored messages."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.pop.key_scan import key_of
from dledger_py.broker.pop.other_tags import OtherTags
from dledger_py.broker.state.ordered_pops import NEVER_POPPED, OrderedMessage, OrderedState
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.pops import PopQueue
from dledger_py.client.messages import Message
from dledger_py.client.telemetry.probes import Watch
from dledger_py.embedded.journal import Journal, LitePosition, is_readable_by
from dledger_py.remoting.commands.heartbeats import SubscriptionData


class ConsumerProgress:
    """A view of one consumer group's progress, valid until the next Trio checkpoint.

    In-process consumers are inspected directly, because the broker learns of acknowledgements only
    at the next offset commit.
    """

    def __init__(self, group: str, broker: BrokerContext, watch: Watch, journal: Journal) -> None:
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
        self._broker, self._state = broker, broker.state
        self._journal = journal
        self._options = broker.state.groups.options(group)

    def subscription_for(self, copy: Message) -> SubscriptionData | None:
        """Return the subscription that selects *copy*, if any. SQL92 filters are not evaluated."""
        topic = copy.topic if is_readable_by(self.group, copy) else copy.queue.topic
        subscription = self.subscriptions.get(topic)
        return (
            subscription
            if subscription and (not subscription.tags_set or copy.tag in subscription.tags_set)
            else None
        )

    def lacks_subscriber(self, copy: Message) -> bool:
        """Check whether *copy* is in a lite topic that no client of this lite group subscribes
        to.
        """
        position = self._lite_position(copy)
        if position is None or self._options.is_wildcard:
            return False
        subscribers = self._state.lite_subscriptions.subscribers(position.parent, position.name)
        return all(group != self.group for group, _client_id in subscribers)

    def has_passed(self, copy: Message) -> bool:
        """Check whether the group has acknowledged, sent back or skipped *copy*."""
        pop_queue, offset = self._locate(copy)
        if pop_queue is not None:
            is_unfinished = offset in pop_queue.order.held or self.in_flight(copy) is not None
            end = pop_queue.order.deferred.get(key_of(copy.properties), pop_queue.next_offset)
            return offset < end and not is_unfinished
        if (position := self._lite_position(copy)) is not None:
            return offset < self._journal.lite_offsets.get((self.group, *position.queue), 0)
        offsets = [activity.positions.get(copy.queue) for activity in self.activities]
        offsets.append(self._state.offsets.get(self.group, copy.queue.topic, copy.queue.queue_id))
        return any(offset < (passed or 0) for passed in offsets)

    def in_flight(self, copy: Message) -> Checkpoint | OrderedMessage | None:
        """Return the pop record that keeps *copy* invisible, if any."""
        pop_queue, offset = self._locate(copy)
        if pop_queue is None:
            return None
        if (held := pop_queue.order.held.get(offset)) is not None:
            return None if held.pop_ms == NEVER_POPPED else held
        checkpoints = pop_queue.checkpoints.values()
        return next((checkpoint for checkpoint in checkpoints if checkpoint.bit(offset)), None)

    def is_blocked(self, copy: Message, now_ms: int) -> bool:
        """Check whether an unfinished ordered pop blocks the queue or message group of *copy*."""
        pop_queue, _offset = self._locate(copy)
        if pop_queue is None:
            return False
        sequence: OrderedState | None = pop_queue.order
        if pop_queue.order.by_key:
            sequence = pop_queue.order.by_key.get(key_of(copy.properties))
            if sequence and self._has_other_tag(copy, next(iter(sequence.held)), now_ms):
                return True
        return sequence is not None and sequence.blocked_until_ms() > now_ms

    def _has_other_tag(self, copy: Message, offset: int, now_ms: int) -> bool:
        """Check whether a message in the queue of *copy* waits for another tag's consumer."""
        subscription, broker = self.subscription_for(copy), self._broker
        if subscription is None or not subscription.tags_set:
            return False
        tags = broker.tags_in_force.of(self.group, subscription.topic, now_ms)
        others = OtherTags.of(subscription.tags_set, tags, now_ms)
        return bool(others.among(broker.queues, copy.queue.topic, copy.queue.queue_id, [offset]))

    def _lite_position(self, copy: Message) -> LitePosition | None:
        """Return the position of *copy* if this group consumes it through its lite topic."""
        is_lite_group = self._options.lite_parent == copy.queue.topic
        return self._journal.lite_positions.get(copy.offset_message_id) if is_lite_group else None

    def _locate(self, copy: Message) -> tuple[PopQueue | None, int]:
        """Return the pop state of the queue or lite topic of *copy*, and its offset there."""
        if (position := self._lite_position(copy)) is not None:
            return self._state.pops.get((self.group, *position.queue)), position.offset
        key = (self.group, copy.queue.topic, copy.queue.queue_id)
        return self._state.pops.get(key), copy.queue_offset
