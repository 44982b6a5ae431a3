"""Queries the name servers for routes and for the members of all broker groups."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio

from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.name_server_queries import NameServerQueries
from dledger_py.client.transport.route_tables import BrokerGroup
from dledger_py.proxy.connections import Connections
from dledger_py.proxy.statuses import Transient
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import ClusterInfo, TopicRoute
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

log = structlog.get_logger()

RESPONSE_TIMEOUT_S: Final = 1.0  # A name server responds from memory.
UNLISTED_GROUP_TTL_S: Final = 10.0  # A restarted name server may not list every group yet.
COMPARE_INTERVAL_S: Final = 10.0


class NameServers:
    """The proxy's view of the name servers."""

    def __init__(self, addresses: Sequence[str], connections: Connections) -> None:
        self.groups: dict[str, BrokerGroup] = {}
        self._addresses = list(addresses)
        self._connections = connections
        self._queries = NameServerQueries()
        self._listed_at: dict[str, float] = {}
        self._is_failing = False

    async def refresh(self) -> None:
        """Reload the members of all broker groups.

        **Raises** Transient if no name server responds.
        """
        cluster = await self._query(GetClusterInfo(), ClusterInfo) or ClusterInfo()
        now = trio.current_time()
        for name, data in cluster.broker_addr_table.items():
            if data.members:  # The proxy tracks the leader itself, so it ignores stable addresses.
                self.groups[name] = BrokerGroup(name, data.members)
                self._listed_at[name] = now
        for name, listed_at in list(self._listed_at.items()):
            if listed_at < now - UNLISTED_GROUP_TTL_S:
                del self.groups[name], self._listed_at[name]
            elif listed_at < now:  # The leader is unknown.
                members = dict(enumerate(self.groups[name].addresses, start=1))
                self.groups[name] = BrokerGroup(name, members)

    async def group_names(self) -> list[str]:
        """Return the sorted names of all broker groups.

        **Raises** Transient if there are no broker groups or if no name server responds.
        """
        if not self.groups:
            await self.refresh()
        if not self.groups:
            raise Transient("no broker has registered with the name server")
        return sorted(self.groups)

    async def route(self, topic: str) -> TopicRoute | None:
        """Return a topic's route, or None if the topic is unknown.

        **Raises** Transient if no name server responds.
        """
        return await self._query(GetRoute(topic=topic, accept_standard_json_only=True), TopicRoute)

    async def compare_regularly(self) -> None:
        """Leave any name server that has missed a change of leader, until cancelled."""
        while len(self._addresses) > 1:
            await trio.sleep(COMPARE_INTERVAL_S)
            with suppress(Transient):
                await self._query(GetClusterInfo(), ClusterInfo, compare=True)

    async def _query[BodyT](
        self, request: Request[None], kind: type[BodyT], *, compare: bool = False
    ) -> BodyT | None:
        async def send(address: str) -> Reply[None]:
            connection = await self._connections.get(address)
            return await connection.call(request, timeout_s=RESPONSE_TIMEOUT_S)

        try:
            reply = await self._queries.query(self._addresses, request, send, compare=compare)
            self._is_failing = False
            return decode_body(kind, reply.body)
        except (ClientError, MalformedBody) as error:
            if isinstance(error, ResponseError) and error.code == ResponseCode.TOPIC_NOT_EXIST:
                return None
            reason = str(error.args[0])
        if not self._is_failing:
            self._is_failing = True
            log.warning("proxy.name_servers_failed", reason=reason)
        raise Transient(f"no name server responded to the proxy: {reason}")
