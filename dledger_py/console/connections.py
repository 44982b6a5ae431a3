"""An `Admin` for pages: it keeps its connections, and does not wait twice for a server that hangs.

A server that misses a deadline is *silent*. Requests to it fail at once, and routes leave it out,
until it answers a probe in the background.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import trio
from attrs import define, evolve, field, frozen

from dledger_py.admin import Admin, MemberState, NameServerState
from dledger_py.client.errors import CallTimedOut, ClientError, Unreachable
from dledger_py.client.transport.connection import SILENT_S, HeaderT, Reply
from dledger_py.client.transport.pool import Pool
from dledger_py.remoting.commands.operations import GetFeatureLevel
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, TopicRoute
from dledger_py.remoting.wire.schema import Request

SILENT_S_MAX: Final = 60.0  # so that the probes of a removed member end
PROBE_PAUSE_S: Final = 1.0


@define(eq=False)
class ConsoleConnections:
    """The connections of one user."""

    _pool: Pool
    _nursery: trio.Nursery
    _silent: set[str] = field(factory=set, init=False)

    async def ask(
        self, address: str, request: Request[HeaderT], body: bytes, timeout_s: float
    ) -> Reply[HeaderT]:
        """For requests that change nothing. **Raises** ClientError."""
        if address not in self._silent:
            reply = await self._call(address, request, body, timeout_s)
            if reply is not None:
                return reply
        if address not in self._silent:  # unless another request has found that out meanwhile
            self._silent.add(address)
            self._nursery.start_soon(self._probe, address)
        raise Unreachable(address, "it does not answer")

    def answering(self, groups: Iterable[BrokerData]) -> tuple[BrokerData, ...]:
        """The groups without their silent members; unchanged if that would leave none."""
        listed, kept = tuple(groups), []
        for group in listed:
            members = {id_: at for id_, at in group.broker_addrs.items() if at not in self._silent}
            if members:
                kept.append(evolve(group, broker_addrs=members))
        return tuple(kept) or listed

    async def _call(
        self, address: str, request: Request[HeaderT], body: bytes, timeout_s: float
    ) -> Reply[HeaderT] | None:
        """None if no answer came in time."""
        with trio.move_on_after(timeout_s):
            connection = await self._pool.get(address)
            try:
                return await connection.call(request, body, timeout_s=timeout_s)
            except CallTimedOut:
                return None
        return None

    async def _probe(self, address: str) -> None:
        with trio.move_on_after(SILENT_S_MAX):
            while await self._hangs(address):  # noqa: ASYNC110 (only asking tells)
                await trio.sleep(PROBE_PAUSE_S)
        self._silent.remove(address)

    async def _hangs(self, address: str) -> bool:
        """A timeout also ends the connection: at a stable address, the next one may reach another
        member."""
        try:
            connection = await self._pool.get(address)
            await connection.call(GetFeatureLevel(), b"", timeout_s=SILENT_S)
        except CallTimedOut:
            return True
        except ClientError as error:  # a refusal is an answer, too
            return isinstance(error, Unreachable) and error.retryable and not error.at_once
        return False


@frozen
class Reader(Admin):
    """Reads from the members that answer. Changes take a plain `Admin`, which skips no group."""

    connections: ConsoleConnections = field(kw_only=True)

    async def ask(
        self, address: str, request: Request[HeaderT], body: bytes = b""
    ) -> Reply[HeaderT]:
        return await self.connections.ask(address, request, body, self.timeout_s)

    async def cluster_routes(self) -> ClusterInfo:
        info = await super().cluster_routes()
        groups = self.connections.answering(info.broker_addr_table.values())
        return evolve(info, broker_addr_table={each.broker_name: each for each in groups})

    async def topic_route(self, topic: str) -> TopicRoute:
        route = await super().topic_route(topic)
        return evolve(route, broker_datas=self.connections.answering(route.broker_datas))

    async def members_known_to(
        self, name_servers: Sequence[NameServerState]
    ) -> tuple[MemberState, ...]:
        """As `cluster_list`, from answers that the name servers have given before."""
        return await self._members(name_servers, None)
