"""Resolves the names of servers, where a request depends on the machine behind a name."""

import socket
from collections.abc import Sequence
from ipaddress import ip_address

import anyio

from dledger_py.client.transport.connection import parse_address

RESOLVE_S = 2.0
"""After this time the name is used as it is, and the attempt to connect reports the problem."""


async def expand_names(addresses: Sequence[str]) -> tuple[str, ...]:
    """The addresses, with one `name/ip:port` for each server of a name that stands for several.

    A name with addresses of both families counts as the servers of the family that has more.
    """
    expanded: list[str] = []
    for address in addresses:
        host, port = parse_address(address)
        found = () if "/" in host else await _resolve(host)
        ipv4, ipv6 = [ip for ip in found if ":" not in ip], [ip for ip in found if ":" in ip]
        ips = max(ipv4, ipv6, key=len)
        expanded += [f"{host}/{ip}:{port}" for ip in ips] if len(ips) > 1 else [address]
    return tuple(expanded)


async def is_at(address: str, ip: str, port: int) -> bool:
    """Whether `host:port`, in any spelling and also with a name, stands for this IP and port."""
    host, its_port = parse_address(address)
    return its_port == port and ip_address(ip) in map(ip_address, await _resolve(host))


async def _resolve(host: str) -> Sequence[str]:
    """The IP addresses of a host; none if it cannot be resolved."""
    with anyio.move_on_after(RESOLVE_S):
        try:
            found = await anyio.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            return ()
        return sorted({str(address[0]) for *_, address in found})
    return ()
