"""Finds the address at which other machines are most likely to reach this machine."""

import fcntl
import socket
import struct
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
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in sorted(socket.if_nameindex()):
            if (INTERFACES / name / "bridge").exists():
                continue
            request = struct.pack("256s", name.encode()[:15])
            try:
                response = fcntl.ioctl(probe.fileno(), SIOCGIFADDR, request)
            except OSError:  # The interface has no IPv4 address.
                continue
            address = socket.inet_ntoa(response[20:24])
            if not address.startswith("127."):
                return address
    return _global_ipv6_address() or LOOPBACK


def any_address(local_address: str) -> str:
    """Return the wildcard address to listen on, in the same family as `local_address`.

    The IPv6 wildcard is used only if necessary, because a firewall may have rules only for IPv4.
    """
    return "[::]" if ":" in local_address else "0.0.0.0"


def _global_ipv6_address() -> str | None:
    with suppress(OSError):
        for line in IPV6_ADDRESSES.read_text().splitlines():
            digits, _index, _prefix, scope, _flags, name = line.split()
            if int(scope, 16) == 0 and not (INTERFACES / name / "bridge").exists():
                return str(IPv6Address(int(digits, 16)))
    return None
