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
REGISTERED: Final = "127.0.0.1:"


def check_shown_as(shown_as: str) -> None:
    """**Raises** ValueError unless `shown_as` is empty, `AUTO` or a valid host."""
    try:
        valid = not ip_address(shown_as).is_unspecified
    except ValueError:
        valid = re.fullmatch(r"[\w.-]{0,253}", shown_as, re.ASCII) is not None
    if not valid:
        raise ValueError(
            f"loopback_brokers_as = {shown_as!r}: expected a host that clients can connect to, "
            "without a port"
        )


def for_client(group: BrokerData, shown_as: str, reached: str) -> BrokerData:
    """Return the broker group as seen by a client that connected to the IP address `reached`."""
    reached = reached.removeprefix("::ffff:")
    if not shown_as or reached in ("127.0.0.1", "::1"):
        return group
    host = reached if shown_as == AUTO else shown_as
    prefix = f"[{host}]:" if ":" in host else f"{host}:"
    return evolve(
        group,
        broker_addrs=_with_prefix(group.broker_addrs, prefix),
        member_addrs=group.member_addrs and _with_prefix(group.member_addrs, prefix),
    )


def _with_prefix(addresses: Mapping[int, str], prefix: str) -> dict[int, str]:
    return {
        broker_id: address.replace(REGISTERED, prefix, 1)
        if address.startswith(REGISTERED)
        else address
        for broker_id, address in addresses.items()
    }
