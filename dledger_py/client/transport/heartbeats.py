"""Sends heartbeats, which register this client and its groups with the brokers.

Invariants:

* Every broker in this client's routes receives a heartbeat every `HEARTBEAT_INTERVAL_S`. A
  heartbeat is also sent as soon as the client joins a group or opens a connection. Like the Java
  client, this client also sends heartbeats to followers, so that consumers are already registered
  with the next leader. Brokers unregister a client when its connection closes.
* Consumers that open at the same time share their first heartbeats, so a worker with many groups
  does not send each of them many times.
* If another client uses the same id, both clients receive every message, and the broker reports the
  conflict in its response. Both clients log the error. A consumer that joined within the last
  `NEW_CONSUMER_WINDOW_S` also fails, so that only the older consumer continues.
* A transactional producer sends heartbeats to every broker in the cluster. This is necessary
  because a new leader can send transaction checks only to registered producers. It also lets a
  restarted producer receive checks before it has sent any messages. Any other client declares that
  it ignores checks, because brokers count each check towards a transaction's limit.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from functools import partial
from typing import Any, Protocol

import anyio
from attrs import Factory, evolve, frozen

from dledger_py.client.errors import (
    AccessDenied,
    ClientClosed,
    ClientError,
    ClientIdTaken,
    ConsumerFailed,
    ResponseError,
    format_response,
)
from dledger_py.client.queues import Queue
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    ProducerData,
    UnregisterClient,
    encode_heartbeat,
)
from dledger_py.remoting.commands.job_owners import refusal_prefix

logger = logging.getLogger(__name__)

HEARTBEAT_INTERVAL_S = 30.0
"""The heartbeat interval. Brokers unregister a client after 120 s without a heartbeat."""

NEW_CONSUMER_WINDOW_S = 3 * HEARTBEAT_INTERVAL_S
"""How long a consumer counts as new. Brokers detect a duplicate client id only after both clients
have sent a heartbeat.
"""

HEARTBEAT_TIMEOUT_S = 3.0

SUBSCRIBE_TIMEOUT_S = 3.0
"""How long opening a consumer waits for its first heartbeats. A new group can miss the messages
that are sent before then.
"""


type _Send = Callable[[str], Coroutine[Any, Any, None]]
"""Sends a heartbeat to an address."""


class ConsumerOffsets(Protocol):
    """The offsets of a consumer that manages them itself."""

    def reset(self, offsets: Mapping[Queue, int]) -> None: ...

    def positions(self) -> Mapping[Queue, int]: ...


@frozen
class Membership:
    """What the client knows about one of its consumers."""

    data: ConsumerData
    on_change: Callable[[], None]
    on_id_conflict: Callable[[ClientIdTaken], None] | None
    on_eviction: Callable[[str], None] | None
    offsets: ConsumerOffsets | None
    joined_at: float
    denials: dict[str, AccessDenied] = Factory(dict)
    """The access errors of the last heartbeat, keyed by broker address."""
    announced: dict[str, Connection] = Factory(dict)
    """The connection on which each broker has last responded to a heartbeat with this group."""


class Heartbeats:
    """Keeps one client and its groups registered with the brokers."""

    def __init__(self, pool: Pool, routes: RouteCache, client_id: str, producer_group: str) -> None:
        self.client_id = client_id
        self._pool = pool
        self._routes = routes
        self._producer = ProducerData(group_name=producer_group, ignores_checks=True)
        self._memberships: dict[str, Membership] = {}
        self._new_addresses: set[str] = set()
        self._pending_dials: Counter[str] = Counter()
        """The number of heartbeats waiting for a connection to each address."""
        self.on_heartbeat: Callable[[str], None] | None = None
        """Called with the address before each heartbeat."""
        self.on_job_refused: dict[str, Callable[[ConsumerFailed], None]] = {}
        """Called if a consumer group is that of another application's periodic job."""
        self._wake = anyio.Event()
        self.targets_all_brokers = False
        """Whether this client expects transaction checks or replies from any broker."""
        self._is_round_due = False
        """Whether every broker needs a heartbeat before the interval has passed."""
        self._cluster_brokers: tuple[str, ...] = ()
        self._registered: dict[str, Connection] = {}
        self._announcing: defaultdict[str, anyio.Lock] = defaultdict(anyio.Lock)
        self._silent: set[str] = set()
        """The addresses that have not responded since a heartbeat timed out."""
        self._rejections: dict[str, str] = {}
        """Why each broker rejected the last heartbeat, keyed by address."""
        pool.on_opened(self._connection_opened)

    def expects_requests_from(self, address: str) -> bool:
        """Check whether this broker may send notifications, replies or transaction checks."""
        return (self.targets_all_brokers or bool(self._memberships)) and address in self._brokers()

    def heartbeat_everywhere(self) -> None:
        """Start sending heartbeats to every broker in the cluster immediately."""
        if not self.targets_all_brokers:
            self.targets_all_brokers = self._is_round_due = True
            self._wake.set()

    def accept_checks(self) -> None:
        """Notify every broker in the cluster that this client responds to transaction checks."""
        if self._producer.ignores_checks:
            self._producer = evolve(self._producer, ignores_checks=None)
            self.targets_all_brokers = self._is_round_due = True
            self._wake.set()

    async def register_with(self, addresses: Iterable[str]) -> None:
        """Send a heartbeat to each address, unless one was already sent on the current connection.

        Failures are only logged.
        """
        unregistered = [
            address
            for address in addresses
            if address not in self._registered
            or self._registered[address] is not self._pool.get_if_open(address)
        ]
        if unregistered:
            await self.heartbeat(unregistered)

    def join(
        self,
        data: ConsumerData,
        on_change: Callable[[], None],
        on_id_conflict: Callable[[ClientIdTaken], None] | None = None,
        on_eviction: Callable[[str], None] | None = None,
        offsets: ConsumerOffsets | None = None,
    ) -> None:
        """Join a consumer group.

        *on_change* is called when a consumer joins or leaves the group. *on_id_conflict* is called
        when another client uses the same client id. *on_eviction* is called with the name of a lite
        topic that another client has taken over. *offsets* serves the brokers' requests to reset
        or report the consumer's offsets.
        """
        if data.group_name in self._memberships:
            raise ValueError(
                f"this client already has a consumer in group {data.group_name!r}; share that "
                "consumer between tasks, or call connect() again for a second one"
            )
        self._memberships[data.group_name] = Membership(
            data, on_change, on_id_conflict, on_eviction, offsets, anyio.current_time()
        )

    def handle_group_change(self, group: str) -> None:
        """Handle a broker's notification that the consumers of *group* have changed."""
        if (membership := self._memberships.get(group)) is not None:
            membership.on_change()

    def handle_eviction(self, group: str, lite_topic: str) -> None:
        """Handle a broker's notification that another client has taken over a lite topic."""
        membership = self._memberships.get(group)
        if membership is not None and membership.on_eviction is not None:
            membership.on_eviction(lite_topic)

    def membership(self, group: str) -> Membership | None:
        """Return the client's membership of *group*, if it has one."""
        return self._memberships.get(group)

    async def leave(self, group: str) -> None:
        """Leave *group*, and notify each broker without retrying, even if cancelled."""
        del self._memberships[group]
        request = UnregisterClient(client_id=self.client_id, consumer_group=group)
        with anyio.move_on_after(HEARTBEAT_TIMEOUT_S, shield=True):
            await self._unregister_everywhere(request)

    async def end_polls(self, group: str) -> None:
        """Make the brokers respond to the waiting pops of *group*, which is about to be left.

        A broker that does not know this request treats it as `leave`.
        """
        await self._unregister_everywhere(
            UnregisterClient(client_id=self.client_id, consumer_group=group, only_ends_polls=True)
        )

    async def _unregister_everywhere(self, request: UnregisterClient) -> None:
        async with anyio.create_task_group() as tasks:
            for address in self._brokers():
                tasks.start_soon(self._unregister, address, request)

    async def _unregister(self, address: str, request: UnregisterClient) -> None:
        connection = self._pool.get_if_open(address)
        if connection is None:
            return  # The broker unregistered this client when the connection closed.
        try:
            await connection.call(request, timeout_s=HEARTBEAT_TIMEOUT_S)
        except ClientError as error:
            logger.debug(
                "could not notify %s that this client left consumer group %r: %s",
                address,
                request.consumer_group,
                error,
            )

    async def heartbeat(
        self, addresses: Iterable[str] | None = None, *, group: str | None = None
    ) -> None:
        """Send one heartbeat to each of *addresses*, or by default to all brokers.

        If *group* is given, the heartbeat omits any other groups that are already registered.
        Failures are only logged. A silent broker gets its heartbeat in the background, so that it
        does not delay each consumer that the client opens.
        """
        send = partial(self._heartbeat, names=[group] if group in self._memberships else None)
        await self._heartbeat_all(self._responsive(addresses), send)

    async def announce(self, group: str, addresses: Iterable[str] | None = None) -> None:
        """Like `heartbeat`, but only to the brokers that do not know *group* yet.

        The groups that are announced at the same time share their heartbeats.
        """
        if (membership := self._memberships.get(group)) is None:
            return

        async def send(address: str) -> None:
            async with self._announcing[address]:
                if self._is_unknown(membership, address):
                    groups = self._memberships.items()
                    names = [name for name, other in groups if self._is_unknown(other, address)]
                    await self._heartbeat(address, names)

        targets = self._brokers() if addresses is None else addresses
        if unknown := [address for address in targets if self._is_unknown(membership, address)]:
            await self._heartbeat_all(self._responsive(unknown), send)

    def _is_unknown(self, membership: Membership, address: str) -> bool:
        connection = self._pool.get_if_open(address)
        return connection is None or membership.announced.get(address) is not connection

    def _responsive(self, addresses: Iterable[str] | None) -> list[str]:
        """Leave the silent brokers to the background task, and return the others."""
        # Keep the order of the routes, so that simulations are reproducible.
        targets = tuple(dict.fromkeys(self._brokers() if addresses is None else addresses))
        if silent := self._silent.intersection(targets):
            self._new_addresses |= silent
            self._wake.set()
        return [address for address in targets if address not in silent]

    def is_silent(self, address: str) -> bool:
        """Check whether *address* has not responded since a heartbeat timed out."""
        return address in self._silent

    async def _heartbeat_all(self, addresses: Iterable[str], send: _Send | None = None) -> None:
        with anyio.move_on_after(HEARTBEAT_TIMEOUT_S):
            async with anyio.create_task_group() as tasks:
                for address in addresses:
                    tasks.start_soon(send or self._heartbeat, address)

    def raise_if_denied(self, group: str, addresses: Iterable[str]) -> None:
        """Raise AccessDenied if one of these brokers denied the last heartbeat for *group*."""
        membership = self._memberships.get(group)
        for address in addresses:
            if membership is not None and address in membership.denials:
                raise membership.denials[address]

    def _body(self, groups: Iterable[Membership]) -> bytes:
        data = HeartbeatData(
            client_id=self.client_id,
            producer_data_set=(self._producer,),
            consumer_data_set=tuple(membership.data for membership in groups),
        )
        return encode_heartbeat(data)

    async def _heartbeat_each_group(self, connection: Connection) -> None:
        """Register each group separately, so that one denied group does not block the others."""
        for membership in list(self._memberships.values()):
            try:
                body = self._body([membership])
                await connection.call(Heartbeat(), body, timeout_s=HEARTBEAT_TIMEOUT_S)
                membership.denials.pop(connection.address, None)
            except AccessDenied as error:
                membership.denials[connection.address] = error
            except ClientError as error:
                logger.debug("the heartbeat to %s failed: %s", connection.address, error)

    async def _connection(self, address: str) -> Connection:
        self._pending_dials[address] += 1
        try:
            return await self._pool.get(address)
        finally:
            self._pending_dials[address] -= 1

    async def _heartbeat(self, address: str, names: Collection[str] | None = None) -> None:
        """Register the groups with these *names*, or all groups on a new connection."""
        if self.on_heartbeat is not None:
            self.on_heartbeat(address)
        started_at, has_responded = anyio.current_time(), False
        try:
            connection = await self._connection(address)
            if names is None or self._registered.get(address) is not connection:
                names = self._memberships
            groups = [self._memberships[name] for name in names if name in self._memberships]
            await connection.call(Heartbeat(), self._body(groups), timeout_s=HEARTBEAT_TIMEOUT_S)
            self._registered[address], has_responded = connection, True
            self._rejections.pop(address, None)
            for membership in groups:
                membership.denials.pop(address, None)
        except ResponseError as error:
            self._registered[address], has_responded = connection, True
            if isinstance(error, AccessDenied) and self._memberships:
                await self._heartbeat_each_group(connection)
            else:
                self._handle_rejection(address, error)
        except (ClientError, ValueError) as error:
            logger.debug("the heartbeat to %s failed: %s", address, error)
        finally:
            if has_responded:
                self._silent.discard(address)
                for membership in groups:
                    membership.announced[address] = connection
            elif anyio.current_time() - started_at >= HEARTBEAT_TIMEOUT_S / 2:
                self._silent.add(address)

    def _handle_rejection(self, address: str, error: ResponseError) -> None:
        """Log a rejected heartbeat, and fail the consumer if its client id is already in use."""
        for group, fail in self.on_job_refused.items():
            if error.remark and error.remark.startswith(refusal_prefix(group)):
                fail(ConsumerFailed(error.remark))
                return
        remark = format_response(error.code, error.remark)
        is_new_error = self._rejections.get(address) != remark
        self._rejections[address] = remark
        if isinstance(error, AccessDenied) or repr(self.client_id) not in remark:
            level = logging.WARNING if is_new_error else logging.DEBUG
            logger.log(level, "%s rejected this client's heartbeat: %s", address, remark)
            return
        conflict = ClientIdTaken(self.client_id, (error.remark or "").strip())
        if is_new_error:
            logger.error("%s", conflict)
        now = anyio.current_time()
        for group, membership in self._memberships.items():
            is_affected = f"group {group!r}" in remark
            if (
                is_affected
                and membership.on_id_conflict is not None
                and now - membership.joined_at <= NEW_CONSUMER_WINDOW_S
            ):
                membership.on_id_conflict(conflict)

    def _brokers(self) -> tuple[str, ...]:
        """Return the brokers that need a heartbeat.

        For a consumer, these are all brokers in its routes. For a producer, they are the brokers
        that it is connected to.
        """
        route_addresses = dict.fromkeys(self._routes.addresses())
        if self.targets_all_brokers:
            return tuple(route_addresses | dict.fromkeys(self._cluster_brokers))
        if self._memberships:
            return tuple(route_addresses)
        return tuple(address for address in route_addresses if self._pool.get_if_open(address))

    async def _all_brokers(self) -> tuple[str, ...]:
        try:
            return await self._routes.all_brokers()
        except ClientClosed:
            raise
        except ClientError as error:
            logger.debug("could not get the list of brokers from a name server: %s", error)
            return self._cluster_brokers

    def _connection_opened(self, address: str) -> None:
        if not self._pending_dials[address]:
            self._new_addresses.add(address)
            self._wake.set()

    async def run(self) -> None:
        """Send heartbeats periodically until the client closes."""
        next_round = anyio.current_time() + HEARTBEAT_INTERVAL_S
        while True:
            with anyio.move_on_after(max(0.0, next_round - anyio.current_time())):
                await self._wake.wait()
            self._wake = anyio.Event()
            new_addresses, self._new_addresses = self._new_addresses, set()
            try:
                if anyio.current_time() >= next_round or self._is_round_due:
                    self._is_round_due = False
                    next_round = anyio.current_time() + HEARTBEAT_INTERVAL_S
                    if self.targets_all_brokers:
                        self._cluster_brokers = await self._all_brokers()
                    await self._heartbeat_all(self._brokers())
                else:
                    await self._heartbeat_all(
                        address for address in self._brokers() if address in new_addresses
                    )
            except ClientClosed:
                return
