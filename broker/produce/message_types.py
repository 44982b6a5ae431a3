"""Determines a message's type from its properties, and checks that the topic accepts that type.

The topic attribute `message.type` specifies the accepted type. A topic without this attribute
accepts normal messages. The setting `enableTopicMessageTypeCheck` controls this check. RocketMQ
performs the check in its proxies rather than in the broker.

Source: RocketMQ's `TopicMessageType.java` and `DefaultTopicMessageTypeValidator.java`; its proxy's
`AbstractRemotingActivity.java` for the response code.
"""

from collections.abc import Mapping
from typing import Final

from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.produce.half_records import is_marked_as_half
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state import names
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.attribute_names import CLEANUP_POLICY
from dledger_py.remoting.commands.retention_rules import COMPACTION
from dledger_py.remoting.wire import properties as props

ATTRIBUTE: Final = "message.type"

NORMAL: Final = "NORMAL"
FIFO: Final = "FIFO"
DELAY: Final = "DELAY"
TRANSACTION: Final = "TRANSACTION"
PRIORITY: Final = "PRIORITY"
LITE: Final = "LITE"
MIXED: Final = "MIXED"

DELAY_PROPERTIES: Final = frozenset(
    {props.DELAY, props.TIMER_DELIVER_MS, props.TIMER_DELAY_SEC, props.TIMER_DELAY_MS}
)
"""The properties with which a producer can request a delay."""


def message_type(properties: Mapping[str, str]) -> str:
    """Return the type of a message.

    If the properties indicate several types, the order of precedence is transaction, delay, FIFO,
    priority, lite.
    """
    if is_marked_as_half(properties):
        return TRANSACTION
    if not DELAY_PROPERTIES.isdisjoint(properties):
        return DELAY
    if props.SHARDING_KEY in properties:
        return FIFO
    if props.PRIORITY in properties:
        return PRIORITY
    return LITE if props.LITE_TOPIC in properties else NORMAL


def topic_type(topic: TopicConfig | None) -> str:
    """Return the type of message that a topic is meant for."""
    return dict(topic.attributes).get(ATTRIBUTE, NORMAL) if topic and topic.attributes else NORMAL


def checks_types(config: BrokerConfig, topic: TopicConfig) -> bool:
    """Check whether sends to this topic need `check_type`.

    A lite parent always does, because lite consumers would never receive its other messages.
    """
    if config.check_message_types:
        return not _accepts_any_type(topic)
    return topic_type(topic) == LITE


def _accepts_any_type(topic: TopicConfig) -> bool:
    """Check whether the topic accepts messages of any type.

    This is true of retry and dead-letter topics, because consumers send back messages of all types.
    """
    return (
        names.is_retry_topic(topic.name)
        or names.is_dead_letter_topic(topic.name)
        or dict(topic.attributes).get(ATTRIBUTE) == MIXED
    )


def check_type(topic: TopicConfig, properties: Mapping[str, str]) -> None:
    """Check that the topic accepts the message's type.

    **Raises** `IllegalMessage` if the topic does not accept that type.
    """
    expected = topic_type(topic)
    actual = message_type(properties)
    if actual != expected:
        raise IllegalMessage(
            f"TopicMessageType validate failed, the expected type is {expected}, but actual type"
            f" is {actual}: topic '{topic.name}' has {ATTRIBUTE} {expected}"
        )


def is_compacted(topic: TopicConfig) -> bool:
    """Check whether sends to this topic need `check_key`."""
    return (CLEANUP_POLICY, COMPACTION) in topic.attributes


def check_key(topic: TopicConfig, properties: Mapping[str, str]) -> None:
    """Check that a message for a compacted topic has a key, as `SendMessageProcessor.java` does.

    **Raises** `IllegalMessage` if it has none. Dead letters are exempt, because their sender cannot
    add one.
    """
    has_key = bool(properties.get(props.KEYS, "").strip())
    if not has_key and not names.is_dead_letter_topic(topic.name):
        raise IllegalMessage(f"Required message key is missing: topic '{topic.name}' is compacted")


def is_fifo(topic: TopicConfig | None) -> bool:
    """Check whether the topic exists and has the message type FIFO."""
    return topic is not None and (ATTRIBUTE, FIFO) in topic.attributes
