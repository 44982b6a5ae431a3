"""Validates the `stable_address` setting. This module does no I/O."""

from collections.abc import Iterable, Mapping

from dledger_py.broker.settings.membership import ANY_ADDRESS, normalise_address, parse_address


def check_stable_address(address: str, member_addresses: Iterable[str]) -> None:
    """Check the stable address of one broker group. An empty address is valid.

    **Raises** ValueError if clients cannot connect to the address, or if it belongs to a member.
    """
    if not address:
        return
    host, port = parse_address(address, owner="stable_address")
    if host in ANY_ADDRESS or not port:
        raise ValueError(
            f"stable_address = {address!r}: clients cannot connect to that address; use the host"
            " and port of the load balancer, such as 10.0.0.100:10901"
        )
    members = [normalise_address(member) for member in member_addresses]
    if len(members) > 1 and normalise_address(address) in members:
        raise ValueError(
            f"stable_address = {address!r} is the address of a member and would be unavailable "
            "if that member failed; use the address of a load balancer in front of all members"
        )


def check_distinct(addresses_by_group: Mapping[str, str]) -> None:
    """Raise ValueError if two broker groups have the same stable address."""
    owners: dict[tuple[str, int], str] = {}
    for group, address in addresses_by_group.items():
        if not address:
            continue
        parse_address(address, owner=f"stable_address of {group}")
        if (owner := owners.setdefault(normalise_address(address), group)) != group:
            raise ValueError(
                f"groups {owner!r} and {group!r} both have the stable_address {address!r}; clients"
                " tell groups apart by their addresses, so give each group its own port"
            )
