"""Handles the properties that select a message's queue: its priority and its lite topic.

Source: docs/internals/protocol/lite-and-priority.md; SendMessageProcessor.java.
"""

from collections.abc import Mapping
from typing import Final

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import IllegalMessage, TooManyLiteTopics
from dledger_py.broker.produce.message_types import LITE, message_type, topic_type
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.wire import properties as props

ROUTING_PROPERTIES: Final = (props.PRIORITY, props.LITE_TOPIC)

LITE_BYTES_MAX: Final = 300
"""The space reserved in a lite message for the properties that a pop adds."""

_PRIORITY_MAX: Final = 2**31 - 1


def priority_queue_id(topic: TopicConfig, priority: str) -> int:
    """Return the queue for a priority. Priorities beyond the last queue share that queue.

    **Raises** `IllegalMessage` if the priority is invalid.
    """
    is_number = priority.isascii() and priority.isdecimal() and len(priority) <= 10
    if not is_number or int(priority) > _PRIORITY_MAX:
        raise IllegalMessage(
            f"invalid priority {priority[:40]!r} (expected an integer from 0 to {_PRIORITY_MAX})"
        )
    return max(0, min(int(priority), topic.write_queues - 1))


def check_lite_message(
    broker: BrokerContext, topic: TopicConfig, properties: Mapping[str, str]
) -> None:
    """Check a message that names a lite topic.

    The limit on lite topics is approximate, because it ignores the messages that are in flight.

    **Raises** `IllegalMessage` if the message is invalid, or `TooManyLiteTopics` if it would create
    a lite topic beyond the limit.
    """
    name = properties[props.LITE_TOPIC]
    if error := lite_name_error(name):
        raise IllegalMessage(error)
    if topic_type(topic) != LITE:
        raise IllegalMessage(
            f"topic {topic.name!r} cannot have lite topics; "
            f"set its attribute {MESSAGE_TYPE} to {LITE}"
        )
    if (other_type := message_type(properties)) != LITE:
        raise IllegalMessage(f"a message for a lite topic cannot also be a {other_type} message")
    lite_topics, count_max = broker.state.lite_topics, broker.config.lite_topics_max
    if lite_topics.count >= count_max and lite_topics.get(topic.name, name) is None:
        raise TooManyLiteTopics(name, count_max)


def check_batchable(properties: Mapping[str, str], lite_topic: str | None) -> None:
    """Check that a message can be stored in a batch for `lite_topic`, which is usually None.

    **Raises** `IllegalMessage` if it cannot.
    """
    if props.PRIORITY in properties:
        raise IllegalMessage(
            "a batch cannot contain messages with a priority; send them separately"
        )
    if properties.get(props.LITE_TOPIC) != lite_topic:
        raise IllegalMessage(
            "a batch cannot contain a message whose lite topic differs from the batch's own "
            f"property {props.LITE_TOPIC}; send it separately"
        )
