"""Host names and the IP addresses that a server uses for them.

Invariant: all listeners of a process use the same address for one name. IPv4 is preferred, as
Java's clients prefer it, and because ali-ons and C++ clients cannot read records of IPv6 hosts.

See also: waiting for a name (`port_checks`), names of other servers (`resolver`).
"""

import errno
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final, NamedTuple


class Address(NamedTuple):
    """One result of the resolver."""

    family: int
    socket_address: tuple[Any, ...]

    @property
    def ip(self) -> str:
        return str(self.socket_address[0])

    def with_port(self, port: int) -> tuple[Any, ...]:
        """The argument for `bind`."""
        return (self.ip, port, *self.socket_address[2:])


_pinned: Final[dict[str, list[Address]]] = {}


def join_address(host: str, port: int) -> str:
    """`host:port`, or `[host]:port` for an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip(host: str) -> bool:
    """Whether this is an IP address and not a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def own_address_of(host: str) -> Address:
    """The address to listen at: the first that this machine has, if any.

    **Blocks** for the resolver, unless the name is pinned. **Raises** OSError.
    """
    found = _pinned.get(host) or look_up(host)
    return found[0] if len(found) == 1 else next(filter(is_local, found), found[0])


def advertised_address_of(host: str) -> Address:
    """The address for records and message ids; behind a NAT this machine does not have it.

    **Blocks** for the resolver, unless the name is pinned. **Raises** OSError.
    """
    return (_pinned.get(host) or look_up(host))[0]


def look_up(host: str) -> list[Address]:
    """The addresses of a host: IPv4 first, and within a family those of this machine.

    **Blocks** for the resolver. **Raises** OSError.
    """
    try:
        results = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except UnicodeError as error:
        raise OSError(errno.EINVAL, "it is not a valid host name") from error
    found = [Address(family, address) for family, _, _, _, address in results]
    if len(found) > 1:
        found.sort(key=lambda address: (address.family != socket.AF_INET, not is_local(address)))
    return found


def pin(host: str, addresses: list[Address]) -> None:
    """Use these addresses for the name until the process exits.

    DNS servers disagree for a while about a new name, and may be unreachable when a
    listener is opened again.
    """
    _pinned[host] = addresses


def is_local(address: Address) -> bool:
    """Whether this machine has the address."""
    with suppress(OSError), socket.socket(address.family, socket.SOCK_STREAM) as probe:
        probe.bind(address.with_port(0))
        return True
    return False
