"""The directories, ports and configuration files of a local cluster.

    DIRECTORY/cluster.json      Process ids and addresses (see `state`).
    DIRECTORY/namesrv.toml      The name server's configuration file.
    DIRECTORY/namesrv/          The name server's configuration entries.
    DIRECTORY/n0.toml           A broker's configuration file.
    DIRECTORY/n0/               The broker's data (in per-group subdirectories if needed).
    DIRECTORY/logs/n0.log       The broker's log output.

The configuration files are rewritten at every startup. They are ordinary configuration files, so
you can start a member manually with `dledger broker --config n0.toml`.
"""

import json
import socket
from collections.abc import Callable, Mapping
from pathlib import Path

from attrs import evolve, field, frozen

from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.ports import VIP_PORT_OFFSET, PortReservations
from dledger_py.cluster.state import MAIN, WEST, PreviousPorts
from dledger_py.runtime.group_layout import GROUP_STEP, group_address, numbered_groups

NAMESRV_PORT = 9876
BROKER_BASE_PORT = 10911
GRPC_BASE_PORT = 8081
METRICS_BASE_PORT = 5557
NAMESRV_METRICS_PORT = 5558
PORT_STEP = 10
"""The port offset between consecutive members.

Each member also needs a VIP channel port below its client port and a peer port above it. The first
member uses ports 10909, 10911 and 10912, and the second uses 10919, 10921 and 10922.
"""

NODES_MAX = 9
"""The maximum number of nodes. Raft groups are small, and nine members tolerate four failures."""

GROUPS_MAX = 9
"""The maximum number of broker groups. With more groups than `NODES_MAX`, a node would always have
to lead several of them.
"""

NAMESRV = "namesrv"
NAMESRV_OF_SITE = {MAIN: NAMESRV, WEST: f"{NAMESRV}-{WEST}"}

STABLE_PORT_DISTANCE = {MAIN: PORT_STEP, WEST: 6}
"""How far each site's stable port is below the first member's port, leaving room for VIP ports."""


@frozen(kw_only=True)
class MemberPorts:
    """The name and the ports of one broker process."""

    node: str
    """The broker's member name, which is the same in all broker groups."""
    host: str
    """The host on which the broker listens."""
    ports: tuple[int, ...]
    """The client ports, one per broker group."""
    peer_port: int
    """The port for connections from other members (see `Layout.peer_address`)."""
    grpc_port: int = 0
    """The gRPC port. If it is 0, the kernel chooses a port at every startup."""

    @property
    def port(self) -> int:
        """The client port in the first broker group."""
        return self.ports[0]

    @property
    def address(self) -> str:
        """The client address in the first broker group."""
        return self.addresses[0]

    @property
    def addresses(self) -> tuple[str, ...]:
        """The client addresses, one per broker group."""
        return tuple(f"{self.host}:{port}" for port in self.ports)

    @property
    def peer_address(self) -> str:
        r"""The address for connections from other members."""
        return f"{self.host}:{self.peer_port}"

    @property
    def grpc_address(self) -> str:
        r"""The address for gRPC clients."""
        return f"{self.host}:{self.grpc_port}"


AddressMapper = Callable[[str, str, str], str]
"""A function that returns the address at which one member reaches another.

Its arguments are the source node, the target node and the target's listening address.
"""


def direct_address(source_node: str, target_node: str, address: str) -> str:
    """Return *address* unchanged, so that members connect to each other directly."""
    return address


