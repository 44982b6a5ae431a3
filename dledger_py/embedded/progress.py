"""What one consumer group has done with the stored messages, as far as can be seen."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.pops import Checkpoint, Held, PopQueue
from dledger_py.client.messages import Message
from dledger_py.client.telemetry.probes import Watch
from dledger_py.embedded.journal import is_for
from dledger_py.remoting.commands.heartbeats import SubscriptionData


class ConsumerProgress:
    """Valid until the next checkpoint. The broker learns of an acknowledgement only with the next
    commit, so consumers in this process are looked at directly."""

    def __init__(self, group: str, broker: BrokerContext, watch: Watch) -> None:
        self.group = group
        self.probes = [probe for probe in tuple(watch.probes) if probe.group == group]
        self.activities = [probe.activity() for probe in self.probes]
        self.connected = broker.client_table.consumer_group(group)
        local = watch.subscriptions.get(group, {})
        self.subscriptions = {topic: each.data() for topic, each in local.items()}
        if self.connected is not None:
            self.subscriptions |= self.connected.subscriptions
        self._state = broker.state

    def subscription_for(self, copy: Message) -> SubscriptionData | None:
        """The one that selects this copy; an SQL92 filter is not evaluated."""
        topic = copy.topic if is_for(self.group, copy) else copy.queue.topic
        found = self.subscriptions.get(topic)
        return found if found and (not found.tags_set or copy.tag in found.tags_set) else None

    def has_passed(self, copy: Message) -> bool:
        """Whether the group has acknowledged this copy, sent it back or skipped it."""
        if (popped := self._popped(copy)) is not None:
            return copy.queue_offset < popped.next_offset and self.in_flight(copy) is None
        offsets = [each.positions.get(copy.queue) for each in self.activities]
        offsets.append(self._state.offsets.get(self.group, copy.queue.topic, copy.queue.queue_id))
        return any(copy.queue_offset < (offset or 0) for offset in offsets)

    def in_flight(self, copy: Message) -> Checkpoint | Held | None:
        """The pop that keeps this copy invisible."""
        if (popped := self._popped(copy)) is None:
            return None
        holding = (each for each in popped.checkpoints.values() if each.bit(copy.queue_offset))
        return popped.order.held.get(copy.queue_offset) or next(holding, None)

    def is_blocked(self, copy: Message, now_ms: int) -> bool:
        """Whether its queue is popped in order, and waits for a message."""
        popped = self._popped(copy)
        return popped is not None and popped.order.blocked_until_ms() > now_ms

    def _popped(self, copy: Message) -> PopQueue | None:
        return self._state.pops.get((self.group, copy.queue.topic, copy.queue.queue_id))
