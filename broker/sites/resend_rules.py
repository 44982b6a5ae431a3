"""Decides whether the promoted site still wants a message that only the old site has.

Invariants: A reason contains nothing that varies between the messages of a topic, so that the tool
can count the messages by reason.

See also: `dledger_py.admin.sites.resend_plan` adds the rules that compare messages with each other,
and docs/reference/recovery.md lists all rules.
"""

from attrs import frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.pop.lite_cleanup import expiration_ms
from dledger_py.broker.produce import message_types
from dledger_py.broker.produce.idempotent_sends import UNIQUE_ID_CHARS_MAX
from dledger_py.broker.produce.routing import check_lite_message
from dledger_py.broker.sites.sent_messages import is_recalled
from dledger_py.broker.state import recalls
from dledger_py.broker.state.change_times import BACKLOG_SKIP, subscription_name
from dledger_py.broker.state.idempotency_keys import hash_key
from dledger_py.broker.state.log_losses import OFFSETS_PER_MS
from dledger_py.broker.state.readers import readers_of
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.commands.send import IDEMPOTENCY_WINDOW_MS
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.commands.site_resends import (
    CLOSED,
    NO_TOPIC,
    READ_ONLY,
    RESIZING,
    Decision,
)
from dledger_py.remoting.wire import properties as props


@frozen(eq=False)
class ResendRules:
    """The rules that depend on a broker group's replicated state."""

    broker: BrokerContext
    fork_position: int

    def decide(self, message: ExportedMessage) -> Decision:
        """Return what to do with a message. Its body is not needed."""
        state = self.broker.state
        topic, queue_id = state.topics.get(message.topic), message.queue_id
        if state.deletions.deleted_after(message.topic, self.fork_position):
            return Decision(
                skip_reason="the topic was deleted after the promotion", queue_id=queue_id
            )
        if topic is None:
            return Decision(skip_reason=NO_TOPIC, queue_id=queue_id)
        is_due = _number(message, props.TIMER_DELIVER_MS) <= self.broker.now_ms()
        return Decision(
            skip_reason=self._refusal(topic, message)
            or self._withdrawal(message)
            or (self._expiry(topic, message) if is_due else ""),
            queue_id=queue_id % (topic.write_queues or 1),
            replaces_value=is_due and message_types.is_compacted(topic),
            needs_other_group=self._has_left(topic),
            records_key=self._records_key(message),
        )

    def _has_left(self, topic: TopicConfig) -> bool:
        """Check whether other broker groups receive the topic's messages in place of this one."""
        has_queues = topic.write_queues and self.broker.state.closure.stage == Stage.OPEN
        return not (has_queues or message_types.is_compacted(topic))

    def _records_key(self, message: ExportedMessage) -> bool:
        state, now_ms, properties = self.broker.state, self.broker.now_ms(), message.properties
        key = properties.get(props.IDEMPOTENCY_KEY)
        if key is None or message.transaction:
            return False
        # If the old site stored the message despite knowing the key, it was only a property.
        first = state.idempotency_keys.find(hash_key(message.topic, key), now_ms)
        return (
            (first is None or first.position >= self.fork_position)
            and now_ms - message.born_timestamp < IDEMPOTENCY_WINDOW_MS
            and len(properties.get(props.UNIQ_KEY, "")) <= UNIQUE_ID_CHARS_MAX
        )

    @property
    def _promoted_ms(self) -> int:
        """The time of the latest gap, from which its offset was derived."""
        return (self.broker.state.queues.lowest_new_offset - OFFSET_GAP_MIN) // OFFSETS_PER_MS

    def _refusal(self, topic: TopicConfig, message: ExportedMessage) -> str:
        broker, properties = self.broker, message.properties
        if broker.state.closure.is_closed and topic.write_queues and not self._has_left(topic):
            return CLOSED
        if topic.name in broker.state.resizes.paused:
            return RESIZING
        if not topic.writable:
            return READ_ONLY
        try:
            if props.LITE_TOPIC in properties:
                check_lite_message(broker, topic, properties)
            if message_types.checks_types(broker.config, topic):
                message_types.check_type(topic, properties)
            if message_types.is_compacted(topic):
                message_types.check_key(topic, properties)
        except IllegalMessage:
            return "the topic does not accept this type of message"
        if message_types.is_compacted(topic) and message.queue_id >= topic.write_queues:
            return "the key's queue was removed"  # In another queue, nothing would replace it.
        return ""

    def _withdrawal(self, message: ExportedMessage) -> str:
        state, due_ms = self.broker.state, _number(message, props.TIMER_DELIVER_MS)
        moves = state.moves
        if is_recalled(state, message):
            return "the message was recalled"
        forgotten_ms = moves.delivered_up_to_ms - recalls.RETENTION_MS
        if moves.recalls_count and max(0, self._promoted_ms) < due_ms < forgotten_ms:
            return "it is too late to tell whether the message was recalled"
        return ""

    def _expiry(self, topic: TopicConfig, message: ExportedMessage) -> str:
        state, now_ms = self.broker.state, self.broker.now_ms()
        sent_ms = max(message.born_timestamp, _number(message, props.TIMER_DELIVER_MS))
        is_request = props.REPLY_TO_CLIENT in message.properties
        if is_request and 0 < _number(message, props.TTL) < now_ms - sent_ms:
            return "it is a request whose sender has stopped waiting"
        skip_times = [
            state.change_times.get(BACKLOG_SKIP, subscription_name(group, topic.name)) or 0
            for group in readers_of(state, topic.name)
        ]
        if min(skip_times, default=0) > max(0, self._promoted_ms, sent_ms):
            return "every consumer group has skipped its backlog since the promotion"
        age_ms = now_ms - max(sent_ms, self._promoted_ms)  # The producer's clock may be slow.
        if lite_name := message.properties.get(props.LITE_TOPIC):
            is_deleted = state.lite_topics.get(topic.name, lite_name) is None
            if is_deleted and 0 < expiration_ms(topic) < age_ms:
                return "the lite topic has expired"
        rule = state.retention_rule(topic.name)
        is_system = self.broker.config.is_system_topic(topic.name)
        if rule is None and self.broker.keeps_unfinished and not is_system:
            return ""  # No consumer of this site has received the message, so it is unfinished.
        age_max_ms = rule.age_ms if rule else self.broker.config.retention_hours * 3_600_000
        if 0 < (age_max_ms or 0) < age_ms:
            return "the topic's retention has passed"
        return ""


def _number(message: ExportedMessage, name: str) -> int:
    """Return a numeric property, or 0 if it is missing or invalid."""
    try:
        return int(message.properties.get(name, 0))
    except ValueError:
        return 0
