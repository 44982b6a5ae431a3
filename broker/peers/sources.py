"""Finds the other broker groups of this cluster, and reads their definitions."""

from contextlib import AbstractAsyncContextManager
from typing import Final

from attrs import frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.registration.registrar import LEADER_ID
from dledger_py.client.errors import ClientError, Refused, Unreachable
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.definitions import (
    DefinitionSummary,
    GetDefinitions,
    GetDefinitionSummary,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.route_requests import GetClusterInfo
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.definition_tables import Table, read_table

TIMEOUT_S: Final = 5.0  # A page can have several megabytes.

FAILURES: Final = (ClientError, MalformedBody, ValueError)
"""What the functions and methods of this module raise. An invalid address causes the last one."""


@frozen
class Source:
    """Another broker group."""

    broker: BrokerContext
    name: str
    address: str | None = None
    """The address of the leader, if one is registered."""

    async def summary(self) -> DefinitionSummary | None:
        """Return the group's summary, or None if it consists of Apache's brokers."""
        async with self._connect() as connection:
            await connection.call(GetBrokerRuntime(), timeout_s=TIMEOUT_S)  # Apache's know it too.
            if connection.software is not None and connection.software.is_apache:
                return None
            reply = await connection.call(GetDefinitionSummary(), timeout_s=TIMEOUT_S)
        return decode_body(DefinitionSummary, reply.body)

    async def table(self, kind: str) -> Table:
        """Return the group's users or consumer groups, with their contents and the deleted ones."""
        async with self._connect() as connection:

            async def ask(request: GetDefinitions) -> bytes:
                return (await connection.call(request, timeout_s=TIMEOUT_S)).body

            request = GetDefinitions(kind=kind, with_deletions=True, with_contents=True)
            return await read_table(ask, request, self.broker.now_ms)

    def _connect(self) -> AbstractAsyncContextManager[Connection]:
        if self.address is None:
            raise Refused("it has no leader, or is not running")
        return self.broker.dialer.open_as_server(self.address, self.name)


async def find_sources(broker: BrokerContext) -> dict[str, Source]:
    """Return all known groups of this cluster except this one, whether they are running or not."""
    info = decode_body(ClusterInfo, await broker.registrar.query_name_servers(GetClusterInfo()))
    own_name, cluster = broker.config.broker_name, broker.config.cluster_name
    if own_name not in info.broker_addr_table:
        raise Unreachable("the name server", "it does not list this broker group yet")
    listed = {**(info.standby_groups or {}), **(info.lost_groups or {}), **info.broker_addr_table}
    names = {name for name, group in listed.items() if group.cluster == cluster}
    names.update(peer.name for peer in broker.state.peers.members() if peer.cluster == cluster)
    leaders = {name: g.broker_addrs.get(LEADER_ID) for name, g in info.broker_addr_table.items()}
    return {name: Source(broker, name, leaders.get(name)) for name in sorted(names - {own_name})}
