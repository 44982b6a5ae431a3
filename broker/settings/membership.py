"""Derives the addresses of a process and its peers from `members`, and detects conflicts.

The only required setting is `members`, which lists each member's client address. For a node whose
entry is `10.0.0.1:10911`, the other addresses are derived as follows:

- `listen` is this node's entry in `members`: `10.0.0.1:10911`.
- `ledger.peers` contains each address in `members` with its port increased by 1: `10.0.0.1:10912`.
- `ledger.listen` is this node's entry in `ledger.peers`. If `listen` is configured, `ledger.listen`
  is that address with its port increased by 1.

Several broker groups in one process share a peer listener, whose port is the node's lowest client
port plus 1. Explicit settings override derived ones and must be consistent with each other. This
module does no I/O: hosts are compared as strings and never resolved.

See also: `start_checks` has the checks that depend on the machine, such as whether a port is free.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv6Address, ip_address
from typing import Final

from attrs import frozen

from dledger_py.ledger.config import split_address
from dledger_py.runtime.addresses import is_ip

LISTEN: Final = "127.0.0.1:10911"  # The default for a single member.
VIP_PORT_DISTANCE: Final = 2
"""The VIP port, which old clients and dashboards use, is the client port minus this value."""
PEER_PORT_DISTANCE: Final = 1  # RocketMQ also replicates on 10912 when it serves clients on 10911.
PORT_MAX: Final = 65535
ANY_ADDRESS: Final = frozenset({"", "0.0.0.0", "::", "*"})
LOOPBACK: Final = "127.0.0.1"
LOOPBACK_NAMES: Final = frozenset({"localhost", "localhost.localdomain", "ip6-localhost", "::1"})
EXAMPLE: Final = 'members = { n0 = "10.0.0.1:10911", n1 = "10.0.0.2:10911", n2 = "10.0.0.3:10911" }'

_NODE: Final = re.compile(r"[^\W\d_]\d+")
_HOST: Final = re.compile(r"[\w.-]+")
_NUMBERS: Final = re.compile(r"[\d.]+")


@frozen(kw_only=True)
class GroupAddresses:
    """The configured addresses of one broker group."""

    name: str = ""
    """The name of the group, or an empty string if the configuration has no `groups`."""
    members: Mapping[str, str]
    listen: str = ""
    """The configured listen address, or an empty string if there is none."""

    @property
    def error_prefix(self) -> str:
        """The prefix for error messages about this group's settings."""
        return f"group {self.name!r}: " if self.name else ""


@frozen(kw_only=True)
class Addresses:
    """All addresses of a process, whether configured or derived."""

    listen: Mapping[str, str]
    """The listen address for each broker group that this node belongs to, by group name."""
    peers: Mapping[str, str]
    """The replication address of each node. It is empty if this node has no peers."""
    peer_listen: str
    """The address of the peer listener, or an empty string to use this node's entry in `peers`."""


@frozen(kw_only=True)
class _AddressUse:
    """An address, together with the setting that it comes from."""

    setting: str
    address: str


def resolve(
    node: str,
    groups: Sequence[GroupAddresses],
    *,
    peers: Mapping[str, str],
    peer_listen: str = "",
    join: bool = False,
    learn_members: bool = False,
    vip: bool = True,
) -> Addresses:
    """Derive the addresses that were not configured.

    **Raises** ValueError if settings conflict. The message gives their names and values, and a
    valid example.
    """
    for group in groups:
        _check_members(node, group)
    own_groups = [group for group in groups if node in group.members or not group.name]
    if not own_groups:
        raise ValueError(f"groups: this node ({node!r}) is not a member of any group")
    listen = {group.name: _client_listen_address(node, group) for group in own_groups}
    if learn_members and node not in peers:
        raise ValueError(f"learn_members: ledger.peers must list every node, including {node!r}")
    _check_peers(node, groups, peers, allow_missing=join or learn_members)
    default_peers = _derived_peers(groups, join=join) if not peers else {}
    if join and not (peers or default_peers):
        raise ValueError(
            "ledger.join: members must have this node's address, for example "
            f"{_toml_table({node: '10.0.0.4:10911'})}"
        )
    if default_peers and not peer_listen:
        peer_listen = _peer_listen(node, own_groups, listen)
    addresses = Addresses(listen=listen, peers=peers or default_peers, peer_listen=peer_listen)
    if peer_listen:
        parse_address(peer_listen, owner="ledger.listen")
    _check_own_ports(node, addresses, vip=vip)
    _check_distinct(_address_uses(node, groups, addresses, derived=bool(default_peers), vip=vip))
    return addresses


def is_node_name(name: str) -> bool:
    """Check whether `name` is a valid node name: a letter followed by a number."""
    return _NODE.fullmatch(name) is not None


