"""Sends the requests of operators, and decides which members of a group get them."""

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Self, TypeVar

import anyio
from attrs import evolve, field, frozen

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.admin.addresses import expand_names
from dledger_py.admin.records import MEMBERS_HINT, UnknownName
from dledger_py.client.credentials import Credentials, FilePath, find_credentials
from dledger_py.client.errors import (
    ClientError,
    InvalidSetting,
    MalformedAnswer,
    ResponseError,
    Unreachable,
)
from dledger_py.client.transport.connection import HeaderT, Reply, open_connection, parse_address
from dledger_py.client.transport.routes import parse_name_servers
from dledger_py.client.transport.tls import Tls, find_context
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.commands.routing import GetClusterInfo
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

ASKED_AT_ONCE = 16
"""Brokers asked in parallel, so that one command does not load a large cluster."""

TIMEOUT_S = 5.0
"""How long one answer may take; mqadmin's value."""

MASTER_ID = 0

BodyT = TypeVar("BodyT")
ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


async def side_by_side(
    items: Iterable[ItemT], ask: Callable[[ItemT], Awaitable[ResultT]]
) -> tuple[ResultT, ...]:
    """`ask(item)` for all items in parallel. Returns the results in the order of the items.
    **Raises** the first failure."""
    listed = list(items)
    results: dict[int, ResultT] = {}
    failures: dict[int, ClientError] = {}
    limit = anyio.CapacityLimiter(ASKED_AT_ONCE)

    async def one(number: int, item: ItemT) -> None:
        async with limit:
            try:
                results[number] = await ask(item)
            except ClientError as error:
                failures[number] = error

    async with anyio.create_task_group() as tasks:
        for number, item in enumerate(listed):
            tasks.start_soon(one, number, item)
    if failures:
        raise failures[min(failures)]
    return tuple(results[number] for number in range(len(listed)))


def groups_of(info: ClusterInfo, cluster: str | None) -> Sequence[BrokerData]:
    """The groups of a cluster, or all."""
    if cluster is None:
        return [group for _, group in sorted(info.broker_addr_table.items())]
    if cluster not in info.cluster_addr_table:
        known = ", ".join(sorted(info.cluster_addr_table)) or "none"
        raise UnknownName(f"no cluster {cluster!r} is registered: there is {known}")
    names = info.cluster_addr_table[cluster]
    return [info.broker_addr_table[name] for name in sorted(names)]


def with_members(info: ClusterInfo) -> ClusterInfo:
    """The same groups, with the addresses of their members instead of a stable address."""
    groups = {
        name: evolve(group, broker_addrs=group.members, member_addrs=None)
        for name, group in info.broker_addr_table.items()
    }
    return evolve(info, broker_addr_table=groups)


def stable_addresses_in(info: ClusterInfo) -> dict[str, str]:
    """By group: the stable addresses in a name server's response."""
    return {
        name: speaker_of(group)
        for name, group in info.broker_addr_table.items()
        if group.member_addrs is not None
    }


def masters_of(group: BrokerData) -> list[str]:
    """The leader's address, in a list that is empty if the group has no leader."""
    return [address for id_, address in group.broker_addrs.items() if id_ == MASTER_ID]


def leader_of(group: BrokerData) -> str:
    """The leader's address. **Raises** UnknownName if the group has none."""
    masters = masters_of(group)
    if not masters:
        raise UnknownName(f"broker group {group.broker_name!r} has no leader now")
    return masters[0]


def speaker_of(group: BrokerData) -> str:
    """The address with the smallest id: the stable address, the leader, or another member."""
    return group.broker_addrs[min(group.broker_addrs)]


def decoded(kind: type[BodyT], body: bytes, address: str) -> BodyT:
    """The decoded body of a server's answer. **Raises** MalformedAnswer."""
    try:
        return decode_body(kind, body, dialect_bytes_max=len(body))
    except MalformedBody as error:
        raise MalformedAnswer(address, str(error)) from error


