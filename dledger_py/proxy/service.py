"""Builds the `apache.rocketmq.v2.MessagingService`, and dispatches each call to its method."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import trio

from dledger_py.access.key_file import KeyFile
from dledger_py.access.settings import AccessSettings
from dledger_py.actors import Chore, FunctionTask, Supervisor, chore_branch
from dledger_py.client.environment import DEFAULT_ENVIRONMENT, ClientEnvironment
from dledger_py.grpc.calls import Cancellable, GrpcCall, GrpcError, GrpcStatus, TasklessCall
from dledger_py.limits import ReachedLimits
from dledger_py.monitoring.limit_reports import LimitEvents
from dledger_py.proxy.authentication import Authenticator
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.clients.registrar import SessionRegistrar
from dledger_py.proxy.clients.relays import ClientRelays
from dledger_py.proxy.clients.telemetry import Telemetry
from dledger_py.proxy.connections import Connections, FairConnections
from dledger_py.proxy.consume.acknowledgements import AckMessageHandler
from dledger_py.proxy.consume.lite_subscriptions import LiteSubscriptionHandler
from dledger_py.proxy.consume.long_polls import ReceivePolls
from dledger_py.proxy.consume.pops import PopSender
from dledger_py.proxy.consume.pull_handler import PullMessageHandler
from dledger_py.proxy.consume.receive_handler import ReceiveMessageHandler
from dledger_py.proxy.consume.renewals import Renewals
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.metadata import Metadata
from dledger_py.proxy.methods import PATH, Method, Streaming, Unary, error_response
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.owners import CURRENT_OWNER
from dledger_py.proxy.produce.send_handler import SendMessageHandler
from dledger_py.proxy.produce.transactions import TransactionHandler
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.route_handler import RouteHandler
from dledger_py.proxy.sessions import Sessions
from dledger_py.proxy.statuses import ProxyError
from dledger_py.proxy.taskless import TasklessRequest
from dledger_py.proxy.users import UserTables
from dledger_py.remoting.commands.connection_reports import ConnectionDetails
from dledger_py.remoting.connection_reporter import ConnectionReporter
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.host import RealHost

LIMIT_REPORT_INTERVAL_S: Final = 1.0


class MessagingService:
    """The proxy's implementation of `grpc.calls.Service`. Create it with `open_service`."""

    def __init__(
        self,
        proxy: ProxyContext,
        users: UserTables | None,
        methods: Mapping[str, Method],
        supervisor: Supervisor,
    ) -> None:
        self.supervisor = supervisor
        """The supervisor of the service's chores."""
        self.proxy = proxy
        self.users = users
        self._authenticator = Authenticator(users, proxy.brokers)
        self._methods = {PATH + name: method for name, method in methods.items()}
        self._taskless_methods = {
            path: method.translate
            for path, method in self._methods.items()
            if isinstance(method, Unary) and method.translate
        }

    def try_start(self, call: TasklessCall, request: bytes) -> Cancellable | None:
        """Send the broker request for a simple call, without a task. See `taskless`."""
        if (translate := self._taskless_methods.get(call.method)) is None:
            return None
        try:
            if (caller := self._authenticator.try_authenticate(call)) is None:
                return None
            if (translation := translate(caller, request)) is None:
                return None
            return TasklessRequest(self.proxy.brokers, call, caller, translation)
        except ProxyError as error:
            call.complete(error_response(call, error))
            return None

    async def serve(self, call: GrpcCall) -> None:
        """Handle one call. The request is read only after the caller has been authenticated."""
        method = self._methods.get(call.method)
        if method is None:
            raise GrpcError(GrpcStatus.UNIMPLEMENTED, f"Method not found: {call.method[1:200]}")
        try:
            caller = await self._authenticator.authenticate_call(call)
            CURRENT_OWNER.set(caller.owner)
            reporter, address = self.proxy.connection_reporter, caller.address
            if address not in reporter:
                reporter.put(address, ConnectionDetails())
                call.on_disconnect(partial(reporter.remove, address))
            await method.serve(caller, call)
        except ProxyError as error:
            await call.send(error_response(call, error))


