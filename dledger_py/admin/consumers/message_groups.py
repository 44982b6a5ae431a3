"""Lists the blocked message groups of a consumer group, across all broker groups."""

from dledger_py.admin.admin import Admin
from dledger_py.admin.consumers.lite_topics import query_groups
from dledger_py.admin.groups import any_settings
from dledger_py.remoting.commands.message_groups import BlockedGroups, GetBlockedGroups


async def blocked_groups(
    admin: Admin, group: str, topic: str, *, max_count: int = 20
) -> BlockedGroups:
    """Return the message groups that wait for an acknowledgement from a consumer group.

    The list has the *max_count* message groups with the most failed attempts. The totals cover all
    of them. The result is empty unless the consumer group keeps order per message group.
    """
    request = GetBlockedGroups(consumer_group=group, topic=topic, max_count=max_count)
    hosts = {entry.broker_name for entry in await any_settings(admin, group)}
    brokers = [broker for broker in await admin.topic_hosts(topic) if broker.broker_name in hosts]
    parts = (await query_groups(admin, brokers, request, BlockedGroups)).values()
    listed = sorted((entry for part in parts for entry in part.groups), key=lambda row: row.rank)
    return BlockedGroups(
        count=sum(part.count for part in parts),
        waiting_messages=sum(part.waiting_messages for part in parts),
        full_queues=sum(part.full_queues for part in parts),
        groups=tuple(listed[:max_count]),
    )
