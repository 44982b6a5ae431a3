"""Finds the topics whose set of writable queues must not change while producers are running.

Producers choose the queue of an ordered message by hashing its key over all writable queues. If the
set changes, later messages for a key go to another queue and can overtake the earlier ones.
"""

import re
from collections.abc import Collection
from typing import Final

from attrs import frozen

from dledger_py.admin.requester import map_concurrently
from dledger_py.client.errors import ClientError
from dledger_py.migration.live.broker_group import BrokerGroup
from dledger_py.migration.live.cluster_view import ClusterView
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.relays import GetConsumerRunningInfo

# The clients write different dialects of JSON, but they agree on this property.
_ORDERLY: Final = re.compile(rb'"PROP_CONSUME_?ORDERLY"\s*:\s*"?(true|false)')


@frozen
class Ordering:
    """The reason why a topic is treated as ordered."""

    reason: str
    is_certain: bool = True


async def find_ordered(view: ClusterView, topics: Collection[str]) -> dict[str, Ordering]:
    """Return those of the source's `topics` that are ordered or might be."""
    source = view.source
    candidates = [topic for topic in topics if topic not in view.migration.unordered]
    groups = sorted({group for topic in candidates for group in source.subscribers_of(topic)})
    responses = await map_concurrently(groups, lambda group: _is_orderly(source, group))
    orderly = dict(zip(groups, responses, strict=True))
    ordered = {}
    for topic in candidates:
        subscribers = source.subscribers_of(topic)
        if reason := _declared_reason(view, topic):
            ordered[topic] = Ordering(reason)
        elif certain := [group for group in subscribers if orderly[group]]:
            ordered[topic] = Ordering(f"consumer group {certain[0]} consumes it in order")
        elif silent := [group for group in subscribers if orderly[group] is None]:
            ordered[topic] = Ordering(
                f"consumer group {silent[0]} does not report whether it consumes in order; if "
                f"order does not matter, pass --unordered {topic}",
                is_certain=False,
            )
    return ordered


def _declared_reason(view: ClusterView, topic: str) -> str | None:
    source, config = view.source, view.source.topics[topic]
    if topic in view.migration.ordered:
        return "it was named with --ordered"
    if (message_type := config.attributes.get(MESSAGE_TYPE)) in ("FIFO", "LITE"):
        return f"its message type is {message_type}"
    if any(topic in entries for entries in view.order_entries.values()):
        return "it has an orderTopicConf entry"
    for broker_group in (source, view.target):
        if topic in broker_group.topics and broker_group.topics[topic].order:
            return f"its order flag is set on {broker_group.name}"
    for group in source.readers_of(topic):
        if group in source.groups and source.groups[group].consume_message_orderly:
            return f"consumer group {group} has consumeMessageOrderly set"
    return None


async def _is_orderly(source: BrokerGroup, group: str) -> bool | None:
    """Ask one of the group's consumers whether it consumes in order. None means unknown."""
    client_id = source.consumers[group].connection_set[0].client_id
    request = GetConsumerRunningInfo(consumer_group=group, client_id=client_id, jstack_enable=False)
    try:
        reply = await source.admin.ask(source.address, request)
    except ClientError:
        return None
    match = _ORDERLY.search(reply.body)
    return None if match is None else match[1] == b"true"
