"""The name server's handlers for route queries and configuration entries.

Each handler decodes a request, calls the route table and returns a response.

See also: `registrations` handles the requests that change routes.

Source: RocketMQ `namesrv/processor/{DefaultRequestProcessor,ClientRequestProcessor}.java`.
"""

from collections.abc import Callable, Iterable

import structlog
from attrs import define, evolve

from dledger_py.namesrv.apache_clients import should_ignore_go
from dledger_py.namesrv.kv import ORDER_TOPIC_CONFIG, EntryRefused, KvTable
from dledger_py.namesrv.kv_file import KvFile
from dledger_py.namesrv.loopback import for_client
from dledger_py.namesrv.routes import RouteTable
from dledger_py.namesrv.views import in_zone, with_listed_queues
from dledger_py.namesrv.write_only_names import with_write_only_name
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.queue_lists import format_queue_list, listed_hosts, queue_counts
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import (
    BrokerData,
    BrokerMemberGroup,
    BrokerMembers,
    ClusterInfo,
    TopicList,
    TopicRoute,
)
from dledger_py.remoting.commands.routing import (
    DeleteSetting,
    GetAllTopicNames,
    GetBrokerMembers,
    GetForeignUnitSubscribedTopics,
    GetSetting,
    GetSettings,
    GetSystemTopicNames,
    GetTopicsOfCluster,
    GetUnitSubscribedTopics,
    GetUnitTopics,
    PutSetting,
    SettingReply,
)
from dledger_py.remoting.commands.statistics import KeyValueTable
from dledger_py.remoting.router import (
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    handles,
)
from dledger_py.remoting.wire.codes import LanguageCode, ResponseCode

log = structlog.get_logger()

Clock = Callable[[], int]
"""A monotonic clock, in ms."""

UNIT_FLAG = 1
"""The `topicSysFlag` bit for a topic that belongs to a unit (RocketMQ's term for a site)."""

UNIT_SUBSCRIBED_FLAG = 2
"""The `topicSysFlag` bit for a topic that has subscribers in a unit."""

SERVICE_WAIT_MS = 45_000
"""How long route requests are rejected after startup if `need_wait_for_service` is set.

This is 1.5 times the interval at which brokers register.
"""

_IS_TOOL = "is_tool"
"""The connection attribute that marks the client as an admin tool.

It is set when the client lists all brokers or topics. Producers never send those requests.
"""


