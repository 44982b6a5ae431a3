"""Recognises the topics and consumer groups for which the order of messages matters."""

import re
from typing import Final

from dledger_py.admin.consumers.subscriptions import connected_consumers
from dledger_py.admin.requests.requester import Requester, ask, decode_response
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.groups import GetGroup, GroupConfig
from dledger_py.remoting.commands.queue_lists import is_ordered
from dledger_py.remoting.commands.relays import GetConsumerRunningInfo
from dledger_py.remoting.commands.retention_rules import parse_rule
from dledger_py.remoting.commands.statistics import ConsumerConnections, GroupList
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.remoting.wire.codes import ResponseCode as Code

# The clients write different dialects of JSON, but they agree on this property.
_ORDERLY: Final = re.compile(rb'"PROP_CONSUME_?ORDERLY"\s*:\s*"?(true|false)')


def declared_reason(config: TopicConfig, broker_name: str) -> str | None:
    """Return why a topic's settings in a broker group make it ordered, or None if they do not."""
    if not is_ordered(config):
        return None
    if config.order:
        return f"its order flag is set on {broker_name}"
    if is_compacted(config):
        return "it is compacted"
    return f"its message type is {config.attributes[MESSAGE_TYPE]}"


def is_compacted(config: TopicConfig) -> bool:
    rule = parse_rule(config.attributes)
    return rule is not None and rule.compacted


async def consumes_in_order(
    requester: Requester, address: str, group: str, readers: GroupList
) -> bool | None:
    """Check whether one of a topic's *readers* in a broker group consumes in order.

    None means unknown. A stopped consumer leaves no sign of how it consumed.
    """
    accept = (Code.SUCCESS, Code.SUBSCRIPTION_GROUP_NOT_EXIST, Code.REQUEST_CODE_NOT_SUPPORTED)
    reply = await ask(requester, address, GetGroup(group=group), accept=accept)
    if not reply.code and decode_response(GroupConfig, reply.body, address).consume_message_orderly:
        return True
    if readers.in_order is not None:
        return readers.in_order.get(group)
    if (consumers := await connected_consumers(requester, address, group)) is None:
        return None
    return await reports_order(requester, address, group, consumers)


async def reports_order(
    requester: Requester, address: str, group: str, consumers: ConsumerConnections
) -> bool | None:
    """Ask one of a group's consumers whether it consumes in order. None means unknown."""
    if not consumers.connection_set:
        return None
    client_id = consumers.connection_set[0].client_id
    request = GetConsumerRunningInfo(consumer_group=group, client_id=client_id, jstack_enable=False)
    try:
        reply = await ask(requester, address, request)
    except ClientError:
        return None
    match = _ORDERLY.search(reply.body)
    return None if match is None else match[1] == b"true"
