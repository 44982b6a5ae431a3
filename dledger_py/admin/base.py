"""The methods of `Admin` on which the other modules of this package build.

Invariants:
- Queries try the name servers in order until one responds. Changes are sent to all name servers,
  because name servers do not communicate with each other.
- Brokers are queried in parallel, so that a broker that hangs does not delay the others.
- A request goes to the broker group's stable address if it has one. Otherwise it goes to the
  leader. If there is no leader, any member is used. Only the methods in the `members` module need
  to reach individual members.

The class works under Trio and asyncio, and uses the same request codes as RocketMQ's mqadmin.

See also: `admin` adds the methods that call those modules.
"""

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from attrs import evolve, frozen

from dledger_py.admin.access.quotas import QuotaAdmin
from dledger_py.admin.broker_groups.lost_chunks import ChunkAdmin
from dledger_py.admin.consumers.subscriptions import (
    SubscriptionAdmin,
    connected_consumers,
    readers_at,
)
from dledger_py.admin.costs.check import require_harmless
from dledger_py.admin.definitions.topic_shapes import topic_shape
from dledger_py.admin.records import (
    GroupProgress,
    QueueLag,
    QueueState,
    UnknownName,
)
from dledger_py.admin.requests.config_tables import read_group_names, read_topics
from dledger_py.admin.requests.missing_groups import report_missing
from dledger_py.admin.requests.requester import (
    absent_groups,
    ask,
    ask_each_for,
    ask_every_name_server,
    ask_for,
    ask_for_optional,
    ask_name_server,
    change_concurrently,
    decode_response,
    edit_concurrently,
    groups_of,
    map_concurrently,
    preferred_address,
)
from dledger_py.admin.sites.sites import SiteAdmin
from dledger_py.client.errors import (
    ClientError,
)
from dledger_py.remoting.commands.operations import (
    GetConsumeStats,
    GetTopicStats,
)
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.routing import (
    AddWritePerm,
    DeleteTopicRoute,
    GetAllTopicNames,
    GetTopicsOfCluster,
    WipeWritePerm,
)
from dledger_py.remoting.commands.statistics import (
    ConsumerConnections,
    ConsumeStats,
    TopicStats,
)
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic, GetTopic, TopicConfig
from dledger_py.remoting.commands.versions import encode_base
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

logger = logging.getLogger(__name__)


