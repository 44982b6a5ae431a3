"""Rewrites the loopback addresses of local brokers for clients on other machines.

A local broker may listen on all interfaces and register as 127.0.0.1. No single address would work
for all clients, because a container, another machine and a local program each reach this machine at
a different address. This module does no I/O.
"""

import re
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final

from attrs import evolve

from dledger_py.remoting.commands.routes import BrokerData

AUTO: Final = "auto"
LOOPBACK_PREFIX: Final = "127.0.0.1:"


def check_advertised_host(advertised_host: str) -> None:
    """Raise ValueError unless `advertised_host` is empty, `AUTO` or a valid host."""
    try:
        valid = not ip_address(advertised_host).is_unspecified
    except ValueError:
        valid = re.fullmatch(r"[\w.-]{0,253}", advertised_host, re.ASCII) is not None
    if not valid:
        raise ValueError(
            f"loopback_brokers_as = {advertised_host!r}: expected a host that clients can "
            "connect to, without a port"
        )


def for_client(group: BrokerData, advertised_host: str, local_ip: str) -> BrokerData:
    """Return the broker group as seen by a client that connected to the IP address `local_ip`."""
    if not advertised_host or local_ip in ("127.0.0.1", "::1"):
        return group
    host = local_ip if advertised_host == AUTO else advertised_host
    prefix = f"[{host}]:" if ":" in host else f"{host}:"
    return evolve(
        group,
        broker_addrs=_with_prefix(group.broker_addrs, prefix),
        member_addrs=group.member_addrs and _with_prefix(group.member_addrs, prefix),
    )


def _with_prefix(addresses: Mapping[int, str], prefix: str) -> dict[int, str]:
    return {
        broker_id: address.replace(LOOPBACK_PREFIX, prefix, 1)
        if address.startswith(LOOPBACK_PREFIX)
        else address
        for broker_id, address in addresses.items()
    }
