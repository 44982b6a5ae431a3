"""Shares the connected clients among the members of a broker group that has a stable address.

Clients of such a group send their heartbeats to only one member at a time. However, every member
must list the same consumers and know their subscriptions, and the leader must be able to reach
every producer. Each member therefore long-polls the other members and copies their clients into its
own client table. The leader also learns how far the others have served pulls.

This data is not part of the replicated state, because it is rebuilt from heartbeats within 30 s.

See also: `shared_table` decides between conflicting reports, `remote_connections` sends requests to
other members' clients, and docs/decisions/stable-address.md explains the design.
"""

from collections.abc import Callable, Sequence
from functools import cache
from itertools import islice
from typing import Final

import msgspec
import structlog
import trio
from attrs import define, evolve, field

from dledger_py.actors import SharedNursery
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.clients.group_creation import ensure_groups, group_exists
from dledger_py.broker.clients.new_subscriptions import HeartbeatOrigin
from dledger_py.broker.clients.notifications import notify_consumers
from dledger_py.broker.clients.remote_connections import MemberLink, RemoteConnection
from dledger_py.broker.clients.shared_table import (
    ClientIdentity,
    SharedTable,
    identity_of,
    owner_of,
)
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ClientUnknown, InvalidParameter
from dledger_py.broker.state.positions import needs_subscription
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    HeartbeatData,
    MessageModel,
    ProducerData,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.commands.shared_clients import (
    CallSharedClient,
    GetSharedClients,
    Presence,
    PulledQueue,
    SharedClient,
    SharedClientReply,
    SharedClients,
)
from dledger_py.remoting.router import Connection, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.schema import Decode, request_variants
from dledger_py.runtime import reactor

log = structlog.get_logger()

LONG_POLL_WAIT_S: Final = 1.0  # How long a poll waits for a change.
POLL_TIMEOUT_S: Final = 2.5  # A member that takes longer is considered unreachable.
POLL_PAUSE_S: Final = 0.01  # The pause between polls, so that one response covers many heartbeats.
RECONNECT_DELAY_S: Final = 0.2
LEADER_WAIT_S: Final = 1.0  # See `when_recorded`. Clients wait at least 2 s for a response.
CHECK_INTERVAL_S: Final = 1.0  # How often to check for new members and expired entries.
PULLED_INTERVAL_S: Final = 0.9  # About once per long poll, even if the clients change often.
SCANNED_QUEUES_MAX: Final = 10_000
PULLED_QUEUES_MAX: Final = 1_000  # Encoding this many takes about 10 ms.

_FORWARDABLE_CODES: Final = frozenset(
    {
        RequestCode.CHECK_TRANSACTION_STATE,
        RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT,
        RequestCode.RESET_CONSUMER_CLIENT_OFFSET,
        RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT,
        RequestCode.GET_CONSUMER_RUNNING_INFO,
        RequestCode.CONSUME_MESSAGE_DIRECTLY,
        RequestCode.NOTIFY_CONSUMER_IDS_CHANGED,
    }
)
"""The request codes that a member may send to another member's clients."""


@define(eq=False)
class _LocalConnection:
    """A connection to this member, and the clients that have sent heartbeats on it."""

    client: ConnectedClient
    identities: set[ClientIdentity] = field(factory=set)


