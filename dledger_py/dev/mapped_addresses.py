"""Remembers the address at which each client machine reaches the control port."""

import re
from ipaddress import ip_address
from typing import Final

import trio
from attrs import define, field

from dledger_py.runtime.addresses import is_ip, join_address, unmapped

PEERS_MAX: Final = 1_000  # Far more machines than share one development broker.
HTTP_PORT: Final = 80  # A `Host` header omits this port.
_HOST_HEADER: Final = re.compile(r"([\w.-]{1,253}|\[[0-9a-f:.]{2,45}\])(?::(\d{1,5}))?", re.ASCII)


@define(eq=False)
class MappedAddresses:
    """The latest address that each peer has named in a `Host` header, keyed by the peer's IP."""

    _by_peer: dict[str, str] = field(factory=dict, init=False)

    def for_client(self, stream: trio.SocketStream) -> str:
        """Return the address to put in the routes of the client at the other end of *stream*."""
        return self._by_peer.get(_peer_ip(stream)) or join_address(*_local_address(stream))

    def learn(self, stream: trio.SocketStream, host_header: str, *, trust_names: bool) -> None:
        """Record the address in a request's `Host` header, if the request came through a mapping.

        A web page can send a GET request with its own host name, by pointing that name at this
        machine (DNS rebinding). For such a request, *trust_names* must be false.
        """
        if (match := _HOST_HEADER.fullmatch(host_header.lower())) is None:
            return
        host, port = match[1].strip("[]"), int(match[2] or HTTP_PORT)
        is_trusted = trust_names or host == "localhost"
        if is_ip(host):
            is_trusted = not ip_address(host).is_unspecified
        local_ip, local_port = _local_address(stream)
        is_direct = port == local_port and (
            host == local_ip or (host == "localhost" and ip_address(local_ip).is_loopback)
        )
        if is_trusted and not is_direct and 0 < port < 65_536:
            self._by_peer[_peer_ip(stream)] = join_address(host, port)
            if len(self._by_peer) > PEERS_MAX:
                del self._by_peer[next(iter(self._by_peer))]


def _peer_ip(stream: trio.SocketStream) -> str:
    return str(stream.socket.getpeername()[0])


def _local_address(stream: trio.SocketStream) -> tuple[str, int]:
    return unmapped(stream.socket.getsockname())
