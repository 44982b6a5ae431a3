"""Finds the addresses at which other machines can reach this machine."""

import fcntl
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

from dledger_py.runtime.system import SIOCGIFADDR

LOOPBACK: Final = "127.0.0.1"

INTERFACES: Final = Path("/sys/class/net")
IPV6_ADDRESSES: Final = Path("/proc/net/if_inet6")


def own_address() -> str:
    """Return the IPv4 address of the first external network interface.

    If there is none, fall back to a global IPv6 address, and then to 127.0.0.1. Bridges for local
    containers and virtual machines are ignored. This function sends no packets and resolves no
    names.
    """
    return next(own_addresses(), LOOPBACK)


def own_addresses() -> Iterator[str]:
    """Yield the IPv4 address of each external interface, and then the global IPv6 addresses."""
    yield from _ipv4_addresses()
    yield from _global_ipv6_addresses()


def any_address(local_address: str) -> str:
    """Return the wildcard address to listen on, in the same family as `local_address`.

    The IPv6 wildcard is used only if necessary, because a firewall may have rules only for IPv4.
    """
    return "[::]" if ":" in local_address else "0.0.0.0"


def _ipv4_addresses() -> list[str]:
    addresses = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in sorted(socket.if_nameindex()):
            if (INTERFACES / name / "bridge").exists():
                continue
            request = struct.pack("256s", name.encode()[:15])
            with suppress(OSError):  # The interface has no IPv4 address.
                response = fcntl.ioctl(probe.fileno(), SIOCGIFADDR, request)
                addresses.append(socket.inet_ntoa(response[20:24]))
    return [address for address in addresses if not address.startswith("127.")]


def _global_ipv6_addresses() -> Iterator[str]:
    with suppress(OSError):
        for line in IPV6_ADDRESSES.read_text().splitlines():
            digits, _index, _prefix, scope, _flags, name = line.split()
            if int(scope, 16) == 0 and not (INTERFACES / name / "bridge").exists():
                yield str(IPv6Address(int(digits, 16)))