@frozen
class BaseAdmin(SiteAdmin, QuotaAdmin, ChunkAdmin, SubscriptionAdmin):
    """Shows and changes topics, and shows the progress of consumer groups."""

    # -- routes ------------------------------------------------------------------------------------

    async def wipe_write_perm(self, broker_name: str) -> int:
        """Stop routing sends to a broker group, and return the number of affected topics.

        A result of 0 means that no name server knows the group, so nothing has changed.
        """
        replies = await ask_every_name_server(self, WipeWritePerm(broker_name=broker_name))
        return max(reply.header.wipe_topic_count for reply in replies)

    async def add_write_perm(self, broker_name: str) -> int:
        """Resume routing sends to a broker group. The result is as for `wipe_write_perm`."""
        replies = await ask_every_name_server(self, AddWritePerm(broker_name=broker_name))
        return max(reply.header.add_topic_count for reply in replies)

    # -- topics ------------------------------------------------------------------------------------

    async def topic_list(self, *, cluster: str | None = None) -> tuple[str, ...]:
        """Return the names of all topics, or of the topics in *cluster*.

        The result includes system topics and the retry and dead-letter topics of consumer groups.

        **Raises** UnknownName if *cluster* is not registered.
        """
        request: Request[None] = GetAllTopicNames()
        report_missing(absent_groups(info := await self.cluster_routes(), cluster))
        if cluster is not None:
            groups_of(info, cluster)
            request = GetTopicsOfCluster(cluster=cluster)
        reply = await ask_name_server(self, request)
        return decode_response(TopicList, reply.body, self.name_servers[0]).topic_list

    async def topic_groups(self) -> tuple[tuple[str, str, tuple[str, ...]], ...]:
        """Return a (cluster, topic, consumer groups) tuple for every topic in every cluster."""
        brokers, hosts = await self.broker_groups(), defaultdict[str, list[str]](list)
        addresses = list(map(preferred_address, brokers))
        tables = await map_concurrently(addresses, partial(read_topics, self))
        for address, table in zip(addresses, tables, strict=True):
            for topic in table:
                hosts[topic].append(address)
        rows = []
        for cluster in sorted({group.cluster for group in brokers}):
            topics = sorted(await self.topic_list(cluster=cluster))
            groups = await map_concurrently(
                topics, lambda name: readers_at(self, hosts[name], name)
            )
            rows += [(cluster, *pair) for pair in zip(topics, groups, strict=True)]
        return tuple(rows)

    async def topic_status(self, topic: str) -> tuple[QueueState, ...]:
        """Return the offsets of every queue of a topic, ordered by broker group and queue id.

        **Raises** NoRoute if the topic does not exist.
        """
        queues, _stored_per_s = await self.topic_status_and_rate(topic)
        return queues

    async def topic_status_and_rate(self, topic: str) -> tuple[tuple[QueueState, ...], float]:
        """Return the result of `topic_status` and the number of messages stored per second."""
        addresses = [preferred_address(group) for group in await self.topic_hosts(topic)]
        responses = await ask_each_for(self, addresses, GetTopicStats(topic=topic), TopicStats)
        queues = tuple(
            QueueState(
                broker_name=queue.broker_name,
                queue_id=queue.queue_id,
                min_offset=offsets.min_offset,
                max_offset=offsets.max_offset,
                last_update_ms=offsets.last_update_timestamp,
                gaps=offsets.gaps or (),
                priority=offsets.priority,
            )
            for stats in responses
            for queue, offsets in sorted(stats.offset_table.items(), key=lambda item: item[0])
        )
        return queues, sum(stats.topic_put_tps for stats in responses)

    async def update_topic(
        self,
        topic: str,
        *,
        cluster: str | None = None,
        broker_address: str | None = None,
        queues: int | None = None,
        fifo: bool = False,
        lite: bool = False,
        priority_levels: int | None = None,
        lowest_priority: int | None = None,
        read_queues: int | None = None,
        write_queues: int | None = None,
        perm: int | None = None,
        order: bool | None = None,
        attributes: str = "",
        based_on: Mapping[str, TopicConfig] | None = None,
        force: bool = False,
    ) -> tuple[str, ...]:
        """Create or update a topic, and return the addresses of the brokers that were contacted.

        The change is sent to the broker at *broker_address*, or else to every broker group in
        *cluster*. The *cluster* argument is required if there are several clusters.

        Unlike mqadmin, this method keeps the current value of any omitted setting. By default, a
        new topic is unordered and has 8 read queues, 8 write queues and permission 6 (read and
        write).

        - *queues*: the number of queues in each broker group, both for reading and for writing.
        - *fifo*, *lite*: whether to give the topic the type FIFO or LITE. False keeps its type.
        - *priority_levels*: makes it a priority topic, with one queue for each level.
        - *lowest_priority*: the number that tools show for the lowest of those levels.
        - *read_queues*, *write_queues*: the two queue counts separately, as in mqadmin.
        - *attributes*: the attributes to set or remove, as `+key=value,-key`.

        A simultaneous change of other settings is kept, and one of the same setting makes the call
        fail. *based_on* has the settings by address, if the caller has already read them.

        **Raises** ValueError if two arguments change the same setting, and NeedsForce if the change
        would delete, strand or reorder messages, unless *force* is true.
        """
        shape = topic_shape(
            queues=queues,
            fifo=fifo,
            lite=lite,
            priority_levels=priority_levels,
            lowest_priority=lowest_priority,
            read_queues=read_queues,
            write_queues=write_queues,
            attributes=attributes,
        )
        counts = {"read_queue_nums": shape.read_queues, "write_queue_nums": shape.write_queues}
        addresses = await self.masters(cluster, broker_address)
        configs = await map_concurrently(addresses, lambda at: self.topic_config(at, topic))
        current = dict(zip(addresses, configs, strict=True))
        if based_on is not None:
            current = {address: based_on.get(address) for address in addresses}
        if not force:
            await self._check_update(topic, current, shape.attributes, **counts, perm=perm)

        async def change(address: str) -> None:
            config = with_settings(
                current[address] or new_topic_config(topic), **counts, perm=perm, order=order
            )
            request, base = topic_request(config, shape.attributes), encode_base(current[address])
            await ask(self, address, evolve(request, default_topic="TBW102", ledger_base=base))

        # A group that has deleted the topic must be able to refuse before an update elsewhere
        # supersedes that deletion.
        await edit_concurrently([at for at in addresses if current[at] is None], change)
        await edit_concurrently([at for at in addresses if current[at] is not None], change)
        return addresses

    async def update_topic_perm(
        self,
        topic: str,
        perm: int,
        *,
        cluster: str | None = None,
        broker_address: str | None = None,
        force: bool = False,
    ) -> tuple[str, ...]:
        """Change only the permission of a topic, and return the contacted brokers' addresses.

        *perm* is 0 for no access, 2 for write, 4 for read, or 6 for read and write. *cluster*,
        *broker_address* and *force* have the same meaning as in `update_topic`.

        **Raises** ResponseError with code TOPIC_NOT_EXIST (17) if the topic does not exist.
        """
        addresses = await self.masters(cluster, broker_address, topic=topic)
        if not force:
            current = await topic_configs(self, addresses, topic)
            await self._check_update(topic, current, "", perm=perm)

        async def change(address: str) -> None:
            config = await ask_for(self, address, GetTopic(topic=topic), TopicConfig)
            request = topic_request(evolve(config, perm=perm))
            await ask(self, address, evolve(request, ledger_base=encode_base(config)))

        await edit_concurrently(addresses, change)
        return addresses

    async def delete_topic(
        self, topic: str, *, cluster: str | None = None, force: bool = False
    ) -> tuple[str, ...]:
        """Delete a topic from the brokers of a cluster, and then from every name server.

        Return the addresses of the brokers that hosted the topic. If the topic did not exist, the
        result is empty and no error is raised. If a name server fails, a warning is logged.

        **Raises** NeedsForce if the topic has unfinished work, unless *force* is true.
        """
        from dledger_py.admin.costs import plans  # That module builds on this class.

        cluster = cluster or await self.only_cluster()
        addresses = await self.masters(cluster, None, topic=topic)
        hosts = await topic_configs(self, addresses, topic)
        if not force:
            require_harmless(await plans.of_topic_deletion(self, cluster, hosts, topic))
        await change_concurrently(addresses, lambda at: ask(self, at, DeleteTopic(topic=topic)))
        try:
            await ask_every_name_server(self, DeleteTopicRoute(topic=topic, cluster_name=cluster))
        except ClientError as error:  # The brokers decide whether a topic exists.
            logger.warning("topic %r was deleted, but its route may remain: %s", topic, error)
        return tuple(hosts)

    async def _check_update(
        self,
        topic: str,
        current: Mapping[str, TopicConfig | None],
        attributes: str,
        **settings: int | None,
    ) -> None:
        from dledger_py.admin.costs import plans  # That module builds on this class.

        plan = plans.topic_plan(topic, current, dict.fromkeys(current, attributes), **settings)
        require_harmless(await plans.of_plan(self, plan))

    # -- groups ------------------------------------------------------------------------------------

    async def consumer_groups(self) -> tuple[str, ...]:
        """Return the names of the consumer groups that have a retry topic.

        A group's retry topic is created when its first consumer connects. A name such as
        `%RETRY%a_b` is ambiguous: it can be the retry topic of group `a_b`, or the pop retry topic
        of group `a` for topic `b`. In such cases, the method asks the brokers which consumer groups
        exist.
        """
        topics = set(await self.topic_list())
        group_names: set[str] = set()
        ambiguous: dict[str, list[str]] = {}
        for topic in topics:
            if not topic.startswith(RETRY_PREFIX):
                continue
            name, is_pop_retry, _popped = topic.removeprefix(RETRY_PREFIX).partition("+")
            owners = [
                name[:index]
                for index, character in enumerate(name)
                if character == "_" and index and name[index + 1 :] in topics
            ]
            if owners and not is_pop_retry:
                ambiguous[name] = owners
            else:
                group_names.add(name)
        if ambiguous:
            existing_groups = await read_group_names(self)
            for name, owners in ambiguous.items():
                group_names.update(
                    existing_groups.intersection([name] if name in existing_groups else owners)
                )
        return tuple(sorted(group_names))

    async def consumer_progress(
        self, group: str, *, topic: str | None = None, cluster: str | None = None
    ) -> GroupProgress:
        """Return the progress of a consumer group in all its topics, or only in *topic*.

        The method queries every broker group, whether or not it hosts the consumer group's retry
        topic. As a result, it also finds consumer groups that have never had a connected consumer.

        **Raises** UnknownName if the consumer group has neither offsets nor connected consumers.
        """
        groups = await self.broker_groups(cluster, topic=topic)
        return await progress_at(self, list(map(preferred_address, groups)), group, topic)

    # -- queries -----------------------------------------------------------------------------------

    async def topic_config(self, address: str, topic: str) -> TopicConfig | None:
        """Return a topic's settings on the broker at *address*, or None for an unknown topic."""
        request, none_code = GetTopic(topic=topic), ResponseCode.TOPIC_NOT_EXIST
        return await ask_for_optional(self, address, request, TopicConfig, none_code)


