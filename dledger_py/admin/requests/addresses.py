"""Resolves host names so that a request can be sent to a specific machine."""

import socket
from collections.abc import Sequence
from ipaddress import ip_address

import anyio

from dledger_py.client.transport.addresses import parse_address

RESOLVE_TIMEOUT_S = 2.0
"""The timeout for resolving a name.

After a timeout, the name is used unresolved, so any error is reported when connecting.
"""


async def expand_names(addresses: Sequence[str]) -> tuple[str, ...]:
    """Expand host names that resolve to several servers into one address per server.

    The new addresses have the form `name/ip:port`. If a name has both IPv4 and IPv6 addresses, only
    the family with more addresses is used.
    """
    expanded: list[str] = []
    for address in addresses:
        host, port = parse_address(address)
        resolved_ips = () if "/" in host else await _resolve(host)
        ipv4, ipv6 = (
            [ip for ip in resolved_ips if ":" not in ip],
            [ip for ip in resolved_ips if ":" in ip],
        )
        ips = max(ipv4, ipv6, key=len)
        expanded += [f"{host}/{ip}:{port}" for ip in ips] if len(ips) > 1 else [address]
    return tuple(expanded)


async def resolves_to(address: str, ip: str, port: int) -> bool:
    """Check whether *address* is, or resolves to, the given IP address and port."""
    host, address_port = parse_address(address)
    return address_port == port and ip_address(ip) in map(ip_address, await _resolve(host))


async def _resolve(host: str) -> Sequence[str]:
    """Return the IP addresses of a host, or an empty sequence if it cannot be resolved."""
    with anyio.move_on_after(RESOLVE_TIMEOUT_S):
        try:
            results = await anyio.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            return ()
        return sorted({str(address[0]) for *_, address in results})
    return ()
