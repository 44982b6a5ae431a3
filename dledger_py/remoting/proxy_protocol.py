"""The PROXY protocol on accepted connections: who may send a header, and reading it.

Invariants:
- Only a connection from `TrustedBalancers` is given to a `HeaderReader`, and only once.
- The reader takes nothing after the header from the socket, so TLS and frames are read as on any
  other connection.

See also: the layout (`wire.proxy_header`), docs/operations/access-control.md.
"""

import socket
from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

import trio

from dledger_py.remoting.wire.proxy_header import HEADER_BYTES_MAX, ProxyHeader, parse_header

SETTING_DOC: Final = (
    "IP addresses and networks of load balancers that may name a connection's client with the PROXY"
    " protocol; every process at these addresses can claim any client address"
)

_IPV4_MAPPED: Final = IPv6Network("::ffff:0:0/96")


class TrustedBalancers:
    """The addresses in the setting `proxy_protocol_from`."""

    def __init__(self, entries: Sequence[str] = ()) -> None:
        """**Raises** ValueError, naming the setting and the entry."""
        self._networks = tuple(_parse_network(entry) for entry in entries)

    def __bool__(self) -> bool:
        return bool(self._networks)

    def __contains__(self, ip: str) -> bool:
        """An IPv4 address must not be in its mapped form."""
        return any(ip_address(ip) in network for network in self._networks)


def _parse_network(entry: str) -> IPv4Network | IPv6Network:
    try:
        network = ip_network(entry, strict=False)
    except ValueError:
        raise ValueError(
            f"proxy_protocol_from: {entry!r} is not an IP address or a network, such as 10.0.0.7 or"
            " 10.0.0.0/24; host names and ports are not allowed"
        ) from None
    address = entry.partition("/")[0]
    if isinstance(network, IPv6Network) and network.subnet_of(_IPV4_MAPPED):
        raise ValueError(f"proxy_protocol_from: {entry!r} is IPv4-mapped; write it as IPv4")
    if int(ip_address(address)) != int(network.network_address):
        raise ValueError(
            f"proxy_protocol_from: {entry!r} is ambiguous; write {address} for the one address, or"
            f" {network} for the whole network"
        )
    return network


class HeaderReader:
    """Reads the header, if there is one, from a non-blocking socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self.taken = b""
        """What was read of an incomplete header. If the result is `NO_HEADER`, these bytes (three
        at most) only resembled one, and are the start of the client's own data."""

    def read_nowait(self) -> ProxyHeader | None:
        """None until the header is complete. **Raises** ProxyHeaderError, OSError."""
        try:
            available = self._socket.recv(HEADER_BYTES_MAX, socket.MSG_PEEK)
        except BlockingIOError:
            return None
        if not available:
            raise ConnectionAbortedError
        header = parse_header(self.taken + available)
        if header is None:  # bytes that are left in the socket would keep it readable
            self.taken += self._socket.recv(len(available))
        elif header.size_bytes:
            self._socket.recv(header.size_bytes - len(self.taken))
            self.taken = b""
        return header

    async def read(self) -> ProxyHeader:
        """Has no deadline of its own. **Raises** ProxyHeaderError, OSError."""
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            if (header := self.read_nowait()) is not None:
                return header
