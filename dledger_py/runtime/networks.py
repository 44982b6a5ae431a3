"""Parses the settings that list IP addresses and networks."""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

_IPV4_MAPPED: Final = IPv6Network("::ffff:0:0/96")


class Networks:
    """The IP addresses that one setting lists."""

    def __init__(self, entries: Sequence[str], *, setting: str) -> None:
        """Parse the entries of the setting.

        **Raises** ValueError if an entry is invalid. The message names the setting and the entry.
        """
        self._networks = tuple(_parse_network(entry, setting) for entry in entries)

    def __bool__(self) -> bool:
        return bool(self._networks)

    def __contains__(self, ip: str) -> bool:
        """Check whether the address is listed. IPv4 addresses must not be in IPv6-mapped form."""
        return any(ip_address(ip) in network for network in self._networks)


def _parse_network(entry: str, setting: str) -> IPv4Network | IPv6Network:
    try:
        network = ip_network(entry, strict=False)
    except ValueError:
        raise ValueError(
            f"{setting}: {entry!r} is not an IP address or a network, such as 10.0.0.7 or "
            "10.0.0.0/24; host names and ports are not allowed"
        ) from None
    address = entry.partition("/")[0]
    if isinstance(network, IPv6Network) and network.subnet_of(_IPV4_MAPPED):
        raise ValueError(f"{setting}: {entry!r} is IPv4-mapped; write it as IPv4")
    if int(ip_address(address)) != int(network.network_address):
        raise ValueError(
            f"{setting}: {entry!r} is ambiguous; write {address} for a single address, "
            f"or {network} for the whole network"
        )
    return network