def vip_port(port: int) -> int | None:
    """Return the port that old clients and dashboards connect to, or None if `port` is too low."""
    return port - VIP_PORT_DISTANCE if port > VIP_PORT_DISTANCE else None


def parse_address(address: str, *, owner: str) -> tuple[str, int]:
    """Split `host:port`. **Raises** ValueError if the host or the port is invalid."""
    host, port = split_address(address, owner=owner)
    if host in ANY_ADDRESS or is_ip(host):
        return host, port
    if not _HOST.fullmatch(host) or _NUMBERS.fullmatch(host):
        raise ValueError(
            f"invalid address {address!r} for {owner!r}: {host!r} is neither a host name nor an IP "
            "address; expected host:port, such as 10.0.0.1:10911"
        )
    return host, port


def normalise_address(address: str) -> tuple[str, int]:
    """Normalise an address so that different spellings compare equal, without resolving names."""
    host, port = split_address(address, owner=address)
    return normalise_host(host), port


def normalise_host(host: str) -> str:
    """Normalise a host so that different spellings compare equal, without resolving names."""
    host = host.lower().removesuffix(".")
    if is_ip(host):
        ip = ip_address(host)
        ipv4_address = ip.ipv4_mapped if isinstance(ip, IPv6Address) else None
        host = (ipv4_address or ip).compressed
    return LOOPBACK if host in LOOPBACK_NAMES else host


# --- derived addresses ---------------------------------------------------------------------------


def _client_listen_address(node: str, group: GroupAddresses) -> str:
    listen = group.listen or group.members.get(node) or LISTEN
    host, _ = parse_address(listen, owner="listen")
    if node not in group.members and host in ANY_ADDRESS:
        raise ValueError(
            f"listen = {listen!r} is not an address that clients can connect to; add one for "
            f"{node!r} to members, for example {_toml_table({node: '10.0.0.1:10911'})}"
        )
    return listen


def _derived_peers(groups: Sequence[GroupAddresses], *, join: bool = False) -> dict[str, str]:
    lowest_addresses: dict[str, str] = {}
    for group in groups:
        for node, address in group.members.items():
            if node not in lowest_addresses or _port(address) < _port(lowest_addresses[node]):
                lowest_addresses[node] = address
    if len(lowest_addresses) < 2 and not join:  # A single member does not open a peer port.
        return {}
    return {node: _port_after(address) for node, address in lowest_addresses.items()}


def _peer_listen(node: str, own_groups: Sequence[GroupAddresses], listen: Mapping[str, str]) -> str:
    """Return the peer listener's address if `listen` differs from the entry in `members`."""
    first = min(own_groups, key=lambda group: _port(group.members[node]))
    address = listen[first.name]
    return (
        ""
        if normalise_address(address) == normalise_address(first.members[node])
        else _port_after(address)
    )


def _port_after(address: str) -> str:
    port = _port(address) + PEER_PORT_DISTANCE
    if port > PORT_MAX:
        raise ValueError(
            "members: the peer port is the client port + 1, which is out of range for "
            f"{address!r}; use a port below {PORT_MAX}, or set ledger.peers"
        )
    return f"{address.rpartition(':')[0]}:{port}"


# --- conflicts -----------------------------------------------------------------------------------


def _check_members(node: str, group: GroupAddresses) -> None:
    members = group.members
    if members and node not in members and not group.name:
        raise ValueError(
            f"members lists {', '.join(members)} but not this node, {node!r}; set node to one of "
            f"the listed names, or add {node!r} and its address to members on all nodes"
        )
    try:
        for name, address in members.items():
            host, port = _parse_entry("members", name, address)
            if not is_node_name(name):
                raise ValueError(
                    f"members lists {name!r}, but a node name must be a letter followed by a "
                    f"number, for example {EXAMPLE}"
                )
            if not port or host in ANY_ADDRESS:
                raise ValueError(
                    f"members.{name} = {address!r} is not an address that clients can connect "
                    f"to; give a specific host and port, for example {EXAMPLE}"
                )
    except ValueError as error:
        raise ValueError(f"{group.error_prefix}{error}") from error


