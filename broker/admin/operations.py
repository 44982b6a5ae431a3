"""Handles requests for a member's status, its connected clients and its message counts.

See also: docs/internals/protocol/admin.md describes the response bodies.
"""

from collections.abc import Iterable

from attrs import define

from dledger_py.access.task_requests import TaskTreeHandler
from dledger_py.broker.admin.runtime_table import RuntimeTable
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NotOnline
from dledger_py.broker.state.positions import subscription_times
from dledger_py.broker.state.readers import readers_of
from dledger_py.broker.statistics.histories import TrafficWindows
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import (
    GetAllProducers,
    GetBrokerRuntime,
    GetConsumerConnections,
    GetProducerConnections,
    QueryTopicGroups,
    ViewStatistic,
)
from dledger_py.remoting.commands.statistics import (
    ClientConnection,
    ConsumerConnections,
    GroupList,
    KeyValueTable,
    ProducerConnections,
    ProducerInfo,
    ProducerTable,
    StatisticReply,
    Sum,
)
from dledger_py.remoting.router import Refused, RequestContext, Response, handles


@define(eq=False)
class StatusHandler:
    """Handles status requests (codes 28, 203, 204, 300, 315 and 328)."""

    broker: BrokerContext
    runtime: RuntimeTable
    tasks: TaskTreeHandler

    @handles(GetBrokerRuntime)
    def runtime_info(self, request: GetBrokerRuntime, context: RequestContext) -> Response[None]:
        """Return the member's counters and gauges as strings."""
        table = self.runtime.text() | self.tasks.tasks_for(context).failing_to_table()
        return Response(body=encode_body(KeyValueTable(table=table)))

    @handles(GetConsumerConnections)
    def consumers(self, request: GetConsumerConnections, context: RequestContext) -> Response[None]:
        """Return a group's consumers, with the settings and subscriptions that they reported."""
        group = self.broker.client_table.consumer_group(request.consumer_group)
        if group is None:
            raise NotOnline(request.consumer_group)
        is_clustering = group.message_model is MessageModel.CLUSTERING
        broadcasting_ids = sorted(group.broadcasting_ids) if is_clustering else []
        return Response(
            body=encode_body(
                ConsumerConnections(
                    connection_set=_connections(group.clients.values()),
                    consume_type=group.consume_type,
                    message_model=group.message_model,
                    consume_from_where=group.consume_from_where,
                    subscription_table=group.subscriptions,
                    subscription_differences={
                        conflict.topic: conflict.expressions for conflict in group.disagreements
                    }
                    or None,
                    broadcasting_ids=tuple(broadcasting_ids) or None,
                )
            )
        )

    @handles(GetProducerConnections)
    def producers(self, request: GetProducerConnections, context: RequestContext) -> Response[None]:
        """Return the connected producers of a producer group."""
        producers = self.broker.client_table.producers(request.producer_group)
        if not producers:
            raise Refused(f"producer group {request.producer_group!r} has no connected producers")
        return Response(
            body=encode_body(ProducerConnections(connection_set=_connections(producers)))
        )

    @handles(GetAllProducers)
    def all_producers(self, request: GetAllProducers, context: RequestContext) -> Response[None]:
        """Return all connected producers, keyed by producer group."""
        broker = self.broker
        monotonic_to_wall_ms = broker.now_ms() - broker.monotonic_ms()
        table = {
            group: tuple(
                ProducerInfo(
                    client_id=client.client_id,
                    remote_address=client.address,
                    language=client.language,
                    version=client.version,
                    last_update_timestamp=client.heartbeat_ms + monotonic_to_wall_ms,
                )
                for client in clients.values()
            )
            for group, clients in broker.client_table.producer_groups().items()
        }
        return Response(body=encode_body(ProducerTable(data=table)))

    @handles(QueryTopicGroups)
    def groups_of_topic(self, request: QueryTopicGroups, context: RequestContext) -> Response[None]:
        """Return the consumer groups that read a topic, and any others that are consuming it."""
        online_groups = self.broker.client_table.consumer_groups_of(request.topic)
        state = self.broker.state
        groups = sorted({*readers_of(state, request.topic), *online_groups})
        ordered = state.locks.groups_of(request.topic) | {
            key[0]
            for key, queue in state.pops.of_topic(request.topic)
            # Fair pops also admit messages, but they have checkpoints.
            if queue.order.is_active and not (queue.checkpoints and queue.order.is_undelivered)
        }
        body = GroupList(
            group_list=tuple(groups),
            subscribed_ms=subscription_times(state, request.topic),
            now_ms=self.broker.now_ms(),
            in_order={
                group: group in ordered
                for group in groups
                if group in ordered or group in online_groups
            },
        )
        return Response(body=encode_body(body))

    @handles(ViewStatistic)
    def statistic(self, request: ViewStatistic, context: RequestContext) -> Response[None]:
        """Return how many messages or bytes were stored or delivered.

        **Raises** Refused if there was no such traffic or the statistic is not supported.
        """
        traffic = self._traffic(request.stats_name, request.stats_key)
        if traffic is None:
            raise Refused(f"The stats <{request.stats_name}> <{request.stats_key}> not exist")
        body = StatisticReply(
            stats_minute=Sum(sum=traffic.minute, tps=traffic.minute / 60),
            stats_hour=Sum(sum=traffic.hour, tps=traffic.hour / 3600),
            stats_day=Sum(sum=traffic.day, tps=traffic.day / 86400),
        )
        return Response(body=encode_body(body))

    # --- helpers ---------------------------------------------------------------------------------

    def _traffic(self, name: str, key: str) -> TrafficWindows | None:
        broker = self.broker
        match name:
            case "TOPIC_PUT_NUMS":
                return broker.rates.put_by_topic.recent(key)
            case "TOPIC_PUT_SIZE":
                return broker.rates.put_bytes_by_topic.recent(key)
            case "GROUP_GET_NUMS":
                return broker.rates.delivered_by_group.recent(_topic_and_group(key))
            case "GROUP_GET_SIZE":
                return broker.rates.delivered_bytes_by_group.recent(_topic_and_group(key))
            case "SNDBCK_PUT_NUMS":
                return broker.rates.sent_back_by_group.recent(_topic_and_group(key))
            case "BROKER_PUT_NUMS" if key == broker.config.cluster_name:
                return broker.rates.recent_stored()
            case "BROKER_GET_NUMS" if key == broker.config.cluster_name:
                return broker.rates.recent_delivered()
            case _:
                return None


def _topic_and_group(key: str) -> tuple[str, str]:
    topic, _, group = key.partition("@")
    return topic, group


def _connections(clients: Iterable[ConnectedClient]) -> tuple[ClientConnection, ...]:
    return tuple(
        ClientConnection(
            client_id=client.client_id,
            client_addr=client.address,
            language=client.language,
            version=client.version,
        )
        for client in clients
    )
