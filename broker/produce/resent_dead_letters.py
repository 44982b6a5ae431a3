"""Chooses the retry topic for a dead letter that an operator resends.

Tools send such a message to `%RETRY%group`, which only pull consumers read. If the consumer group
uses pop mode, as gRPC consumers do, the broker stores the message in the group's pop retry topic
instead.
"""

from dledger_py.broker.clients.active_consumers import pushed_topics
from dledger_py.broker.clients.current_readers import current_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.positions import was_unsubscribed
from dledger_py.broker.state.readers import topics_read_by
from dledger_py.broker.state.topics import TopicConfig, pop_retry_topic
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props


def is_resent(request: SendMessage) -> bool:
    """Check whether a send to a retry topic is a resent dead letter.

    Unlike a dead letter, a consumer's retry has a nonzero retry count or requests a delay.
    """
    return (
        request.reconsume_times == 0
        and props.find(request.properties, props.RETRY_TOPIC) is not None
        and props.find(request.properties, props.DELAY) in (None, "0")
    )


def pop_retry_topic_for(
    broker: BrokerContext, group: GroupConfig, topic: str, request: SendMessage
) -> TopicConfig | None:
    """Return the pop retry topic for a resent dead letter, or None if the group uses pull mode.

    `topic` is the topic from which the group consumed it. The returned topic may not exist yet.

    **Raises** `InvalidParameter` if the consumer group would not receive the dead letter.
    """
    state = broker.state
    if parent := group.options.lite_parent:
        raise InvalidParameter(
            f"lite group {group.name!r} has no retry topic; send the dead letter to its parent "
            f"topic {parent!r} instead, where every subscriber of its lite topic receives it"
        )
    if was_unsubscribed(state, group.name, topic) and topic not in current_topics(
        broker, group.name
    ):
        raise InvalidParameter(
            f"group {group.name!r} cannot receive this dead letter: it has been unsubscribed from "
            f"topic {topic!r:.130}; start one of its consumers for that topic, or send the "
            "message to another topic"
        )
    was_popped = props.find(request.properties, props.FIRST_POP_TIME) is not None
    if names.is_retry_topic(topic) or not _uses_pop(broker, group, topic, was_popped=was_popped):
        return None
    if topic not in state.topics:
        raise InvalidParameter(
            f"group {group.name!r} cannot receive this dead letter: topic {topic!r:.130} does "
            f"not exist on {broker.config.broker_name}; create the topic there, or send the "
            "message to another topic"
        )
    consumed_topics = topics_read_by(state, group.name)
    if topic not in consumed_topics and any(map(names.is_dead_letter_topic, consumed_topics)):
        raise InvalidParameter(
            f"group {group.name!r} cannot receive this dead letter: the group consumes dead "
            f"letters but not the original topic {topic!r:.130}; send the message to a topic "
            "that the group consumes"
        )
    default_config = pop_retry_topic(group.name, topic)
    return state.topics.get(default_config.name) or default_config


def _uses_pop(broker: BrokerContext, group: GroupConfig, topic: str, *, was_popped: bool) -> bool:
    """Check whether the consumer group consumes this topic in pop mode.

    The configured request mode is checked first, followed by the connected consumers. If no
    consumer is connected, return whether the dead letter was originally popped.
    """
    modes, clients = broker.state.request_modes, broker.client_table
    if modes.is_pop(topic, group.name):
        return True
    if (online := clients.consumer_group(group.name)) is None:
        return was_popped
    has_pops = any(consumer.pops for consumer in online.consumer_subscriptions.clustering())
    return has_pops and topic not in pushed_topics(broker.state, online)