def _check_peers(
    node: str, groups: Sequence[GroupAddresses], peers: Mapping[str, str], *, allow_missing: bool
) -> None:
    """Check `ledger.peers` against `members`.

    If `allow_missing` is true, `members` may omit peers whose addresses are learned or read from
    the log.
    """
    if not peers:
        return
    members = {name for group in groups for name in group.members}
    if len(peers) > 1 and not members:
        raise ValueError(
            "members is empty, but must list a client address for each peer "
            f"({', '.join(peers)}); example: {EXAMPLE}"
        )
    if node not in peers:
        raise ValueError(
            f"ledger.peers lists {', '.join(peers)} but not this node, {node!r}. "
            f"{_peers_advice(groups)}"
        )
    if members and members != set(peers) and not allow_missing:
        problems = [
            f"{setting} does not list {', '.join(map(repr, sorted(names)))}"
            for setting, names in (
                ("ledger.peers", members - set(peers)),
                ("members", set(peers) - members),
            )
            if names
        ]
        raise ValueError(
            f"members and ledger.peers must list the same nodes: {' and '.join(problems)}. "
            f"{_peers_advice(groups)}"
        )
    for name, address in peers.items():
        host, port = _parse_entry("ledger.peers", name, address)
        if len(peers) > 1 and (not port or (host in ANY_ADDRESS and name != node)):
            raise ValueError(
                f"ledger.peers.{name} = {address!r} is not an address that other members can "
                f"reach. {_peers_advice(groups)}"
            )


def _parse_entry(setting: str, name: str, address: str) -> tuple[str, int]:
    try:
        return parse_address(address, owner=name)
    except ValueError as error:
        raise ValueError(f"{error} in {setting}") from error


def _peers_advice(groups: Sequence[GroupAddresses]) -> str:
    """Return advice for an inconsistent `ledger.peers`, which can usually be omitted."""
    default_peers = _derived_peers(groups)
    if default_peers:
        return f"If you omit ledger.peers, it defaults to {_toml_table(default_peers)}"
    return f"List every node in members, for example {EXAMPLE}; ledger.peers is derived from it"


def _check_own_ports(node: str, addresses: Addresses, *, vip: bool) -> None:
    """Check that no two listeners of this process use the same port."""
    listeners: list[tuple[str, str, int]] = []
    for name, address in addresses.listen.items():
        host, port = parse_address(address, owner="listen")
        owner = f"group {name!r}" if name else "listen"
        vip_port_number = vip_port(port) if vip else None
        listeners.append((owner, host, port))
        if vip_port_number is not None:
            listeners.append((owner, host, vip_port_number))
    if addresses.peers:
        address = addresses.peer_listen or addresses.peers[node]
        listeners.append(("ledger.peers", *parse_address(address, owner="ledger.listen")))
    for number, (owner, host, port) in enumerate(listeners):
        for other, other_host, other_port in listeners[:number]:
            if port == other_port != 0 and _overlap(host, other_host):
                raise ValueError(
                    f"{other} and {owner} both use port {port} on {node!r}; each listener needs "
                    "its own port (with vip, a client listener also uses its port minus 2)"
                )


def _address_uses(
    node: str,
    groups: Sequence[GroupAddresses],
    addresses: Addresses,
    *,
    derived: bool,
    vip: bool,
) -> Iterator[_AddressUse]:
    for group in groups:
        for name, address in group.members.items():
            yield _AddressUse(setting=f"{group.error_prefix}members.{name}", address=address)
        own_address = group.members.get(node)
        vip_port_number = vip_port(_port(own_address)) if own_address is not None and vip else None
        # Behind a NAT, the VIP port of the advertised address is on another machine, so skip it.
        if (
            own_address is not None
            and vip_port_number
            and normalise_address(addresses.listen[group.name]) == normalise_address(own_address)
        ):
            yield _AddressUse(
                setting=f"{group.error_prefix}the vip port of members.{node} (port - 2)",
                address=f"{own_address.rpartition(':')[0]}:{vip_port_number}",
            )
    origin = " (derived from members as port + 1)" if derived else ""
    for name, address in addresses.peers.items():
        yield _AddressUse(setting=f"ledger.peers.{name}{origin}", address=address)


def _check_distinct(uses: Iterator[_AddressUse]) -> None:
    uses_by_endpoint: dict[tuple[str, int], _AddressUse] = {}
    for use in uses:
        endpoint = normalise_address(use.address)
        other = uses_by_endpoint.setdefault(endpoint, use)
        if other is not use and endpoint[1]:  # With port 0, the system chooses a free port.
            raise ValueError(
                f"{other.setting} = {other.address!r} and {use.setting} = {use.address!r} "
                f"are the same address; give each member its own, for example {EXAMPLE}. For "
                "members on one machine, choose ports that are ten apart"
            )


def _overlap(host: str, other: str) -> bool:
    return normalise_host(host) == normalise_host(other) or bool(ANY_ADDRESS & {host, other})


def _toml_table(addresses: Mapping[str, str]) -> str:
    """Format the addresses as a TOML inline table."""
    return "{ " + ", ".join(f'{name} = "{address}"' for name, address in addresses.items()) + " }"


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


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


def check_distinct_stable_addresses(addresses_by_group: Mapping[str, str]) -> None:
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
