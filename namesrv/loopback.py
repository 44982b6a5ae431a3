"""Addresses of brokers on the name server's own machine, for clients from outside. Pure.

Such a broker listens at every address, and registers 127.0.0.1. No single address would suit all
clients: a container, another machine and a local program each reach this machine by another one.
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
    """**Raises** ValueError unless it is empty, `AUTO` or a host."""
    try:
        valid = not ip_address(shown_as).is_unspecified
    except ValueError:
        valid = re.fullmatch(r"[\w.-]{0,253}", shown_as, re.ASCII) is not None
    if not valid:
        raise ValueError(
            f"loopback_brokers_as = {shown_as!r}: a host that clients can connect to is expected,"
            " without a port"
        )


def for_client(group: BrokerData, shown_as: str, reached: str) -> BrokerData:
    """The group for a client whose connection arrived at the IP address `reached`."""
    reached = reached.removeprefix("::ffff:")
    if not shown_as or reached in ("127.0.0.1", "::1"):
        return group
    host = reached if shown_as == AUTO else shown_as
    shown = f"[{host}]:" if ":" in host else f"{host}:"
    return evolve(
        group,
        broker_addrs=_with_prefix(group.broker_addrs, shown),
        member_addrs=group.member_addrs and _with_prefix(group.member_addrs, shown),
    )


def _with_prefix(addresses: Mapping[int, str], shown: str) -> dict[int, str]:
    return {
        number: address.replace(REGISTERED, shown, 1) if address.startswith(REGISTERED) else address
        for number, address in addresses.items()
    }