@frozen
class Requester:
    """Sends requests to the name servers and brokers of a cluster.

    Credentials and *tls* are those of `dledger_py.client.connect`, with the same environment.
    """

    name_servers: tuple[str, ...] = field(converter=parse_name_servers)
    timeout_s: float = TIMEOUT_S
    access_key: str | None = field(default=None, kw_only=True)
    _secret_key: str | None = field(default=None, kw_only=True, repr=False)
    credentials_file: FilePath | None = field(default=None, kw_only=True)
    tls: Tls = field(default=None, kw_only=True)
    _credentials: Credentials | None = field(init=False, repr=False)
    _context: ssl.SSLContext | None = field(init=False, repr=False, eq=False)

    @_credentials.default
    def _find_credentials(self) -> Credentials | None:
        return find_credentials(self.access_key, self._secret_key, self.credentials_file)

    @_context.default
    def _find_context(self) -> ssl.SSLContext | None:
        return find_context(self.tls)

    @property
    def user(self) -> str | None:
        """The access key that signs the requests, from whichever source."""
        return self._credentials.access_key if self._credentials else None

    @classmethod
    def with_cluster_key(
        cls,
        name_servers: str | Sequence[str],
        key_file: FilePath,
        *,
        timeout_s: float = TIMEOUT_S,
        tls: Tls = None,
    ) -> Self:
        """One that signs as the servers do, and so needs no user. **Raises** InvalidSetting."""
        try:
            secret = ClusterKeys.read(Path(key_file)).server_secrets[0]
        except ValueError as error:
            raise InvalidSetting(str(error)) from None
        return cls(name_servers, timeout_s, access_key=SERVER_USER, secret_key=secret, tls=tls)

    async def cluster_info(self) -> ClusterInfo:
        """The brokers that are registered: each group with the addresses of its members."""
        return with_members(await self.cluster_routes())

    async def cluster_routes(self) -> ClusterInfo:
        """The broker groups as clients see them. A group with a stable address has only that in
        `broker_addrs`; use it for every request that any member can serve."""
        reply = await self.ask_name_server(GetClusterInfo())
        return decoded(ClusterInfo, reply.body, self.name_servers[0])

    @asynccontextmanager
    async def reaching_members(self) -> AsyncIterator[ClusterInfo]:
        """`cluster_info`, for a block that sends requests to members. If a member behind a stable
        address cannot be reached, the error explains why it is needed."""
        info = await self.cluster_routes()
        try:
            yield with_members(info)
        except Unreachable as error:
            hidden = (group.member_addrs or {} for group in info.broker_addr_table.values())
            if not error.hint and any(error.address in members.values() for members in hidden):
                error.hint = MEMBERS_HINT
            raise

    async def tell_masters(
        self,
        request: Request[None],
        cluster: str | None,
        broker_address: str | None,
        body: bytes = b"",
    ) -> tuple[str, ...]:
        """Send a change to one broker, or to each group of a cluster; returns the addresses. One
        member per group suffices, because the group replicates the change."""
        addresses = await self.masters(cluster, broker_address)
        await side_by_side(addresses, lambda address: self.ask(address, request, body))
        return addresses

    async def masters(self, cluster: str | None, broker_address: str | None) -> tuple[str, ...]:
        """The brokers to send a change to: one per group, at its stable address or its leader.

        *broker_address* names a single broker instead. *cluster* is needed if there are several.
        **Raises** UnknownName.
        """
        if broker_address is not None:
            return (broker_address,)
        groups = groups_of(await self.cluster_routes(), cluster or await self.only_cluster())
        return tuple(speaker_of(group) for group in groups)

    async def only_cluster(self) -> str:
        """The name of the only cluster. **Raises** UnknownName if there is none, or more than
        one."""
        names = sorted((await self.cluster_info()).cluster_addr_table)
        if len(names) != 1:
            raise UnknownName(
                f"which cluster? there are {', '.join(names)}" if names else "no cluster is there"
            )
        return names[0]

    async def ask_name_server(self, request: Request[HeaderT]) -> Reply[HeaderT]:
        """The answer of the first name server that gives one."""
        failure: ClientError | None = None
        for address in self.name_servers:
            try:
                return await self.ask(address, request)
            except ResponseError as error:
                if error.code != ResponseCode.SERVICE_NOT_AVAILABLE:  # else it knows no users yet
                    raise
                failure = failure or error
            except ClientError as error:
                failure = failure or error
        assert failure is not None, "there is at least one name server"
        raise failure

    async def ask_every_name_server(self, request: Request[HeaderT]) -> tuple[Reply[HeaderT], ...]:
        """The answers of all name servers."""
        addresses = await expand_names(self.name_servers)
        return await side_by_side(addresses, lambda address: self.ask(address, request))

    async def ask(
        self, address: str, request: Request[HeaderT], body: bytes = b""
    ) -> Reply[HeaderT]:
        """Send one request to one server, over a connection of its own."""
        host, port = parse_address(address)
        async with open_connection(
            host,
            port,
            connect_timeout_s=self.timeout_s,
            credentials=self._credentials,
            tls=self._context,
        ) as connection:
            try:
                return await connection.call(request, body, timeout_s=self.timeout_s)
            except ResponseError as error:
                if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                    error.hint = (
                        f"this was asked of {address}; name servers and brokers answer different"
                        " requests: is it the right one?"
                    )
                raise