@frozen(kw_only=True)
class Layout:
    """The names, ports and files of one cluster."""

    directory: Path
    host: str
    namesrv_port: int
    members: tuple[MemberPorts, ...]
    cluster_name: str
    broker_names: tuple[str, ...]
    """The names of the broker groups. Each node runs one member of every group."""
    flush: str
    dialled: AddressMapper = direct_address
    group_processes: bool = False
    """Whether each member has its own process, whose ports are derived from the first group's."""
    joined: tuple[str, ...] = ()
    """The members that were added after the broker groups were created."""
    metrics: Mapping[str, str] = field(factory=dict)
    """The metrics addresses, keyed by server name."""
    stable_addresses: Mapping[str, str] = field(factory=dict)
    """The stable addresses, keyed by broker group. This is empty if the cluster has none."""
    west_nodes: tuple[str, ...] = ()
    """The members at the second site, if there is one."""
    west_namesrv_port: int = 0
    west_stable_addresses: Mapping[str, str] = field(factory=dict)

    @property
    def sites(self) -> tuple[str, ...]:
        return (MAIN, WEST) if self.west_nodes else (MAIN,)

    @property
    def namesrv_address(self) -> str:
        """The addresses of all sites' name servers, separated by semicolons."""
        return ";".join(map(self.namesrv_at, self.sites))

    def namesrv_at(self, site: str) -> str:
        return f"{self.host}:{self.namesrv_port if site == MAIN else self.west_namesrv_port}"

    def stable_addresses_at(self, site: str) -> Mapping[str, str]:
        return self.stable_addresses if site == MAIN else self.west_stable_addresses

    def site_of(self, name: str) -> str:
        """Return the site of a broker or a name server."""
        return WEST if name in (*self.west_nodes, NAMESRV_OF_SITE[WEST]) else MAIN

    def members_at(self, site: str) -> tuple[MemberPorts, ...]:
        return tuple(member for member in self.members if self.site_of(member.node) == site)

    def member(self, node: str) -> MemberPorts:
        for member in self.members:
            if member.node == node:
                return member
        node_list = ", ".join(member.node for member in self.members)
        raise ClusterError(f"the cluster has no member {node!r} (members: {node_list})")

    def config_path(self, name: str) -> Path:
        return self.directory / f"{name}.toml"

    def data_path(self, name: str) -> Path:
        return self.directory / name

    def log_path(self, name: str) -> Path:
        return self.directory / "logs" / f"{name}.log"

    def write_files(self) -> None:
        """Create the directories and write every configuration file."""
        (self.directory / "logs").mkdir(parents=True, exist_ok=True)
        for site in self.sites:
            self.config_path(NAMESRV_OF_SITE[site]).write_text(self.namesrv_toml(site))
        for member in self.members:
            self.config_path(member.node).write_text(self.broker_toml(member))

    def namesrv_toml(self, site: str = MAIN) -> str:
        return _toml(
            {
                "listen": self.namesrv_at(site),
                "data_dir": str(self.data_path(NAMESRV_OF_SITE[site])),
                "metrics": self._metrics_of(NAMESRV_OF_SITE[site]),
            },
        )

    def _metrics_of(self, name: str) -> dict[str, object]:
        return {"listen": self.metrics[name]} if name in self.metrics else {"enabled": False}

    def preferred(self, broker_name: str, site: str = MAIN) -> str | None:
        """Return the node that should lead a broker group, or None if there is only one group.

        Groups are assigned to each site's nodes round-robin, so that leadership is spread evenly.
        """
        if len(self.broker_names) == 1:
            return None
        members = self.members_at(site)
        return members[self.broker_names.index(broker_name) % len(members)].node

    def group_addresses(self, broker_name: str) -> dict[str, str]:
        """Return the client addresses of a broker group's members, keyed by node."""
        number = self.broker_names.index(broker_name)
        return {member.node: member.addresses[number] for member in self.members}

    def peer_address(self, node: str, broker_name: str) -> str:
        """Return the address at which a node listens for the other members of a broker group."""
        number = self.broker_names.index(broker_name) if self.group_processes else 0
        return group_address(self.member(node).peer_address, number)

    def with_joined(self, member: MemberPorts) -> Layout:
        """Return a copy of the layout with a new member, which has not yet joined its groups."""
        return evolve(self, members=(*self.members, member), joined=(*self.joined, member.node))

    def broker_toml(self, member: MemberPorts) -> str:
        ledger: dict[str, object] = {
            "peers": self._addresses_seen_by(member, lambda peer: peer.peer_address)
        }
        if member.node in (*self.joined, *self.west_nodes):
            ledger["join"] = True
        common_settings = {
            "cluster_name": self.cluster_name,
            "node": member.node,
            "data_dir": str(self.data_path(member.node)),
            "namesrv": [self.namesrv_at(site) for site in self.sites],
            "flush": self.flush,
            **({"drain_ms": 0} if self.stable_addresses else {}),  # There is no load balancer.
            "ledger": ledger,
            "grpc": {"listen": member.grpc_address},
            "metrics": self._metrics_of(member.node),
        }
        groups = [self._group_of(member, number) for number in range(len(self.broker_names))]
        if self.group_processes:
            del groups[0]["preferred_leader"]
            groups = [groups[0] | {"group_count": len(groups)}]
        if len(groups) == 1:
            cluster_id = f"{self.cluster_name}/{self.broker_names[0]}"
            return _toml({**common_settings, "cluster_id": cluster_id, **groups[0]})
        return _toml({**common_settings, "cluster_id": self.cluster_name, "groups": groups})

    def _group_of(self, member: MemberPorts, number: int) -> dict[str, object]:
        broker_name, site = self.broker_names[number], self.site_of(member.node)
        group: dict[str, object] = {
            "broker_name": broker_name,
            "listen": member.addresses[number],
            "members": self._addresses_seen_by(member, lambda peer: peer.addresses[number]),
        }
        if (preferred_node := self.preferred(broker_name, site)) is not None:
            group["preferred_leader"] = preferred_node
        if broker_name in self.stable_addresses:
            group["stable_address"] = self.stable_addresses_at(site)[broker_name]
        return group

    def _addresses_seen_by(
        self, member: MemberPorts, address_of: Callable[[MemberPorts], str]
    ) -> dict[str, str]:
        """Return the addresses for one member's configuration.

        The result contains the member's own listening address, and the addresses at which it
        reaches the other members. The initial members find the second site in the log, because
        listing its members would make them initial voters.
        """
        peers = self.members if member.node in self.west_nodes else self.members_at(MAIN)
        return {
            peer.node: address_of(peer)
            if peer is member
            else self.dialled(member.node, peer.node, address_of(peer))
            for peer in peers
        }