async def progress_at(
    admin: BaseAdmin, addresses: Sequence[str], group: str, topic: str | None
) -> GroupProgress:
    """Like `BaseAdmin.consumer_progress`, for one address of each broker group."""
    request = GetConsumeStats(consumer_group=group, topic=topic)
    responses = await ask_each_for(admin, addresses, request, ConsumeStats)
    found = await map_concurrently(addresses, lambda at: connected_consumers(admin, at, group))
    connections = [consumers or ConsumerConnections() for consumers in found]
    idle_topics = _idle_topics(responses, connections)
    # A group that reads the topic nowhere is shown with the backlog that it would have.
    responses = tuple(stats for stats in responses if not stats.is_unread) or responses
    queues = [item for stats in responses for item in stats.offset_table.items()]
    online = {client.client_id for result in connections for client in result.connection_set}
    if not queues and not online:
        suffix = "" if topic is None else f" in topic {topic!r}"
        raise UnknownName(f"consumer group {group!r} has no offsets or consumers{suffix}")
    return GroupProgress(
        group=group,
        queues=tuple(
            QueueLag(
                topic=queue.topic,
                broker_name=queue.broker_name,
                queue_id=queue.queue_id,
                broker_offset=progress.broker_offset,
                consumer_offset=progress.consumer_offset,
                pull_offset=progress.pull_offset,
                last_ms=progress.last_timestamp,
                priority=progress.priority,
                gaps=progress.gaps or (),
            )
            for queue, progress in sorted(queues, key=lambda item: item[0])
        ),
        consume_tps=sum(stats.consume_tps for stats in responses),
        online=len(online),
        model=connections[0].message_model.name if online else "",
        idle_topics=idle_topics,
    )