@define
class RouteQueryHandler:
    """Handles route queries from clients and tools."""

    table: RouteTable
    entries: ConfigEntryHandler
    clock: Clock
    started_ms: int
    loopback_brokers_as: str = ""
    write_only_names: bool = False
    on_incomplete: Callable[[RequestContext], None] = lambda context: None
    """Called for a request to which another name server may have a better response."""

    @handles(GetRoute)
    def route(
        self, request: GetRoute, context: RequestContext
    ) -> Response[None] | DeferredResponse[None]:
        policy = self.table.policy
        if policy.need_wait_for_service and self.clock() < self.started_ms + SERVICE_WAIT_MS:
            raise Refused("name server not ready")
        route = self.table.topic_route(request.topic)
        if route is None:
            if not self.table.has_groups and should_ignore_go(context, request.topic):
                return context.deferred()  # It is never completed.
            if lacks_groups(self.table, now_ms=self.clock()):
                self.on_incomplete(context)
            raise Refused(
                f"No topic route info in name server for the topic: {request.topic}",
                code=ResponseCode.TOPIC_NOT_EXIST,
            )
        if lacks_hosts(self.table, route, now_ms=self.clock()):
            self.on_incomplete(context)
            route = evolve(route, incomplete=True)
        if request.ledger_traits:
            route = self.table.with_traits(request.topic, route)
        if route.order_topic_conf and context.language == LanguageCode.GO.name:
            route = with_listed_queues(route)
        if policy.order_message_enable and (
            order := self.entries.table.get(ORDER_TOPIC_CONFIG, request.topic)
        ):
            own_list = route.queue_list
            if all(self.table.can_be_closed(group.broker_name) for group in route.broker_datas):
                own_list = own_list or format_queue_list(queue_counts(route))
            route = evolve(route, order_topic_conf=order, queue_list=own_list)
        if self.write_only_names and _may_be_apache_producer(context):
            route = with_write_only_name(request.topic, route, self.table.can_have_write_only_name)
        fields = context.frame.fields
        if fields.get("__ZONE_MODE", "").lower() == "true" and fields.get("__ZONE_NAME"):
            route = in_zone(route, fields["__ZONE_NAME"])
        if self.loopback_brokers_as:
            route = evolve(route, broker_datas=self._reachable(route.broker_datas, context))
        return Response(body=encode_body(route))

    @handles(GetClusterInfo)
    def cluster_info(self, request: GetClusterInfo, context: RequestContext) -> Response[None]:
        context.connection.attributes[_IS_TOOL] = True
        groups = {
            g.broker_name: g for g in self._reachable(self.table.groups_for_clients(), context)
        }
        standby, removed = self.table.sites.groups(now_ms=self.clock()), {}
        for name in sorted(self.table.removed_groups()):
            running = filter(None, (groups.pop(name, None), standby.pop(name, None)))
            removed[name] = tuple(address for g in running for address in g.members.values())
        clusters: dict[str, tuple[str, ...]] = {}
        for group in groups.values():
            clusters[group.cluster] = (*clusters.get(group.cluster, ()), group.broker_name)
        info = ClusterInfo(
            broker_addr_table=groups,
            cluster_addr_table=clusters,
            lost_groups={group.broker_name: group for group in self.table.lost_groups()} or None,
            standby_groups=standby or None,
            removed_groups=removed or None,
            name_conflicts=tuple(self.table.owners.conflicts.values()) or None,
        )
        if lacks_groups(self.table, now_ms=self.clock()):
            self.on_incomplete(context)
            info = evolve(info, incomplete=True)
        return Response(body=encode_body(info))

    @handles(GetAllTopicNames)
    def all_topics(self, request: GetAllTopicNames, context: RequestContext) -> Response[None]:
        context.connection.attributes[_IS_TOOL] = True
        if not self.table.policy.enable_all_topic_list:
            raise Refused("disable")
        return Response(body=encode_body(TopicList(topic_list=self.table.topics())))

    @handles(GetTopicsOfCluster)
    def topics_of_cluster(
        self, request: GetTopicsOfCluster, context: RequestContext
    ) -> Response[None]:
        self._check_topic_list()
        topics = self.table.topics_of_cluster(request.cluster)
        return Response(body=encode_body(TopicList(topic_list=topics)))

    @handles(GetSystemTopicNames)
    def system_topics(
        self, request: GetSystemTopicNames, context: RequestContext
    ) -> Response[None]:
        self._check_topic_list()
        names, address = self.table.system_topics()
        return Response(body=encode_body(TopicList(topic_list=names, broker_addr=address)))

    @handles(GetUnitTopics)
    def unit_topics(self, request: GetUnitTopics, context: RequestContext) -> Response[None]:
        return self._topics_with_flags(lambda flags: bool(flags & UNIT_FLAG))

    @handles(GetUnitSubscribedTopics)
    def unit_subscribed_topics(
        self, request: GetUnitSubscribedTopics, context: RequestContext
    ) -> Response[None]:
        return self._topics_with_flags(lambda flags: bool(flags & UNIT_SUBSCRIBED_FLAG))

    @handles(GetForeignUnitSubscribedTopics)
    def foreign_unit_subscribed_topics(
        self, request: GetForeignUnitSubscribedTopics, context: RequestContext
    ) -> Response[None]:
        both_flags = UNIT_FLAG | UNIT_SUBSCRIBED_FLAG
        return self._topics_with_flags(lambda flags: flags & both_flags == UNIT_SUBSCRIBED_FLAG)

    def _topics_with_flags(self, matches: Callable[[int], bool]) -> Response[None]:
        self._check_topic_list()
        return Response(
            body=encode_body(TopicList(topic_list=self.table.topics_with_flags(matches)))
        )

    @handles(GetBrokerMembers)
    def members(self, request: GetBrokerMembers, context: RequestContext) -> Response[None]:
        group = self.table.broker_group(request.broker_name)
        members = BrokerMemberGroup(
            cluster=request.cluster_name,
            broker_name=request.broker_name,
            broker_addrs={} if group is None else group.broker_addrs,
        )
        return Response(body=encode_body(BrokerMembers(broker_member_group=members)))

    def _reachable(
        self, groups: Iterable[BrokerData], context: RequestContext
    ) -> tuple[BrokerData, ...]:
        local_ip = context.connection.local[0]
        return tuple(for_client(group, self.loopback_brokers_as, local_ip) for group in groups)

    def _check_topic_list(self) -> None:
        if not self.table.policy.enable_topic_list:
            raise Refused("disable")