def node_names(count: int, standby: int = 0) -> tuple[str, ...]:
    if not 1 <= count <= NODES_MAX:
        raise ClusterError(
            f"the number of nodes must be between 1 and {NODES_MAX}, got {count}; 3 is typical"
        )
    if not 0 <= standby <= NODES_MAX - count:
        raise ClusterError(
            f"the number of standby nodes must be between 0 and {NODES_MAX - count}, got "
            f"{standby}; both sites together have at most {NODES_MAX} nodes"
        )
    return tuple(f"n{number}" for number in range(count + standby))


def group_names(first_name: str, count: int) -> tuple[str, ...]:
    """Return the names broker-a, broker-b and so on. A single group is named *first_name*."""
    if not 1 <= count <= GROUPS_MAX:
        raise ClusterError(f"the number of groups must be between 1 and {GROUPS_MAX}, got {count}")
    if count == 1:
        return (first_name,)
    return numbered_groups(f"{first_name.removesuffix('-a')}-a", count)


def reserve_fixed(
    reservations: PortReservations,
    nodes: tuple[str, ...],
    *,
    groups: int = 1,
    namesrv_port: int,
    base_port: int,
    derived: bool = False,
) -> tuple[MemberPorts, ...]:
    """Reserve fixed ports for all servers. **Raises** PortTaken if a port is not available.

    Here and below, *derived* means that each broker group has its own process and ports.
    """
    reservations.reserve(namesrv_port, purpose="the name server")
    members = []
    for number, node in enumerate(nodes):
        first_port = base_port + number * PORT_STEP
        ports = tuple(first_port + group * GROUP_STEP for group in range(groups))
        for port in ports:
            reservations.reserve(port, purpose=f"broker {node}")
            reservations.reserve(
                port - VIP_PORT_OFFSET, purpose=f"the VIP channel of broker {node}"
            )
        for port in ports if derived else ports[:1]:
            reservations.reserve(port + 1, purpose=f"peer connections to broker {node}")
        peer_port = first_port + 1
        members.append(
            MemberPorts(node=node, host=reservations.host, ports=ports, peer_port=peer_port)
        )
    return tuple(members)


def reserve_free_namesrv(reservations: PortReservations, previous: PreviousPorts | None) -> int:
    """Reserve a name server's port, reusing its previous port if that is free."""
    return reservations.reserve_preferred_or_any(previous.ports[0] if previous else 0)


def reserve_free_member(
    reservations: PortReservations,
    node: str,
    previous: PreviousPorts | None,
    *,
    groups: int = 1,
    derived: bool = False,
) -> MemberPorts:
    """Reserve the ports of one member, reusing its previous ports if they are free.

    Message ids contain addresses, so reusing the ports keeps old ids valid.
    """
    if derived:
        ports = reservations.reserve_series(previous.ports[0] if previous else 0, groups, vip=True)
        peer_port = reservations.reserve_series(previous.peer_port if previous else 0, groups)[0]
    elif previous is not None and reservations.reserve_if_free(
        [
            *previous.ports,
            *(port - VIP_PORT_OFFSET for port in previous.ports),
            previous.peer_port,
        ]
    ):
        added = (reservations.reserve_any_with_vip() for _ in range(len(previous.ports), groups))
        ports, peer_port = (*previous.ports, *added)[:groups], previous.peer_port
    else:
        ports = tuple(reservations.reserve_any_with_vip() for _ in range(groups))
        peer_port = reservations.reserve_any()
    return MemberPorts(node=node, host=reservations.host, ports=ports, peer_port=peer_port)


