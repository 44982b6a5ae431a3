"""Registers this member and the topics and users of its group with the name servers.

Each name server has a task and a connection that stays open: a name server forgets a broker the
moment its connection ends, so a killed leader disappears from routes too. A registration
is sent every `register_period_s`, and immediately when the role or the topics have changed. Which
topics it carries is decided by `topic_updates`.

One DNS name may stand for several name servers: see `name_server_addresses`.

The leader registers as id 0, a follower as its own number. The term travels as `stateVersion`: a
name server keeps the highest, so a deposed leader cannot take id 0 back. The ids of the data
directories travel, too: this project's name servers refuse a member of another group of the same
name while a member of the first is registered. They also show clients the group's stable address
instead of the members, if it has one.

Source: docs/development/protocol/name-servers.md.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final, Never

import msgspec
import structlog
import trio
from attrs import define, field, frozen

from dledger_py.access.users import User, Users
from dledger_py.actors import Inbox
from dledger_py.broker.dialer import Dialer
from dledger_py.broker.leadership.leadership import LocalMember
from dledger_py.broker.registration.name_server_addresses import (
    NameServerAddress,
    NameServerName,
    count_servers,
)
from dledger_py.broker.registration.topic_updates import TopicUpdates
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state.topics import Topics
from dledger_py.client.errors import ClientError, ResponseError, Unreachable
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.access import RegisterUsers
from dledger_py.remoting.commands.registrations import crc_of, encode_registration
from dledger_py.remoting.commands.routing import RegisterBroker, RegisterReply
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

log = structlog.get_logger()

LEADER_ID: Final = 0
REDIAL_S: Final = 0.2  # a name server that is down costs five attempts a second
ASK_TIMEOUT_S: Final = 1.0  # consumers wait three seconds for what it is asked for
KNOWN_S: Final = 1.0
"""How long the answer to a client that created a topic waits for the name servers. Clients give up
after three seconds."""
RETRY_S: Final = 1.0  # after a refusal, or while this member does not know the ids of its group
EXPIRY_PERIODS: Final = 4  # a name server waits so many periods before it forgets a silent broker


@frozen(kw_only=True)
class RegistrarStatistics:
    """Name servers that accepted the latest registration."""

    name_servers: int
    registered: int
    knowing: int
    """Those that have this member in their routes, perhaps without its latest change."""
    known_by: tuple[str, ...]
    """The entries of the setting `namesrv` that stand for at least one of those."""


@frozen
class _Waiting:
    """A callback for when the name servers know a change, or for `deadline`."""

    change: int
    deadline: float
    then: Callable[[], None]


@define(eq=False, kw_only=True)
class Registrar:
    """Keeps all name servers informed."""

    config: BrokerConfig
    topics: Topics
    users: Users
    broker: LocalMember
    dialer: Dialer
    _changes: int = 0
    _changed: trio.Event = field(factory=trio.Event)
    _served: set[NameServerAddress] = field(factory=set)  # those that have a task
    _registered: dict[NameServerAddress, int] = field(factory=dict)  # the change it has heard of
    _unreachable: set[NameServerAddress] = field(factory=set)  # those whose failure was logged
    _refused: dict[NameServerAddress, str] = field(factory=dict)  # why, as it was logged
    _any_registered: trio.Event = field(factory=trio.Event)
    _connections: dict[NameServerAddress, Connection] = field(factory=dict)
    _waiting: list[_Waiting] = field(factory=list)  # the first deadline first
    _waits: trio.Event = field(factory=trio.Event)
    _late: set[NameServerAddress] = field(factory=set)  # those that did not answer in time
    _updates: dict[NameServerAddress, TopicUpdates] = field(factory=dict)  # of each connection

    def changed(self, topics: Collection[str] | None = None) -> None:
        """Register immediately: the role, the topics or the users have changed. `topics` names the
        topics that have changed; without it, all of them are sent."""
        for updates in self._updates.values():
            updates.changed(topics)
        self._changes += 1
        self._changed.set()
        self._changed = trio.Event()

    def once_known(self, then: Callable[[], None]) -> None:
        """Call `then` once the name servers know all topics, at the latest after `KNOWN_S`.

        That is at once if they do. Name servers do not count that cannot be reached, that refuse
        this member, or that did not answer in time when a client last waited for them.
        """
        if self._known_change() >= self._changes:
            then()
            return
        self._waiting.append(_Waiting(self._changes, trio.current_time() + KNOWN_S, then))
        self._waits.set()

    @property
    def has_registered(self) -> bool:
        """Whether a name server has accepted a registration since this member started."""
        return self._any_registered.is_set()

    async def wait_registered(self) -> None:
        """Wait until one name server has accepted a registration; at once if none is configured."""
        if self.config.namesrv:
            await self._any_registered.wait()

    async def ask(self, request: Request[Any]) -> bytes:
        """The body of the answer of the first name server that can be reached. Raises:
        ClientError."""
        failure: ClientError = Unreachable("name servers", "none of them is connected")
        for connection in tuple(self._connections.values()):
            try:
                return (await connection.call(request, timeout_s=ASK_TIMEOUT_S)).body
            except ResponseError:
                raise
            except ClientError as error:
                failure = error
        raise failure

    def statistics(self) -> RegistrarStatistics:
        current = [server for server, heard in self._registered.items() if heard == self._changes]
        unresolved = set(self.config.namesrv) - {server.entry for server in self._served}
        return RegistrarStatistics(
            name_servers=count_servers(self._served) + len(unresolved),
            registered=count_servers(current),
            knowing=count_servers(self._registered),
            known_by=tuple(dict.fromkeys(server.entry for server in self._registered)),
        )

    async def run(self, inbox: Inbox[Never]) -> None:
        """Register with all name servers until a stop is asked for."""
        try:
            async with trio.open_nursery() as nursery:
                for entry in self.config.namesrv:
                    nursery.start_soon(self._follow, NameServerName(entry), nursery)
                nursery.start_soon(self._limit_waits)
                inbox.ready()
                await inbox.wait_closed()
                nursery.cancel_scope.cancel()
        finally:
            self._served.clear()
            self._connections.clear()
            self._call_waiting()

    def _known_change(self) -> int:
        """The last change that all name servers know that count."""
        heard = (
            self._registered.get(name_server, -1)
            for name_server in self._connections
            if name_server not in self._late and name_server not in self._refused
        )
        return min(heard, default=self._changes)

    def _call_waiting(self) -> None:
        """Call what waited for changes that the name servers know."""
        heard, now = self._known_change(), trio.current_time()
        count = 0  # later ones wait for later changes, and longer
        for each in self._waiting:
            if each.change > heard and each.deadline > now:
                break
            count += 1
        if count:
            over, self._waiting = self._waiting[:count], self._waiting[count:]
            for each in over:
                each.then()
            self.broker.flush()

    async def _limit_waits(self) -> None:
        while True:
            await self._waits.wait()
            self._waits = trio.Event()
            while self._waiting:
                first = self._waiting[0]
                await trio.sleep_until(first.deadline)
                if first in self._waiting:
                    self._late |= {
                        name_server
                        for name_server in self._connections
                        if self._registered.get(name_server, -1) < first.change
                    }
                self._call_waiting()

    async def _follow(self, name: NameServerName, nursery: trio.Nursery) -> None:
        """Keep a task running for each address of this name."""
        while True:
            await name.resolve()
            for name_server in name.addresses:
                if name_server not in self._served:
                    self._served.add(name_server)
                    nursery.start_soon(self._serve, name, name_server)
            await name.wait_stale()

    async def _serve(self, name: NameServerName, name_server: NameServerAddress) -> None:
        """An address that leaves the name is served until its connection ends, since clients may
        still be connected to that name server."""
        while name_server in name.addresses:
            try:
                opening = self.dialer.open_as_server(name.host, name.port, ip=name_server.ip)
                async with opening as connection:
                    self._connections[name_server] = connection
                    await self._keep_registered(name_server, connection)
            except ClientError as error:
                if name_server not in self._unreachable:  # one line per outage, not five a second
                    level = log.debug if name.is_alternative(name_server) else log.warning
                    level("registrar.failed", name_server=str(name_server), reason=str(error))
                self._unreachable.add(name_server)
                name.suspect_change()
            if self._registered.pop(name_server, None) is not None and len(name.addresses) > 1:
                self.changed()  # another address may lead to the server that has just forgotten us
            self._connections.pop(name_server, None)
            self._updates.pop(name_server, None)
            self._call_waiting()
            await trio.sleep(REDIAL_S)
        self._served.discard(name_server)
        self._unreachable.discard(name_server)
        self._late.discard(name_server)
        self._refused.pop(name_server, None)

    async def _keep_registered(
        self, name_server: NameServerAddress, connection: Connection
    ) -> None:
        if name_server in self._refused:
            await trio.sleep(RETRY_S)  # after its restart, members that it accepted before go first
        told: list[User] | None = None
        updates = TopicUpdates(self.topics, self.config.register_period_s)
        self._updates[name_server] = updates
        while not connection.closed:
            changes, changed = self._changes, self._changed
            wait_s: float = self.config.register_period_s
            if len(self.topics) > 1:  # name servers refuse a first registration of one topic
                request, body = self._registration(updates)
                reply = await self._register(name_server, connection, request, body)
                if reply is None:
                    updates.changed(None)
                    await trio.sleep(RETRY_S)
                    continue
                if not updates.responded(has_all_topics=bool(reply.ledger_has_all_topics)):
                    continue
                if self.dialer.keys is not None and told != list(self.users):
                    told = list(self.users)
                    await self._register_users(connection, told)
                if self._registered.get(name_server) != changes:
                    log.info(
                        "registrar.registered",
                        name_server=str(name_server),
                        broker_id=request.broker_id,
                        term=self.broker.view().term,
                        topics=len(self.topics),
                    )
                self._registered[name_server] = changes
                self._unreachable.discard(name_server)
                self._late.discard(name_server)
                self._call_waiting()
                self._any_registered.set()
                wait_s = self.config.register_period_s if request.ledger_folders else RETRY_S
            with trio.move_on_after(wait_s):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_then_cancel, nursery, connection.wait_closed)
                    nursery.start_soon(_then_cancel, nursery, changed.wait)

    async def _register_users(self, connection: Connection, users: list[User]) -> None:
        """Apache's name servers do not know this request, and check no client."""
        request = RegisterUsers(
            cluster_name=self.config.cluster_name,
            broker_name=self.config.broker_name,
            version=self.broker.ledger.applied_index,
        )
        accept = (
            ResponseCode.SUCCESS,
            ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
            ResponseCode.NO_PERMISSION,
        )
        # A permissive name server with another key logs that; the routes have to stay.
        await connection.call(request, msgspec.json.encode(users), accept=accept)

    async def _register(
        self,
        name_server: NameServerAddress,
        connection: Connection,
        request: RegisterBroker,
        body: bytes,
    ) -> RegisterReply | None:
        """The response, or None for a refusal; logs each reason once. Raises: ClientError."""
        try:
            reply = await connection.call(request, body)
        except ResponseError as error:
            self._registered.pop(name_server, None)
            reason = error.remark or str(error)
            if self._refused.get(name_server) != reason:
                log.warning("registrar.refused", name_server=str(name_server), reason=reason)
            self._refused[name_server] = reason
            self._call_waiting()
            return None
        self._refused.pop(name_server, None)
        return reply.header

    def _registration(self, updates: TopicUpdates | None = None) -> tuple[RegisterBroker, bytes]:
        """The next registration of a connection; without `updates`, a complete one."""
        updates = updates or TopicUpdates(self.topics, self.config.register_period_s)
        view = self.broker.view()
        body = encode_registration(updates.next_body(view.term, trio.current_time()))
        leads = view.role == "leader" and view.ready
        request = RegisterBroker(
            broker_name=self.config.broker_name,
            broker_addr=self.config.advertised,
            cluster_name=self.config.cluster_name,
            broker_id=LEADER_ID if leads else self.config.broker_id,
            ha_server_addr=self.config.advertised,
            heartbeat_timeout_millis=int(self.config.register_period_s * 1000) * EXPIRY_PERIODS,
            body_crc32=crc_of(body),
            ledger_cluster=self.config.cluster_id,
            ledger_stable_address=self.config.stable_address or None,
            ledger_folders=",".join(
                f"{directory_id:x}" for directory_id in self.broker.ledger.members.folders()
            ),
        )
        return request, body


async def _then_cancel(nursery: trio.Nursery, wait: Callable[[], Awaitable[None]]) -> None:
    await wait()
    nursery.cancel_scope.cancel()
