"""Lets a remoting client use the control port as both its name server and its broker.

Each request is passed to the name server or to the leader, depending on its code. Routes are
rewritten to lead back to the control port, so only this one port has to be reachable.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, Self

import trio
from attrs import define, evolve, field

from dledger_py.client.transport.addresses import parse_address
from dledger_py.dev.mapped_addresses import MappedAddresses
from dledger_py.embedded import Cluster
from dledger_py.remoting.commands import routing
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, TopicRoute
from dledger_py.remoting.wire.frame import RESPONSE, Frame, FrameError, Framer, encode_frame
from dledger_py.remoting.wire.schema import request_variants

NAME_SERVER_CODES: Final = frozenset(
    variant.code
    for variant in request_variants()
    if variant.request.__module__ in (routing.__name__, GetRoute.__module__)
)
ROUTE_CODES: Final = (GetRoute.code, GetClusterInfo.code)


@define(eq=False)
class Relay:
    """Relays one client's connection. The connections to the servers are opened on first use."""

    cluster: Cluster
    addresses: MappedAddresses
    client: trio.SocketStream
    _broker: trio.SocketStream | None = field(default=None, init=False)
    _name_server: trio.SocketStream | None = field(default=None, init=False)
    _route_requests: dict[int, int] = field(factory=dict, init=False)
    """The code of each outstanding request for routes, keyed by the request's number."""
    _send_lock: trio.Lock = field(factory=trio.Lock, init=False)

    async def run(self) -> None:
        """Relay frames until the client or the broker closes its connection."""
        try:
            async with trio.open_nursery() as nursery:
                async for frame in _Frames(self.client):
                    server = await self._server_for(frame, nursery)
                    await server.send_all(encode_frame(frame))
                nursery.cancel_scope.cancel()
        finally:
            for stream in filter(None, (self._broker, self._name_server)):
                stream.socket.close()

    async def _server_for(self, frame: Frame, nursery: trio.Nursery) -> trio.SocketStream:
        if frame.flag & RESPONSE or frame.code not in NAME_SERVER_CODES:
            if self._broker is None:
                leader = await self.cluster.group.wait_leader()
                self._broker = await _connect(leader.config.members[leader.name])
                nursery.start_soon(self._relay_broker, self._broker, nursery.cancel_scope)
            return self._broker
        if frame.code in ROUTE_CODES and not frame.is_one_way:
            self._route_requests[frame.opaque] = frame.code
        if self._name_server is None:
            self._name_server = await _connect(self.cluster.address)
            nursery.start_soon(self._relay_name_server, self._name_server)
        return self._name_server

    async def _relay_broker(self, broker: trio.SocketStream, scope: trio.CancelScope) -> None:
        async for frame in _Frames(broker):
            await self._send_to_client(frame)
        scope.cancel()

    async def _relay_name_server(self, name_server: trio.SocketStream) -> None:
        async for frame in _Frames(name_server):
            code = self._route_requests.pop(frame.opaque, None)
            if code is not None and not frame.code:
                frame.body = _rewrite(code, frame.body, self.addresses.for_client(self.client))
            await self._send_to_client(frame)
        # The name server closes idle connections, which must not end the client's long polls.
        self._name_server = None
        name_server.socket.close()

    async def _send_to_client(self, frame: Frame) -> None:
        async with self._send_lock:
            await self.client.send_all(encode_frame(frame))


async def _connect(address: str) -> trio.SocketStream:
    return await trio.open_tcp_stream(*parse_address(address))


@define(eq=False)
class _Frames:
    """Iterates over frames until the connection closes or carries something else."""

    stream: trio.SocketStream
    _framer: Framer = field(factory=Framer, init=False)
    _received: deque[Frame] = field(factory=deque, init=False)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Frame:
        with suppress(FrameError, trio.BrokenResourceError):
            while not self._received and (data := await self.stream.receive_some()):
                self._received += self._framer.feed(data)
        if not self._received:
            raise StopAsyncIteration
        return self._received.popleft()


def _rewrite(code: int, body: bytes, address: str) -> bytes:
    """Return a response's body in which each broker group has *address* as its only member."""

    def relayed(groups: Iterable[BrokerData]) -> tuple[BrokerData, ...]:
        return tuple(
            evolve(group, broker_addrs={0: address}, member_addrs=None) for group in groups
        )

    if code == GetRoute.code:
        route = decode_body(TopicRoute, body)
        return encode_body(evolve(route, broker_datas=relayed(route.broker_datas)))
    info = decode_body(ClusterInfo, body)
    table = {group.broker_name: group for group in relayed(info.broker_addr_table.values())}
    return encode_body(evolve(info, broker_addr_table=table))
