"""Finds the retry topic in which a group will see a dead letter that an operator sends again.

Tools send such a message to `%RETRY%group`, which only consumers that pull read. For a group that
pops, which includes gRPC consumers, the broker stores it in the group's pop retry topic instead.
"""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.request_modes import POP
from dledger_py.broker.state.topics import TopicConfig, pop_retry_topic
from dledger_py.remoting.commands.heartbeats import ConsumeType
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props


def is_resent(request: SendMessage) -> bool:
    """Whether a send to a retry topic is a dead letter. A consumer that sends a failed message back
    counts the failure or asks for a delay."""
    return (
        request.reconsume_times == 0
        and props.find(request.properties, props.RETRY_TOPIC) is not None
        and props.find(request.properties, props.DELAY) in (None, "0")
    )


def pop_retry_topic_for(
    broker: BrokerContext, group: GroupConfig, request: SendMessage
) -> TopicConfig | None:
    """Where a resent dead letter is stored if the group pops its topic; None if the group pulls.

    The topic may not exist yet. **Raises** InvalidParameter if the group cannot pop the letter.
    """
    state = broker.state
    topic = props.find(request.properties, props.RETRY_TOPIC) or ""
    was_popped = props.find(request.properties, props.FIRST_POP_TIME) is not None
    if names.is_retry_topic(topic) or not _pops(broker, group, topic, was_popped=was_popped):
        return None
    if topic not in state.topics:
        raise InvalidParameter(
            f"group {group.name!r} cannot receive this dead letter: its topic {topic!r:.130} does"
            f" not exist on {broker.config.broker_name}. Create the topic there, or send the"
            " letter to another topic"
        )
    consumed = state.offsets.topics_of(group.name)
    if topic not in consumed and any(map(names.is_dead_letter_topic, consumed)):
        raise InvalidParameter(
            f"group {group.name!r} cannot receive this dead letter: it pops dead letters, and not"
            f" the letter's own topic {topic!r:.130}. Send the letter to a topic that it pops"
        )
    new = pop_retry_topic(group.name, topic, state.feature_level)
    return state.topics.get(new.name) or new


def _pops(broker: BrokerContext, group: GroupConfig, topic: str, *, was_popped: bool) -> bool:
    """Connected consumers show how the group consumes. Without any, its past has to decide."""
    state = broker.state
    mode = state.request_modes.get(topic, group.name)
    if mode is not None and mode.mode == POP:
        return True
    connected = broker.client_table.consumer_group(group.name)
    if connected is not None and connected.clients:
        return connected.consume_type is ConsumeType.CONSUME_POP or any(
            client.behind_proxy for client in connected.clients.values()
        )
    return was_popped
