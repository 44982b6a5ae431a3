"""Admin: operator requests as typed methods.

    admin = Admin("127.0.0.1:9876")
    for member in await admin.cluster_list():
        print(member.broker_name, member.broker_id, member.role)

Invariants:
- Name servers are asked in turn until one answers. Changes go to all of them, because name servers
  do not talk to each other.
- Brokers are asked in parallel, each over a connection of its own that ends with the answer:
  operators ask seldom, and a broker that hangs must not delay the others.
- A request goes to a group's stable address if it has one. Otherwise it goes to the leader, or to
  any member if there is no leader at the moment. Only the calls in `members` need the members.
- Errors are the client's: `Unreachable` and `ResponseError` are definite, `Indefinite` is not.

Runs under trio and asyncio. The request codes are those that RocketMQ's mqadmin uses.

See also: functions that take an `Admin`, for single messages (`messages`), the settings and offsets
of consumer groups (`groups`), settings of brokers (`settings`), and unread queues (`topics`).
"""

from typing import TypeVar

from attrs import frozen

from dledger_py.admin.members import MemberAdmin
from dledger_py.admin.records import (
    GroupProgress,
    QueueLag,
    QueueState,
    UnknownName,
)
from dledger_py.admin.requester import (
    decoded,
    groups_of,
    side_by_side,
    speaker_of,
)
from dledger_py.client.errors import (
    NoRoute,
    ResponseError,
)
from dledger_py.remoting.commands.groups import GetAllGroups, GroupTable
from dledger_py.remoting.commands.operations import (
    GetConsumerConnections,
    GetConsumeStats,
    GetTopicStats,
    QueryTopicGroups,
)
from dledger_py.remoting.commands.routes import TopicList, TopicRoute
from dledger_py.remoting.commands.routing import (
    AddWritePerm,
    DeleteTopicRoute,
    GetAllTopicNames,
    GetRoute,
    GetTopicsOfCluster,
    WipeWritePerm,
)
from dledger_py.remoting.commands.statistics import (
    ConsumerConnections,
    ConsumeStats,
    GroupList,
    TopicStats,
)
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic, GetTopic, TopicConfig
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

RETRY_PREFIX = "%RETRY%"

ValueT = TypeVar("ValueT")