@define(eq=False)
class ClientSharing:
    """Polls the other members for their clients, and serves their requests (59006 and 59007)."""

    broker: BrokerContext
    calls: ClientCalls
    _table: SharedTable = field(init=False)
    _local_connections: dict[str, _LocalConnection] = field(factory=dict, init=False)
    _remote_connections: dict[ClientIdentity, RemoteConnection] = field(factory=dict, init=False)
    _changed: trio.Event = field(factory=trio.Event, init=False)
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)
    _run_id: str = field(init=False)
    _may_have_lost_pulls: bool = field(default=False, init=False)
    """Whether a Go consumer was disconnected during the shutdown, before this member drained."""

    def __attrs_post_init__(self) -> None:
        self._table = SharedTable(self.broker.limits)
        self._run_id = f"{self.broker.config.node}-{self.broker.environment.host.now_ns():x}"

    # --- this member's own clients ---------------------------------------------------------------

    def record_heartbeat(
        self, client: ConnectedClient, heartbeat: HeartbeatData, user: str
    ) -> None:
        """Share a heartbeat that the client table has recorded."""
        if not self.broker.config.stable_address:
            return
        for consumer in heartbeat.consumer_data_set:
            self._share(
                client, ClientIdentity(client.client_id, consumer.group_name, True), consumer
            )
        for producer in heartbeat.producer_data_set:
            identity = ClientIdentity(client.client_id, producer.group_name, False, user)
            self._share(client, identity, None, producer.ignores_checks)
        self._wake_polls()

    def when_recorded(self, consumers: Sequence[ConsumerData], respond: Callable[[], None]) -> None:
        """Call `respond` once the leader has created these consumers' groups and subscriptions.

        A consumer that started earlier could skip the first messages that are sent to it, and its
        first commits and retries would be rejected. The wait ends after `LEADER_WAIT_S`.
        """

        async def wait() -> None:
            try:
                with trio.move_on_after(LEADER_WAIT_S):
                    while not _is_recorded(self.broker, consumers):
                        await reactor.sleep(POLL_PAUSE_S)
            finally:
                respond()

        if self._nursery.current is None or _is_recorded(self.broker, consumers):
            respond()
        else:
            self._nursery.current.start_soon(wait)

    def unregistered(self, connection: Connection, identity: ClientIdentity) -> None:
        """Notify the other members that a client has left a group.

        The client may have joined the group on a different connection.
        """
        if self._table.get(identity) is None:
            return
        report = SharedClient(
            **identity._asdict(),
            presence=Presence.UNREGISTERED,
            connection=self._connection_name(connection),
        )
        self._table.record_heartbeat(report, self.broker.monotonic_ms())
        self._remove_remote(identity)
        self._wake_polls()

    def _share(
        self,
        client: ConnectedClient,
        identity: ClientIdentity,
        consumer: ConsumerData | None,
        ignores_checks: bool | None = None,
    ) -> None:
        connection = client.connection
        name = self._connection_name(connection)
        if name not in self._local_connections:
            self._local_connections[name] = _LocalConnection(client)
            connection.on_close(lambda: self._on_connection_closed(name))
        shared_client = SharedClient(
            **identity._asdict(),
            presence=Presence.CONNECTED,
            connection=name,
            host=connection.remote[0],
            port=connection.remote[1],
            language=client.language,
            version=client.version,
            users=self.broker.guard.signers_of(connection),
            consumer=consumer,
            ignores_checks=ignores_checks,
        )
        if self._table.record_heartbeat(shared_client, client.heartbeat_ms):
            self._local_connections[name].identities.add(identity)
            self._remove_remote(identity)

    def _on_connection_closed(self, name: str) -> None:
        local_connection = self._local_connections.pop(name, None)
        if local_connection is None:
            return
        for identity in local_connection.identities:
            if not self.broker.stopping:
                self._table.disconnected(identity, name, self.broker.monotonic_ms())
            elif identity.is_consumer and local_connection.client.language == "GO":
                self._may_have_lost_pulls = True
        self._wake_polls()

    def _connection_name(self, connection: Connection) -> str:
        return f"{self._run_id}-{connection.id}"

    def _wake_polls(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # --- requests of other members ---------------------------------------------------------------

    @handles(GetSharedClients)
    async def changes(self, request: GetSharedClients, context: RequestContext) -> Response[None]:
        """Return the changes to this member's clients, waiting briefly if there are none.

        During shutdown, a member reports no disconnections. The other members therefore keep its
        clients when it or a load balancer closes their connections.
        """
        if self._nursery.current is not None and request.after >= self._table.position:
            with trio.move_on_after(LONG_POLL_WAIT_S):
                await self._changed.wait()
        if self._nursery.current is None:
            if self._may_have_lost_pulls:
                raise Refused(
                    "this member is stopping, and has lost the connection of a consumer",
                    code=ResponseCode.CONSUMER_NOT_ONLINE,
                )
            raise Refused(
                "cannot share clients: this member is not running, or stable_address is not set"
            )
        changes = self._table.changes(request.after, self.broker.monotonic_ms())
        if request.with_pulled:
            changes = evolve(changes, pulled=self._uncommitted_pulls())
        return Response(body=encode_body(changes))

    def _uncommitted_pulls(self) -> tuple[PulledQueue, ...]:
        offsets = self.broker.state.offsets
        pulls = (
            (group.name, *queue, next_offset)
            for group in self.broker.client_table.consumer_groups()
            for queue, next_offset in group.pulled.items()
        )
        uncommitted = (
            PulledQueue(group=group, topic=topic, queue_id=queue_id, next_offset=next_offset)
            for group, topic, queue_id, next_offset in islice(pulls, SCANNED_QUEUES_MAX)
            if next_offset > (offsets.get(group, topic, queue_id) or 0)
        )
        return tuple(islice(uncommitted, PULLED_QUEUES_MAX))

    @handles(CallSharedClient)
    async def call(
        self, request: CallSharedClient, context: RequestContext
    ) -> Response[SharedClientReply]:
        """Forward another member's request to a client that is connected to this member."""
        if request.client_code not in _FORWARDABLE_CODES:
            raise InvalidParameter(f"cannot send request code {request.client_code} to a client")
        try:
            fields = msgspec.json.decode(request.client_fields, type=dict[str, str])
        except msgspec.DecodeError as error:
            raise InvalidParameter(
                f"clientFields must be a JSON object with string values: {error}"
            ) from error
        client_request = _decoder(request.client_code)(fields)
        local_connection, guard = self._local_connections.get(request.connection), self.broker.guard
        if local_connection is None or (
            guard.enforces and not guard.signers_of(local_connection.client.connection)
        ):
            raise ClientUnknown("the client has disconnected, or its secret key has changed")
        if request.one_way:
            local_connection.client.connection.request(client_request, context.frame.body)
            return Response(SharedClientReply())
        # The other member has signed the request, so the caller is not known here.
        with self.calls.track_in_flight(local_connection.client.owner, context.frame.size):
            response = await self.calls.call(
                local_connection.client, client_request, context.frame.body
            )
        reply = SharedClientReply(client_code=response.code, client_remark=response.remark)
        return Response(reply, body=response.body)

    # --- the clients of other members ------------------------------------------------------------

    async def work(self) -> None:
        polled_members: set[str] = set()
        self._may_have_lost_pulls = False
        async with self._nursery.open() as nursery:
            try:
                while True:
                    for member in self.broker.other_members():
                        if member not in polled_members:
                            polled_members.add(member)
                            nursery.start_soon(self._poll_while_member, member, polled_members)
                    await reactor.sleep(CHECK_INTERVAL_S)
                    self._expire()
            finally:
                self._wake_polls()

    def _expire(self) -> None:
        for entry in self._table.expire(self.broker.monotonic_ms()):
            identity = identity_of(entry.client)
            self._remove_remote(identity)
            if (
                local_connection := self._local_connections.get(entry.client.connection)
            ) is not None:
                local_connection.identities.discard(identity)

    async def _poll_while_member(self, member: str, polled_members: set[str]) -> None:
        """Poll a member for as long as it belongs to the group."""
        while member in self.broker.other_members():
            try:
                await self._poll(member)
            except (ClientError, MalformedBody) as error:
                log.debug("clients.not_shared", member=member, reason=str(error))
            finally:
                self._mark_unreachable(member)
            await trio.sleep(RECONNECT_DELAY_S)
        polled_members.discard(member)

    async def _poll(self, member: str) -> None:
        """Copy a member's clients until the connection fails. The error is not caught."""
        address = self.broker.client_address_of(member)
        if address is None:
            return
        failure: ClientError | MalformedBody
        connection_manager = self.broker.dialer.open_as_server(address, member)
        async with connection_manager as connection, trio.open_nursery() as calls:
            link, after, has_responded = MemberLink(connection, calls), 0, False
            pulled_due_at = trio.current_time()
            try:
                while True:
                    is_due = self.broker.leadership.leads and trio.current_time() >= pulled_due_at
                    if is_due:
                        pulled_due_at = trio.current_time() + PULLED_INTERVAL_S
                    request = GetSharedClients(after=after, with_pulled=is_due or None)
                    reply = await connection.call(request, timeout_s=POLL_TIMEOUT_S)
                    changes = decode_body(SharedClients, reply.body)
                    for client in changes.clients:
                        self._merge(client, member, link)
                    if is_due:
                        self.broker.client_table.pulled_elsewhere[member] = {
                            (row.group, row.topic, row.queue_id): row.next_offset
                            for row in changes.pulled
                        }
                    has_changed = changes.position != after
                    after, has_responded = changes.position, True
                    if has_changed:  # Otherwise the member has already waited.
                        await reactor.sleep(POLL_PAUSE_S)
            except (ClientError, MalformedBody) as error:
                failure = error
                # If earlier polls succeeded, a rejection means that the member is shutting down.
                if has_responded:
                    self.broker.lost_pulls.member_left(planned=_has_drained(error))
            finally:
                self._mark_unreachable(member)  # Nothing may use the link once `calls` is closed.
                calls.cancel_scope.cancel()
        raise failure

    def _mark_unreachable(self, member: str) -> None:
        self.broker.client_table.pulled_elsewhere.pop(member, None)
        for identity in self._table.lost(member, self.broker.monotonic_ms()):
            self._remote_connections[identity].use(None)
            self._wake_polls()

    def _merge(self, shared_client: SharedClient, member: str, link: MemberLink) -> None:
        broker = self.broker
        identity = identity_of(shared_client)
        now_ms = self.broker.monotonic_ms()
        if not self._table.merge(shared_client, member, now_ms):
            return
        if shared_client.presence not in (Presence.CONNECTED, Presence.UNCERTAIN):
            self._remove_remote(identity)
            return
        connection = self._remote_connections.get(identity)
        if connection is None or connection.name != shared_client.connection:
            remote = (shared_client.host, shared_client.port)
            connection = RemoteConnection(shared_client.connection, remote)
        connection.use(link if shared_client.presence is Presence.CONNECTED else None)
        broker.guard.adopt(connection, shared_client.users)
        broker.guard.record_producer(
            connection, shared_client.client_id, shared_client.producer_user
        )
        client = ConnectedClient(
            client_id=shared_client.client_id,
            connection=connection,
            language=shared_client.language,
            version=shared_client.version,
            heartbeat_ms=now_ms - shared_client.age_ms,
            owner=owner_of(shared_client),
            is_remote=True,
        )
        changes = broker.client_table.beat(_heartbeat(shared_client), client, client.heartbeat_ms)
        if self._remote_connections.get(identity) is not connection:
            # Remove the old connection last, so that the client stays in its group throughout.
            self._remove_remote(identity)
            self._remote_connections[identity] = connection
        notify_consumers(broker, changes.changed)
        if shared_client.is_consumer and shared_client.presence is Presence.CONNECTED:
            # Create the group here if necessary, because the member that reported the client may be
            # a follower.
            ensure_groups(broker, (shared_client.group,))
            origin = HeartbeatOrigin(
                received_ms=client.heartbeat_ms, users=shared_client.users, host=shared_client.host
            )
            broker.new_subscriptions.remember(changes.changed, origin)
            if broker.leadership.leads:
                broker.new_subscriptions.add_connected(changes.changed)

    def _remove_remote(self, identity: ClientIdentity) -> None:
        connection = self._remote_connections.pop(identity, None)
        if connection is not None:
            connection.end()
            notify_consumers(self.broker, self.broker.client_table.connection_closed(connection))


def _has_drained(error: Exception) -> bool:
    """Check whether a failed poll shows that a member is stopping, and has lost no pulls."""
    return isinstance(error, ResponseError) and error.code != ResponseCode.CONSUMER_NOT_ONLINE


def _is_recorded(broker: BrokerContext, consumers: Sequence[ConsumerData]) -> bool:
    return all(
        group_exists(broker, consumer.group_name)
        and not any(
            needs_subscription(broker.state, consumer.group_name, subscription.topic)
            for subscription in consumer.subscription_data_set
            if consumer.message_model is MessageModel.CLUSTERING
        )
        for consumer in consumers
    )


def _heartbeat(shared_client: SharedClient) -> HeartbeatData:
    if shared_client.consumer is not None:
        return HeartbeatData(
            client_id=shared_client.client_id, consumer_data_set=(shared_client.consumer,)
        )
    producer = ProducerData(
        group_name=shared_client.group, ignores_checks=shared_client.ignores_checks
    )
    return HeartbeatData(client_id=shared_client.client_id, producer_data_set=(producer,))


@cache
def _decoder(code: int) -> Decode:
    return next(variant.decode for variant in request_variants() if variant.code == code)
