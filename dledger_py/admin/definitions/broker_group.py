"""Reads and changes the definitions of one broker group, whether Apache's or this project's."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final

from attrs import evolve, frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.broker_groups.settings import read_settings
from dledger_py.admin.consumers.subscriptions import connected_consumers
from dledger_py.admin.definitions import definitions
from dledger_py.admin.definitions.definition_files import GROUP, TOPIC
from dledger_py.admin.requests.requester import ask, ask_for, map_concurrently
from dledger_py.remoting.commands.groups import GetAllGroups, GroupConfig, GroupTable
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.offsets import GetMaxOffset, GetMinOffset
from dledger_py.remoting.commands.operations import (
    GetBrokerRuntime,
    GetSystemTopics,
    GetTopicStats,
    QueryTopicGroups,
)
from dledger_py.remoting.commands.progress import GetAllOffsets, OffsetTable
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.statistics import (
    ConsumerConnections,
    GroupList,
    KeyValueTable,
    QueueOffsets,
    TopicStats,
)
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE
from dledger_py.remoting.commands.topics import GetAllTopics, TopicConfig, TopicTable
from dledger_py.remoting.wire.schema import Request

SYSTEM_GROUP_PREFIX: Final = "CID_RMQ_SYS_"


@frozen(kw_only=True)
class BrokerGroup:
    """The state of a broker group at one moment, as reported by its leader."""

    admin: Admin
    name: str
    address: str
    settings: Mapping[str, str]
    runtime: Mapping[str, str]
    all_topics: Mapping[str, TopicConfig]
    topics: Mapping[str, TopicConfig]
    """The topics that users have created, without system, retry and dead-letter topics."""
    static_topics: frozenset[str]
    groups: Mapping[str, GroupConfig]
    """The consumer groups that users have created."""
    forbidden_groups: frozenset[str]
    """The consumer groups that are forbidden to read certain topics."""
    offsets: Mapping[str, Mapping[str, Mapping[int, int]]]
    """The committed offsets, keyed by topic, consumer group and queue id."""
    consumers: Mapping[str, ConsumerConnections]
    """The connected consumers, keyed by consumer group."""
    readers: Mapping[str, tuple[str, ...]]
    """The consumer groups that read each topic. This is empty for Apache's brokers."""
    tracked: frozenset[tuple[str, str]] = frozenset()
    """Each (topic, consumer group) with a subscription or an offset for clustering consumers."""

    @property
    def is_apache(self) -> bool:
        return "dledgerVersion" not in self.runtime

    def is_enabled(self, setting: str) -> bool:
        return self.settings.get(setting, "").strip().lower() == "true"

    def is_writable(self, topic: str) -> bool:
        """Check whether the topic's settings offer queues to producers."""
        config = self.topics.get(topic)
        return config is not None and bool(config.perm & PERM_WRITE and config.write_queue_nums)

    def readers_of(self, topic: str) -> list[str]:
        """Return the consumer groups that read a topic."""
        if not self.is_apache:
            return sorted(self.readers.get(topic, ()))
        # Apache's own list omits the broadcasting groups that are not running.
        return sorted({*self.offsets.get(topic, ()), *self.subscribers_of(topic)})

    def only_broadcasts(self, topic: str, group: str) -> bool:
        """Check whether a consumer group is known to read a topic only by broadcasting."""
        if (topic, group) in self.tracked:
            return False
        if online := self.consumers.get(group):
            return online.message_model is MessageModel.BROADCASTING
        return group in self.offsets.get(topic, ())

    def subscribers_of(self, topic: str) -> list[str]:
        return [
            group for group, online in self.consumers.items() if topic in online.subscription_table
        ]

    async def query[BodyT](self, request: Request[Any], body_type: type[BodyT]) -> BodyT:
        return await ask_for(self.admin, self.address, request, body_type)

    async def queues(self, topic: str, count_min: int = 0) -> dict[int, QueueOffsets]:
        """Return the offsets of a topic's queues, including at least the first `count_min`."""
        queues, queue_ids = {}, set(range(count_min))
        if config := self.all_topics.get(topic):
            stats = await self.query(GetTopicStats(topic=topic), TopicStats)
            queues = {queue.queue_id: offsets for queue, offsets in stats.offset_table.items()}
            queue_ids.update(range(config.read_queue_nums))  # RocketMQ 4 lists only write queues.
        if self.is_apache:  # It omits the queues that remain after a topic has been shrunk.
            queue_ids.update(*self.offsets.get(topic, {}).values())
        for queue_id in sorted(queue_ids - queues.keys()):
            first = await ask(
                self.admin, self.address, GetMinOffset(topic=topic, queue_id=queue_id)
            )
            end = await ask(self.admin, self.address, GetMaxOffset(topic=topic, queue_id=queue_id))
            queues[queue_id] = QueueOffsets(
                min_offset=max(0, first.header.offset), max_offset=max(0, end.header.offset)
            )
        return queues

    def plan(
        self, topics: Iterable[TopicConfig] = (), groups: Iterable[GroupConfig] = ()
    ) -> definitions.Plan:
        """Return the changes that give these topics and consumer groups these settings."""
        changes = [
            definitions.Change(kind=TOPIC, name=topic.topic_name, old=plain(old), new=plain(topic))
            for topic in topics
            if (old := self.all_topics.get(topic.topic_name)) != topic
        ]
        for group in groups:
            if (old_group := self.groups.get(group.group_name)) != group:
                kept = old_group.attributes if old_group else {}
                new = plain(evolve(group, attributes={**kept, **group.attributes}))
                changes.append(
                    definitions.Change(
                        kind=GROUP, name=group.group_name, old=plain(old_group), new=new
                    )
                )
        return definitions.Plan(changes={self.address: changes})

    async def put_topics(self, topics: Iterable[TopicConfig]) -> None:
        await definitions.apply(self.admin, self.plan(topics))

    async def reread(self) -> BrokerGroup:
        return await read_broker_group(self.admin, self.name, self.address)


