"""Heartbeats: they tell brokers that this client runs, and which groups it is a member of.

Invariants:

* Every member of every broker group in this client's routes gets a heartbeat each `HEARTBEAT_S`,
  and at once when a group is joined or a connection is new. Brokers forget a client with its
  connection, and the next leader must know the consumers already; so followers get heartbeats as
  well, as from Java's consumers.
* A broker that sees the client's id in use by another client reports it in its answer. Both clients
  then get every message. The error is logged, and a member that joined in the last `NEWCOMER_S`
  fails, so that the older one continues.
* A producer with transactions sends heartbeats to every broker of the cluster: the next leader asks
  the producers that it knows, and a process that returns after a crash is asked before it has sent
  anything.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable

import anyio
from attrs import Factory, frozen

from dledger_py.client.errors import (
    AccessDenied,
    ClientClosed,
    ClientError,
    ClientIdTaken,
    ResponseError,
    worded,
)
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.commands.clients import Heartbeat, UnregisterClient
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    HeartbeatData,
    ProducerData,
    encode_heartbeat,
)

logger = logging.getLogger(__name__)

HEARTBEAT_S = 30.0
"""Brokers forget a client that is silent for 120 s."""

NEWCOMER_S = 3 * HEARTBEAT_S
"""How long a member counts as new. Brokers notice a second client with the same id after a
heartbeat of both."""

HEARTBEAT_TIMEOUT_S = 3.0


@frozen
class _Joined:
    data: ConsumerData
    on_change: Callable[[], None]
    on_taken: Callable[[ClientIdTaken], None] | None
    at: float
    denials: dict[str, AccessDenied] = Factory(dict)
    """By the address of the broker."""


class Heartbeats:
    """The groups of one client, as its brokers know them."""

    def __init__(self, pool: Pool, routes: RouteCache, client_id: str, producer_group: str) -> None:
        self.client_id = client_id
        self._pool = pool
        self._routes = routes
        self._producers = (ProducerData(group_name=producer_group),)
        self._joined: dict[str, _Joined] = {}
        self._new: set[str] = set()
        self._dialling: Counter[str] = Counter()
        """By address, the heartbeats that wait for a connection, and will be the first on it."""
        self._on_heartbeat: list[Callable[[str], None]] = []
        self._wake = anyio.Event()
        self._everywhere = False
        self._others: tuple[str, ...] = ()
        self._registered: dict[str, Connection] = {}
        self._refusals: dict[str, str] = {}
        """By address, why a broker refused the last heartbeat."""
        pool.on_opened(self._connection_opened)

    def on_heartbeat(self, callback: Callable[[str], None]) -> None:
        """Call *callback* with the address before each heartbeat."""
        self._on_heartbeat.append(callback)

    def expects_requests_from(self, address: str) -> bool:
        """Whether this broker may send the client notifications, replies or transaction checks."""
        return (self._everywhere or bool(self._joined)) and address in self._brokers()

    def heartbeat_everywhere(self) -> None:
        """Send heartbeats to every broker of the cluster from now on, beginning at once."""
        if not self._everywhere:
            self._everywhere = True
            self._wake.set()

    async def register_with(self, addresses: Iterable[str]) -> None:
        """Send a heartbeat to those of *addresses* that got none on their current connection.
        Failures are logged."""
        unknown = [
            address
            for address in addresses
            if address not in self._registered
            or self._registered[address] is not self._pool.opened(address)
        ]
        if unknown:
            await self.heartbeat(unknown)

    def join(
        self,
        data: ConsumerData,
        on_change: Callable[[], None],
        on_taken: Callable[[ClientIdTaken], None] | None = None,
    ) -> None:
        """Join a consumer group. *on_change* is called when its members change, *on_taken* when
        another client uses the same client id."""
        if data.group_name in self._joined:
            raise ValueError(
                f"group {data.group_name!r} is being consumed by this client already; "
                "a second member of a group needs a client of its own"
            )
        self._joined[data.group_name] = _Joined(data, on_change, on_taken, anyio.current_time())

    def changed(self, group: str) -> None:
        """A broker reports that the members of *group* changed."""
        if (joined := self._joined.get(group)) is not None:
            joined.on_change()

    async def leave(self, group: str) -> None:
        """Leave *group*, and tell every broker once."""
        del self._joined[group]
        async with anyio.create_task_group() as tasks:
            for address in self._brokers():
                tasks.start_soon(self._unregister, address, group)

    async def _unregister(self, address: str, group: str) -> None:
        connection = self._pool.opened(address)
        if connection is None:
            return  # the broker forgot this client with the connection
        try:
            request = UnregisterClient(client_id=self.client_id, consumer_group=group)
            await connection.call(request, timeout_s=HEARTBEAT_TIMEOUT_S)
        except ClientError as error:
            logger.debug("%s was not told that %r was left: %s", address, group, error)

    async def heartbeat(
        self, addresses: Iterable[str] | None = None, *, group: str | None = None
    ) -> None:
        """Send one heartbeat to each of *addresses*, by default to all brokers; failures are
        logged. A broker that already knows the other groups gets only *group*, if it is given."""
        # In the order of the routes, so that a run can be repeated exactly.
        targets = tuple(dict.fromkeys(self._brokers() if addresses is None else addresses))
        with anyio.move_on_after(HEARTBEAT_TIMEOUT_S):
            async with anyio.create_task_group() as tasks:
                for address in targets:
                    tasks.start_soon(self._heartbeat, address, group)

    def check_admitted(self, group: str, addresses: Iterable[str]) -> None:
        """**Raises** AccessDenied if one of these brokers denied the last heartbeat for *group*."""
        joined = self._joined.get(group)
        for address in addresses:
            if joined is not None and address in joined.denials:
                raise joined.denials[address]

    def _body(self, groups: Iterable[_Joined]) -> bytes:
        data = HeartbeatData(
            client_id=self.client_id,
            producer_data_set=self._producers,
            consumer_data_set=tuple(joined.data for joined in groups),
        )
        return encode_heartbeat(data)

    async def _heartbeat_each_group(self, connection: Connection) -> None:
        """A broker denies a whole heartbeat for one group in it: keep the others registered."""
        for joined in list(self._joined.values()):
            try:
                body = self._body([joined])
                await connection.call(Heartbeat(), body, timeout_s=HEARTBEAT_TIMEOUT_S)
                joined.denials.pop(connection.address, None)
            except AccessDenied as error:
                joined.denials[connection.address] = error
            except ClientError as error:
                logger.debug("%s took no heartbeat: %s", connection.address, error)

    async def _connection(self, address: str) -> Connection:
        self._dialling[address] += 1
        try:
            return await self._pool.get(address)
        finally:
            self._dialling[address] -= 1

    async def _heartbeat(self, address: str, group: str | None) -> None:
        for callback in self._on_heartbeat:
            callback(address)
        try:
            connection = await self._connection(address)
            if group in self._joined and self._registered.get(address) is connection:
                groups = [self._joined[group]]
            else:
                groups = list(self._joined.values())
            await connection.call(Heartbeat(), self._body(groups), timeout_s=HEARTBEAT_TIMEOUT_S)
            self._registered[address] = connection
            self._refusals.pop(address, None)
            for joined in groups:
                joined.denials.pop(address, None)
        except ResponseError as error:
            self._registered[address] = connection
            if isinstance(error, AccessDenied) and self._joined:
                await self._heartbeat_each_group(connection)
            else:
                self._refused(address, error)
        except (ClientError, ValueError) as error:
            logger.debug("%s took no heartbeat: %s", address, error)

    def _refused(self, address: str, error: ResponseError) -> None:
        """A broker refused a heartbeat: log the reason, and fail the consumer if its client id is
        taken."""
        remark = worded(error.code, error.remark)
        is_news = self._refusals.get(address) != remark
        self._refusals[address] = remark
        if isinstance(error, AccessDenied) or repr(self.client_id) not in remark:
            level = logging.WARNING if is_news else logging.DEBUG
            logger.log(level, "%s refuses the heartbeat of this client: %s", address, remark)
            return
        taken = ClientIdTaken(self.client_id, (error.remark or "").strip())
        if is_news:
            logger.error("%s", taken)
        now = anyio.current_time()
        for group, joined in self._joined.items():
            is_meant = f"group {group!r}" in remark
            if is_meant and joined.on_taken is not None and now - joined.at <= NEWCOMER_S:
                joined.on_taken(taken)

    def _brokers(self) -> tuple[str, ...]:
        """The brokers that need a heartbeat: for a consumer all in its routes, for a producer those
        it has a connection to."""
        routed = dict.fromkeys(self._routes.addresses())
        if self._everywhere:
            return tuple(routed | dict.fromkeys(self._others))
        if self._joined:
            return tuple(routed)
        return tuple(address for address in routed if self._pool.opened(address))

    async def _all_brokers(self) -> tuple[str, ...]:
        try:
            return await self._routes.all_brokers()
        except ClientClosed:
            raise
        except ClientError as error:
            logger.debug("no name server listed the brokers: %s", error)
            return self._others

    def _connection_opened(self, address: str) -> None:
        if not self._dialling[address]:
            self._new.add(address)
            self._wake.set()

    async def run(self) -> None:
        """Send heartbeats periodically. Ends with the client."""
        next_round = anyio.current_time() + HEARTBEAT_S
        met = False
        while True:
            with anyio.move_on_after(max(0.0, next_round - anyio.current_time())):
                await self._wake.wait()
            self._wake = anyio.Event()
            new, self._new = self._new, set()
            try:
                if anyio.current_time() >= next_round or met != self._everywhere:
                    met = self._everywhere
                    next_round = anyio.current_time() + HEARTBEAT_S
                    if self._everywhere:
                        self._others = await self._all_brokers()
                    await self.heartbeat()
                else:
                    await self.heartbeat(address for address in self._brokers() if address in new)
            except ClientClosed:
                return