@define
class ConfigEntryHandler:
    """Handles requests that read and change configuration entries."""

    table: KvTable
    file: KvFile
    """The file to which each change is saved before it takes effect."""

    @handles(PutSetting)
    def put(self, request: PutSetting, context: RequestContext) -> Response[None]:
        changed = self.table.copy()
        try:
            changed.put(request.namespace, request.key, request.value)
        except EntryRefused as error:
            raise Refused(str(error)) from error
        self._replace(changed)
        return Response()

    @handles(GetSetting)
    def get(self, request: GetSetting, context: RequestContext) -> Response[SettingReply]:
        value = self.table.get(request.namespace, request.key)
        if value is None:
            raise Refused(
                f"No config item, Namespace: {request.namespace} Key: {request.key}",
                code=ResponseCode.QUERY_NOT_FOUND,
            )
        return Response(SettingReply(value=value))

    @handles(DeleteSetting)
    def delete(self, request: DeleteSetting, context: RequestContext) -> Response[None]:
        changed = self.table.copy()
        changed.delete(request.namespace, request.key)
        self._replace(changed)
        return Response()

    @handles(GetSettings)
    def list_namespace(self, request: GetSettings, context: RequestContext) -> Response[None]:
        entries = self.table.namespace(request.namespace)
        if entries is None:
            raise Refused(
                f"No config item, Namespace: {request.namespace}",
                code=ResponseCode.QUERY_NOT_FOUND,
            )
        return Response(body=encode_body(KeyValueTable(table=entries)))

    def _replace(self, changed: KvTable) -> None:
        try:
            self.file.save(changed.to_text())
        except OSError as error:
            log.warning("entries.save_failed", error=str(error))
            raise Refused(f"cannot save the configuration entries: {error}") from error
        self.table = changed


def _may_be_apache_producer(context: RequestContext) -> bool:
    """Check whether the client could be one of Apache's producers.

    Return False for admin tools, and for this project's clients, which find the leader themselves.
    """
    is_ours = context.language == LanguageCode.PYTHON.name
    return not is_ours and _IS_TOOL not in context.connection.attributes


def lacks_groups(table: RouteTable, *, now_ms: int) -> bool:
    """Check whether there is no broker group, or a known one is absent or stays leaderless.

    An ordinary election does not count, so that it sends no client to another name server.
    """
    leaderless = table.leaderless_groups() - table.removed_groups()
    return bool(not table.has_groups or leaderless or _absent_groups(table, now_ms))


def lacks_hosts(table: RouteTable, route: TopicRoute, *, now_ms: int) -> bool:
    """Check whether a broker group that may have a route's topic is absent or stays leaderless."""
    routed = {group.broker_name for group in route.broker_datas}
    hosts = listed_hosts(route) or routed | _absent_groups(table, now_ms)
    return bool(hosts - routed or hosts & table.leaderless_groups())


def _absent_groups(table: RouteTable, now_ms: int) -> set[str]:
    standby = (name for name in table.sites.groups(now_ms=now_ms) if not table.broker_group(name))
    return {
        *standby,
        *(group.broker_name for group in table.lost_groups()),
    } - table.removed_groups()