async def topic_configs(
    admin: BaseAdmin, addresses: Sequence[str], topic: str
) -> dict[str, TopicConfig]:
    """Return a topic's settings at those of the brokers that have it, by address."""
    configs = await map_concurrently(addresses, lambda at: admin.topic_config(at, topic))
    return {at: config for at, config in zip(addresses, configs, strict=True) if config}


async def place_everywhere(
    admin: BaseAdmin, address: str, topic: str, attributes: str, **settings: int | None
) -> None:
    """Create a topic at one broker, which also plans it for the broker groups that are down.

    *settings* are fields of `TopicConfig`. Nothing happens if another broker group has the topic.
    """
    config = with_settings(new_topic_config(topic), **settings)
    request = evolve(topic_request(config, attributes), ledger_everywhere=True)
    await ask(admin, address, request, accept=(ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST))


def new_topic_config(topic: str) -> TopicConfig:
    """Return the default settings of a topic that `Admin.update_topic` creates."""
    return TopicConfig(topic_name=topic, read_queue_nums=8, write_queue_nums=8)


def with_settings(config: TopicConfig, **settings: int | None) -> TopicConfig:
    """Replace some fields of a topic's settings. A value of None keeps the current value."""
    given: dict[str, Any] = {name: value for name, value in settings.items() if value is not None}
    return evolve(config, **given)


def topic_request(config: TopicConfig, attributes: str = "") -> CreateTopic:
    """Return the request that stores these settings. Only *attributes* changes the attributes."""
    return CreateTopic(
        topic=config.topic_name,
        read_queue_nums=config.read_queue_nums,
        write_queue_nums=config.write_queue_nums,
        perm=config.perm,
        topic_filter_type=config.topic_filter_type,
        topic_sys_flag=config.topic_sys_flag,
        order=config.order,
        attributes=attributes,
    )


def _idle_topics(
    responses: Sequence[ConsumeStats], connections: Sequence[ConsumerConnections]
) -> tuple[str, ...]:
    """Return the topics that are idle in a broker group, and that are consumed in no other.

    A broker group with a new leader does not know a running consumer until its next heartbeat.
    """
    consumed = {
        queue.topic
        for stats, consumers in zip(responses, connections, strict=True)
        if consumers.connection_set and not stats.is_unread
        for queue in stats.offset_table
        if queue.topic not in (stats.idle_topics or ())
    }
    idle = {topic for stats in responses for topic in stats.idle_topics or ()}
    return tuple(sorted(idle - consumed))
