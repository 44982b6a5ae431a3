"""Finds the queues of a topic that no consumer reads.

When a topic's read queue count is reduced, the queues beyond the new count keep their messages.
Consumers do not pull from those queues, so the messages remain unread until they expire or the
count is increased again.
"""

from collections.abc import Iterable, Mapping

from attrs import frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.records import QueueLag
from dledger_py.admin.requests.requester import ask_for, map_concurrently, preferred_address
from dledger_py.remoting.commands.operations import (
    GetConsumeStats,
    GetTopicStats,
    QueryTopicGroups,
)
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.statistics import ConsumeStats, GroupList, TopicStats
from dledger_py.remoting.commands.topics import GetTopic, TopicConfig


@frozen(kw_only=True)
class UnreadQueues:
    """The queues of one topic in one broker group that no consumer reads."""

    topic: str
    broker_name: str
    read_queues: int
    write_queues: int
    messages: Mapping[int, int]
    """The number of waiting messages, keyed by queue id. Empty queues are omitted."""

    @property
    def waiting(self) -> int:
        return sum(self.messages.values())

    @property
    def has_unread_write_queues(self) -> bool:
        """Whether producers still send to queues that no consumer reads."""
        return self.write_queues > self.read_queues


async def unread_queues(admin: BaseAdmin, topic: str) -> tuple[UnreadQueues, ...]:
    """Return each broker group's unread queues that contain or still receive messages.

    **Raises** NoRoute if the topic does not exist.
    """

    async def query(broker: BrokerData) -> UnreadQueues:
        address = preferred_address(broker)
        config = await ask_for(admin, address, GetTopic(topic=topic), TopicConfig)
        waiting = await unread_at(admin, address, topic, config.read_queue_nums)
        return _unread(broker.broker_name, config, waiting)

    results = await map_concurrently(await admin.topic_hosts(topic), query)
    return tuple(unread for unread in results if unread.messages or unread.has_unread_write_queues)


async def unread_at(admin: BaseAdmin, address: str, topic: str, read_queues: int) -> dict[int, int]:
    """Count the waiting messages in each of a broker's queues beyond the first *read_queues*.

    A message is counted if at least one of the topic's consumer groups has not consumed it, or if
    the topic has no consumer group.
    """
    stats = await ask_for(admin, address, GetTopicStats(topic=topic), TopicStats)
    offsets_by_queue = {
        queue.queue_id: offsets
        for queue, offsets in stats.offset_table.items()
        if queue.queue_id >= read_queues and offsets.max_offset > offsets.min_offset
    }
    readers = await ask_for(admin, address, QueryTopicGroups(topic=topic), GroupList)
    groups = readers.group_list if offsets_by_queue else ()
    waiting = {
        queue_id: 0 if groups else offsets.count_from(0)
        for queue_id, offsets in offsets_by_queue.items()
    }
    for group in groups:
        request = GetConsumeStats(consumer_group=group, topic=topic)
        consumed = await ask_for(admin, address, request, ConsumeStats)
        for queue, progress in consumed.offset_table.items():
            if queue.queue_id in offsets_by_queue:
                first = offsets_by_queue[queue.queue_id].min_offset
                expired = max(0, progress.distance_to(first))
                remaining = progress.distance_to(progress.broker_offset) - expired
                waiting[queue.queue_id] = max(remaining, waiting[queue.queue_id])
    return waiting


async def unread_lagging_queues(
    admin: BaseAdmin, queues: Iterable[QueueLag]
) -> tuple[UnreadQueues, ...]:
    """Return the unread queues that contribute to a consumer group's lag."""
    lags: dict[tuple[str, str], dict[int, int]] = {}
    for queue in queues:
        if queue.lag > 0:
            lags.setdefault((queue.topic, queue.broker_name), {})[queue.queue_id] = queue.lag
    brokers = (await admin.cluster_routes()).broker_addr_table if lags else {}

    async def query(key: tuple[str, str]) -> UnreadQueues:
        topic, broker = key
        address = preferred_address(brokers[broker])
        config = await ask_for(admin, address, GetTopic(topic=topic), TopicConfig)
        return _unread(broker, config, lags[key])

    results = await map_concurrently([key for key in lags if key[1] in brokers], query)
    return tuple(unread for unread in results if unread.messages)


def _unread(broker: str, config: TopicConfig, waiting: Mapping[int, int]) -> UnreadQueues:
    return UnreadQueues(
        topic=config.topic_name,
        broker_name=broker,
        read_queues=config.read_queue_nums,
        write_queues=config.write_queue_nums,
        messages={
            queue_id: count
            for queue_id, count in sorted(waiting.items())
            if count > 0 and queue_id >= config.read_queue_nums
        },
    )