@asynccontextmanager
async def open_service(
    name_servers: Sequence[str],
    *,
    access: AccessSettings,
    tls: ClientTls | None,
    local_servers: LocalServers | None = None,
    environment: ClientEnvironment = DEFAULT_ENVIRONMENT,
) -> AsyncIterator[MessagingService]:
    """Run the service for the cluster that uses these name servers.

    The name servers and brokers do not have to be running yet. Requests to `local_servers` bypass
    the socket, and those servers report the limits that the proxy's clients reach. Without them,
    the proxy logs the limits itself. A simulation replaces the network with its `environment`.

    **Raises** SettingsError if the cluster key cannot be read.
    """
    key_file = await trio.to_thread.run_sync(partial(KeyFile.of, access))
    async with trio.open_nursery() as nursery:
        pools = [Connections(nursery, key_file, tls, local_servers, environment) for _ in range(7)]
        registrations, shared_pools, overflow_pools = pools[0], pools[1:4], pools[4:]
        own_limits = ReachedLimits()
        reached = local_servers or own_limits
        short_requests, long_polls, pops = (
            FairConnections(shared, overflow, reached)
            for shared, overflow in zip(shared_pools, overflow_pools, strict=True)
        )
        name_server_client = NameServers(name_servers, short_requests.shared)
        brokers = Brokers(
            name_server_client, short_requests=short_requests, long_polls=long_polls, pops=pops
        )
        metadata = Metadata(nursery, name_server_client, brokers, reached)
        proxy = ProxyContext(
            nursery=nursery,
            brokers=brokers,
            metadata=metadata,
            sessions=Sessions(reached),
            connection_reporter=ConnectionReporter(),
            reached=reached,
        )
        transactions = TransactionHandler(proxy)
        relays = ClientRelays(proxy, name_server_client, transactions)
        for pool in pools:  # Brokers report lite evictions on the connection of a client's request.
            pool.handle_requests(relays.on_request)
        renewals = Renewals(proxy)

        async def register_sessions() -> None:
            registrar = SessionRegistrar(
                proxy.sessions, name_server_client, registrations, metadata
            )
            await registrar.run()

        chores = {
            "sessions": register_sessions,
            "name servers": name_server_client.compare_regularly,
            "broker groups": brokers.run,
            "broker clocks": brokers.track_clock_offsets,
            "lease renewals": renewals.run,
        }
        if local_servers is None:
            chores["limit reports"] = partial(_log_limits, own_limits)
        users = None
        if key_file is not None:
            users = UserTables(access, key_file.keys, name_server_client, brokers)
            key_file.on_change(users.use_keys)
            chores["key file"] = partial(key_file.watch, RealHost())
            chores["users"] = users.run
        supervisor = _supervisor_of(chores)
        async with trio.open_nursery() as chore_nursery:  # The chores stop before the pools do.
            await chore_nursery.start(supervisor.serve)
            methods = _methods(proxy, transactions, renewals)
            yield MessagingService(proxy, users, methods, supervisor)
            chore_nursery.cancel_scope.cancel()
        nursery.cancel_scope.cancel()


def _supervisor_of(functions: Mapping[str, Callable[[], Awaitable[None]]]) -> Supervisor:
    chores = [Chore(name, partial(FunctionTask, function)) for name, function in functions.items()]
    return Supervisor("service", [chore_branch("chores", chores)], max_restarts=0)


async def _log_limits(reached: ReachedLimits) -> None:
    events = LimitEvents(reached)
    while True:
        await trio.sleep(LIMIT_REPORT_INTERVAL_S)
        events.log_due(trio.current_time())


def _methods(
    proxy: ProxyContext, transactions: TransactionHandler, renewals: Renewals
) -> dict[str, Method]:
    """Return the methods by name."""
    polls = ReceivePolls(proxy, PopSender(proxy, renewals))
    routes = RouteHandler(proxy)
    send_handler = SendMessageHandler(proxy, transactions)
    receive_handler = ReceiveMessageHandler(proxy, polls, renewals)
    ack_handler = AckMessageHandler(proxy.brokers, renewals)
    pull_handler = PullMessageHandler(proxy)
    lite_subscriptions = LiteSubscriptionHandler(proxy)
    telemetry = Telemetry(proxy, lite_subscriptions, renewals, polls)
    return {
        "QueryRoute": Unary(rpc.QueryRouteRequest, routes.query_route),
        "SendMessage": Unary(rpc.SendMessageRequest, send_handler.send, send_handler.translate),
        "RecallMessage": Unary(rpc.RecallMessageRequest, send_handler.recall),
        "EndTransaction": Unary(rpc.EndTransactionRequest, transactions.end),
        "QueryAssignment": Unary(rpc.QueryAssignmentRequest, routes.query_assignment),
        "ReceiveMessage": Streaming(rpc.ReceiveMessageRequest, receive_handler.receive),
        "AckMessage": Unary(rpc.AckMessageRequest, ack_handler.ack, ack_handler.translate),
        "ChangeInvisibleDuration": Unary(rpc.ChangeInvisibleDurationRequest, ack_handler.change),
        "ForwardMessageToDeadLetterQueue": Unary(
            rpc.ForwardMessageToDeadLetterQueueRequest, ack_handler.forward
        ),
        "PullMessage": Streaming(rpc.PullMessageRequest, pull_handler.pull),
        "UpdateOffset": Unary(rpc.UpdateOffsetRequest, pull_handler.commit),
        "GetOffset": Unary(rpc.GetOffsetRequest, pull_handler.committed),
        "QueryOffset": Unary(rpc.QueryOffsetRequest, pull_handler.search),
        "SyncLiteSubscription": Unary(rpc.SyncLiteSubscriptionRequest, lite_subscriptions.sync),
        "Telemetry": telemetry,
        "Heartbeat": Unary(rpc.HeartbeatRequest, telemetry.heartbeat),
        "NotifyClientTermination": Unary(rpc.NotifyClientTerminationRequest, telemetry.terminate),
    }