async def read_broker_group(admin: Admin, name: str, address: str) -> BrokerGroup:
    """Read the state of the broker group whose leader is at `address`."""
    ((_, settings),) = await read_settings(admin, broker_address=address)
    runtime = await ask_for(admin, address, GetBrokerRuntime(), KeyValueTable)
    topic_table = await ask_for(admin, address, GetAllTopics(), TopicTable)
    group_table = await ask_for(admin, address, GetAllGroups(), GroupTable)
    system_topics = definitions.SYSTEM_TOPICS.union(
        (await ask_for(admin, address, GetSystemTopics(), TopicList)).topic_list
    )
    static_topics = frozenset(topic_table.topic_queue_mapping_detail_map or ())
    offsets: dict[str, dict[str, Mapping[int, int]]] = {}
    tracked = set()
    offset_table = await ask_for(admin, address, GetAllOffsets(), OffsetTable)
    for key, queue_offsets in sorted(offset_table.offset_table.items()):
        # RocketMQ 5 records how far broadcasting consumers have read under a separate name.
        topic, _, group = key.removesuffix("@broadcast").partition("@")
        offsets.setdefault(topic, {}).setdefault(group, queue_offsets)
        if key == f"{topic}@{group}":
            tracked.add((topic, group))
    all_groups = group_table.subscription_group_table
    broker_group = BrokerGroup(
        admin=admin,
        name=name,
        address=address,
        settings=settings,
        runtime=runtime.table,
        all_topics=topic_table.topic_config_table,
        topics={
            topic: config
            for topic, config in sorted(topic_table.topic_config_table.items())
            if topic not in system_topics
            and topic not in static_topics
            and not topic.startswith(definitions.INTERNAL_TOPIC_PREFIXES)
        },
        static_topics=static_topics,
        groups={
            group: config
            for group, config in sorted(all_groups.items())
            if group not in definitions.BUILT_IN_GROUPS
            and not group.startswith(SYSTEM_GROUP_PREFIX)
        },
        forbidden_groups=frozenset(
            group for group, topics in group_table.forbidden_table.items() if any(topics.values())
        ),
        offsets=offsets,
        consumers=await _connected_consumers(admin, address, list(all_groups)),
        readers={},
        tracked=frozenset(tracked),
    )
    if broker_group.is_apache:
        return broker_group
    lists = await _readers(broker_group)
    tracked |= {(topic, group) for topic in lists for group in lists[topic].subscribed_ms or ()}
    readers = {topic: groups.group_list for topic, groups in lists.items()}
    return evolve(broker_group, readers=readers, tracked=frozenset(tracked))


async def _readers(broker_group: BrokerGroup) -> dict[str, GroupList]:
    async def query(topic: str) -> GroupList:
        return await broker_group.query(QueryTopicGroups(topic=topic), GroupList)

    topics = list(broker_group.all_topics)
    return dict(zip(topics, await map_concurrently(topics, query), strict=True))


async def _connected_consumers(
    admin: Admin, address: str, groups: list[str]
) -> dict[str, ConsumerConnections]:
    results = await map_concurrently(groups, partial(connected_consumers, admin, address))
    responses = zip(groups, results, strict=True)
    return {group: online for group, online in responses if online and online.connection_set}