@frozen
class Admin(MemberAdmin):
    """Asks and changes a cluster. It keeps no connection, so there is nothing to close."""

    # -- routes ------------------------------------------------------------------------------------

    async def wipe_write_perm(self, broker_name: str) -> int:
        """Stop routing sends to a broker group; returns how many topics that concerns."""
        replies = await self.ask_every_name_server(WipeWritePerm(broker_name=broker_name))
        return max(reply.header.wipe_topic_count for reply in replies)

    async def add_write_perm(self, broker_name: str) -> int:
        """Route sends to a broker group again; returns how many topics that concerns."""
        replies = await self.ask_every_name_server(AddWritePerm(broker_name=broker_name))
        return max(reply.header.add_topic_count for reply in replies)

    # -- topics ------------------------------------------------------------------------------------

    async def topic_list(self, *, cluster: str | None = None) -> tuple[str, ...]:
        """All topics, including those of consumer groups and of the system."""
        request: Request[None] = GetAllTopicNames()
        if cluster is not None:
            groups_of(await self.cluster_routes(), cluster)
            request = GetTopicsOfCluster(cluster=cluster)
        reply = await self.ask_name_server(request)
        return decoded(TopicList, reply.body, self.name_servers[0]).topic_list

    async def topic_groups(self) -> tuple[tuple[str, str, tuple[str, ...]], ...]:
        """(cluster, topic, consumer groups) of every topic of every cluster."""
        found = []
        for cluster in sorted((await self.cluster_routes()).cluster_addr_table):
            topics = sorted(await self.topic_list(cluster=cluster))
            groups = await side_by_side(topics, self._groups_of_topic)
            found += [(cluster, *each) for each in zip(topics, groups, strict=True)]
        return tuple(found)

    async def topic_route(self, topic: str) -> TopicRoute:
        """The brokers and queues of a topic, as clients get them. **Raises** NoRoute if there are
        none."""
        try:
            reply = await self.ask_name_server(
                GetRoute(topic=topic, accept_standard_json_only=True)
            )
        except ResponseError as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                raise NoRoute(topic, "it does not exist") from error
            raise
        return decoded(TopicRoute, reply.body, self.name_servers[0])

    async def topic_status(self, topic: str) -> tuple[QueueState, ...]:
        """The offsets of every queue of a topic, ordered by broker and queue number."""
        queues, _stored_per_s = await self.topic_status_and_rate(topic)
        return queues

    async def topic_status_and_rate(self, topic: str) -> tuple[tuple[QueueState, ...], float]:
        """As `topic_status`, and the messages that the topic stores in a second."""
        route = await self.topic_route(topic)
        addresses = [speaker_of(group) for group in route.broker_datas]

        async def ask(address: str) -> TopicStats:
            reply = await self.ask(address, GetTopicStats(topic=topic))
            return decoded(TopicStats, reply.body, address)

        found = await side_by_side(addresses, ask)
        queues = tuple(
            QueueState(
                broker_name=queue.broker_name,
                queue_id=queue.queue_id,
                min_offset=offsets.min_offset,
                max_offset=offsets.max_offset,
                last_update_ms=offsets.last_update_timestamp,
            )
            for stats in found
            for queue, offsets in sorted(stats.offset_table.items(), key=lambda item: item[0])
        )
        return queues, sum(stats.topic_put_tps for stats in found)

    async def update_topic(
        self,
        topic: str,
        *,
        cluster: str | None = None,
        broker_address: str | None = None,
        read_queues: int | None = None,
        write_queues: int | None = None,
        perm: int | None = None,
        order: bool | None = None,
        attributes: str = "",
    ) -> tuple[str, ...]:
        """Create or change a topic on one broker, or on a cluster's leaders; returns their
        addresses.

        Arguments that are left out do not change, unlike with mqadmin. A new topic gets 8 queues
        for reading and writing, permission 6, and no order.
        """
        addresses = await self.masters(cluster, broker_address)

        async def change(address: str) -> None:
            known = await self.topic_config(address, topic)
            config = known or TopicConfig(topic_name=topic, read_queue_nums=8, write_queue_nums=8)
            request = CreateTopic(
                topic=topic,
                default_topic="TBW102",
                read_queue_nums=_or_known(read_queues, config.read_queue_nums),
                write_queue_nums=_or_known(write_queues, config.write_queue_nums),
                perm=_or_known(perm, config.perm),
                topic_filter_type=config.topic_filter_type,
                topic_sys_flag=config.topic_sys_flag,
                order=_or_known(order, config.order),
                attributes=attributes,
            )
            await self.ask(address, request)

        await side_by_side(addresses, change)
        return addresses

    async def update_topic_perm(
        self,
        topic: str,
        perm: int,
        *,
        cluster: str | None = None,
        broker_address: str | None = None,
    ) -> tuple[str, ...]:
        """Change only the permission of a topic; returns the addresses of the brokers.

        **Raises** ResponseError, with code 17 if there is no such topic.
        """
        addresses = await self.masters(cluster, broker_address)

        async def change(address: str) -> None:
            reply = await self.ask(address, GetTopic(topic=topic))
            config = decoded(TopicConfig, reply.body, address)
            request = CreateTopic(
                topic=topic,
                read_queue_nums=config.read_queue_nums,
                write_queue_nums=config.write_queue_nums,
                perm=perm,
                topic_filter_type=config.topic_filter_type,
                topic_sys_flag=config.topic_sys_flag,
                order=config.order,
            )
            await self.ask(address, request)

        await side_by_side(addresses, change)
        return addresses

    async def delete_topic(self, topic: str, *, cluster: str | None = None) -> tuple[str, ...]:
        """Remove a topic from the brokers of a cluster, then from every name server.

        Returns the brokers that had it; none is not an error.
        """
        cluster = cluster or await self.only_cluster()
        addresses = await self.masters(cluster, None)
        known = await side_by_side(addresses, lambda address: self.topic_config(address, topic))
        await self.tell_masters(DeleteTopic(topic=topic), cluster, None)
        await self.ask_every_name_server(DeleteTopicRoute(topic=topic, cluster_name=cluster))
        return tuple(each for each, config in zip(addresses, known, strict=True) if config)

    # -- groups ------------------------------------------------------------------------------------

    async def consumer_groups(self) -> tuple[str, ...]:
        """The groups that have a retry topic; a group gets one with its first consumer.

        `%RETRY%a_b` is the retry topic of group `a_b`, or of what group `a` popped of topic `b`. If
        both are possible, the brokers are asked for their groups.
        """
        topics = set(await self.topic_list())
        found: set[str] = set()
        unclear: dict[str, list[str]] = {}
        for topic in topics:
            if not topic.startswith(RETRY_PREFIX):
                continue
            name, is_of_pops, _popped = topic.removeprefix(RETRY_PREFIX).partition("+")
            owners = [
                name[:at]
                for at, letter in enumerate(name)
                if letter == "_" and at and name[at + 1 :] in topics
            ]
            if owners and not is_of_pops:
                unclear[name] = owners
            else:
                found.add(name)
        if unclear:
            known = await self._groups_of_brokers()
            for name, owners in unclear.items():
                found.update(known.intersection([name] if name in known else owners))
        return tuple(sorted(found))

    async def consumer_progress(
        self, group: str, *, topic: str | None = None, cluster: str | None = None
    ) -> GroupProgress:
        """The progress of a group in all its topics, or in one.

        Every broker group is asked, not only those in the route of the retry topic, so that a group
        is found whose consumers were never online.
        """
        groups = groups_of(await self.cluster_routes(), cluster)
        addresses = [speaker_of(each) for each in groups]

        async def ask(address: str) -> ConsumeStats:
            request = GetConsumeStats(consumer_group=group, topic=topic)
            return decoded(ConsumeStats, (await self.ask(address, request)).body, address)

        found = await side_by_side(addresses, ask)
        connections = await side_by_side(addresses, lambda a: self._consumers(a, group))
        queues = [item for stats in found for item in stats.offset_table.items()]
        online = {client.client_id for each in connections for client in each.connection_set}
        if not queues and not online:
            of = "" if topic is None else f" in topic {topic!r}"
            raise UnknownName(f"no broker knows consumer group {group!r}{of}")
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
                )
                for queue, progress in sorted(queues, key=lambda item: item[0])
            ),
            consume_tps=sum(stats.consume_tps for stats in found),
            online=len(online),
            model=connections[0].message_model.name if online else "",
        )

    # -- asking ------------------------------------------------------------------------------------

    async def _groups_of_brokers(self) -> set[str]:
        async def ask(address: str) -> GroupTable:
            return decoded(GroupTable, (await self.ask(address, GetAllGroups())).body, address)

        groups = groups_of(await self.cluster_routes(), None)
        found = await side_by_side([speaker_of(each) for each in groups], ask)
        return {name for table in found for name in table.subscription_group_table}

    async def topic_config(self, address: str, topic: str) -> TopicConfig | None:
        """The settings of a topic on one broker; None if it does not know the topic."""
        try:
            reply = await self.ask(address, GetTopic(topic=topic))
        except ResponseError as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                return None
            raise
        return decoded(TopicConfig, reply.body, address)

    async def _groups_of_topic(self, topic: str) -> tuple[str, ...]:
        try:
            route = await self.topic_route(topic)
        except NoRoute:  # deleted since it was listed
            return ()
        names: set[str] = set()
        for group in route.broker_datas:
            reply = await self.ask(speaker_of(group), QueryTopicGroups(topic=topic))
            names.update(decoded(GroupList, reply.body, speaker_of(group)).group_list)
        return tuple(sorted(names))

    async def _consumers(self, address: str, group: str) -> ConsumerConnections:
        try:
            reply = await self.ask(address, GetConsumerConnections(consumer_group=group))
        except ResponseError as error:
            if error.code == ResponseCode.CONSUMER_NOT_ONLINE:
                return ConsumerConnections()
            raise
        return decoded(ConsumerConnections, reply.body, address)


def _or_known(given: ValueT | None, known: ValueT) -> ValueT:
    return known if given is None else given