def fixed_grpc_ports(members: tuple[MemberPorts, ...]) -> dict[str, int]:
    """Return the preferred gRPC port of each node.

    With the default broker ports, these are 8081, 8082 and so on. Otherwise, each node uses its
    peer port plus 1.
    """
    if members[0].port == BROKER_BASE_PORT:
        return {member.node: GRPC_BASE_PORT + number for number, member in enumerate(members)}
    return {member.node: member.peer_port + 1 for member in members}


def reserve_grpc(
    reservations: PortReservations, member: MemberPorts, preferred_port: int = 0
) -> MemberPorts:
    """Reserve a gRPC port, using *preferred_port* if it is free, and return the updated member.

    Many programs use port 8081, so this function falls back to any free port.
    """
    return evolve(member, grpc_port=reservations.reserve_preferred_or_any(preferred_port))


def reserve_metrics(
    reservations: PortReservations,
    members: tuple[MemberPorts, ...],
    sites: tuple[str, ...],
    *,
    derived: bool = False,
) -> dict[str, str]:
    """Reserve the metrics addresses, and return them keyed by server name.

    With the default broker ports, the preferred ports are 5558 and 5559 for the name servers, and
    5557, 5567 and so on for the brokers.
    """
    preferred_ports = {
        NAMESRV_OF_SITE[site]: NAMESRV_METRICS_PORT + n for n, site in enumerate(sites)
    }
    preferred_ports |= {
        member.node: METRICS_BASE_PORT + n * PORT_STEP for n, member in enumerate(members)
    }
    uses_defaults = members[0].port == BROKER_BASE_PORT
    counts = {member.node: len(member.ports) for member in members if derived}
    ports = {
        name: reservations.reserve_series(port if uses_defaults else 0, counts.get(name, 1))[0]
        for name, port in preferred_ports.items()
    }
    return {name: f"{reservations.host}:{port}" for name, port in ports.items()}


def listen_at_stable_addresses(
    reservations: PortReservations,
    broker_names: tuple[str, ...],
    preferred_ports: Mapping[str, int],
    *,
    derived: bool = False,
) -> dict[str, str]:
    """Listen on a stable address for each broker group, using the preferred port if it is free."""
    preferred = [preferred_ports.get(name, 0) for name in broker_names]
    if derived and preferred:
        ports = reservations.listen_at_series(preferred[0], len(preferred))
    else:
        ports = tuple(reservations.listen_at_series(port, 1)[0] for port in preferred)
    return {
        name: f"{reservations.host}:{port}" for name, port in zip(broker_names, ports, strict=True)
    }


def fixed_stable_ports(
    broker_names: tuple[str, ...], first: MemberPorts, site: str
) -> dict[str, int]:
    """Return the port of each group's stable address at a site, such as 10901 and 11001."""
    distance = STABLE_PORT_DISTANCE[site]
    return {name: port - distance for name, port in zip(broker_names, first.ports, strict=True)}


def reachable_host(host: str) -> str:
    """Resolve a host name to the IPv4 address that clients will connect to."""
    try:
        return str(socket.getaddrinfo(host, None, socket.AF_INET)[0][4][0])
    except OSError as error:
        raise ClusterError(f"host {host!r} has no IPv4 address: {error.strerror}") from error


def _toml(document: Mapping[str, object]) -> str:
    """Serialise strings, lists of strings, tables and lists of tables as TOML.

    Values are encoded as JSON, which is valid TOML for these types.
    """
    lines: list[str] = []
    tables: list[str] = []
    for key, value in document.items():
        if isinstance(value, Mapping):
            tables += ["", f"[{key}]"]
            tables += [f"{name} = {_toml_value(item)}" for name, item in value.items()]
        elif isinstance(value, list) and isinstance(value[0], Mapping):
            for table in value:
                tables += ["", f"[[{key}]]"]
                tables += [f"{name} = {_toml_value(item)}" for name, item in table.items()]
        else:
            lines.append(f"{key} = {_toml_value(value)}")
    return "\n".join([*lines, *tables, ""])


def _toml_value(value: object) -> str:
    if isinstance(value, Mapping):
        entries = ", ".join(f"{key} = {_toml_value(item)}" for key, item in value.items())
        return f"{{ {entries} }}"
    return json.dumps(value, ensure_ascii=False)
