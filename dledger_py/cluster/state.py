"""The state file, which lets another process inspect a cluster or stop its servers.

The process that runs the cluster replaces the entire file after every change. Readers trust a
process id only if the process's start time matches the recorded one (see `processes`).

If a cluster's directory is copied, the copied state file still describes the processes and ports of
the original cluster.
"""

import fcntl
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from attrs import Factory, asdict, evolve, frozen

from dledger_py.cluster.errors import ClusterError, NotRunning
from dledger_py.cluster.processes import ProcessId
from dledger_py.cluster.security import SecurityFiles
from dledger_py.readers.json_text import parse_json
from dledger_py.readers.text_files import read_text

STATE_FILE = "cluster.json"
LOCK_FILE = "cluster.lock"
_VERSION = 1

MAIN = "main"
WEST = "west"
"""The optional second site, which is the standby at first."""


@frozen(kw_only=True)
class ServerState:
    """The state of one server when the file was written."""

    name: str
    address: str
    """The client address. For a broker, this is its address in the first broker group."""
    peer_address: str | None
    log_path: str
    process: ProcessId | None
    """The server's process, or None if it was not running."""
    groups: Mapping[str, str] = Factory(dict)
    """A broker's client address in each broker group."""
    grpc_address: str | None = None
    site: str = MAIN

    @property
    def state(self) -> Literal["running", "paused", "down"]:
        """The current state of the process."""
        if self.process is None or not self.process.alive:
            return "down"
        return "paused" if self.process.paused else "running"

    @property
    def pid(self) -> int | None:
        """The process id, or None if the server is currently down."""
        return self.process.pid if self.process is not None and self.process.alive else None


@frozen(kw_only=True)
class ClusterState:
    """The state of the entire cluster. `keeper` is the cluster's parent process."""

    keeper: ProcessId
    cluster_name: str
    broker_name: str
    """The name of the first broker group."""
    servers: tuple[ServerState, ...]
    security: SecurityFiles = Factory(SecurityFiles)
    stable_addresses: Mapping[str, str] = Factory(dict)
    """The stable addresses, keyed by broker group. This is empty if the cluster has none."""
    west_stable_addresses: Mapping[str, str] = Factory(dict)

    @property
    def broker_names(self) -> tuple[str, ...]:
        """The names of the broker groups. Each broker process runs one member of every group."""
        return tuple(self.brokers[0].groups) if self.brokers else ()

    @property
    def namesrv(self) -> ServerState:
        return self.servers[0]

    @property
    def brokers(self) -> tuple[ServerState, ...]:
        return tuple(server for server in self.servers if server.groups)

    @property
    def name_servers(self) -> str:
        """The addresses of all sites' name servers, separated by semicolons."""
        return ";".join(server.address for server in self.servers if not server.groups)

    @property
    def sites(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(server.site for server in self.servers))

    def stable_addresses_at(self, site: str) -> Mapping[str, str]:
        return self.stable_addresses if site == MAIN else self.west_stable_addresses

    def named(self, name: str) -> tuple[ServerState, ...]:
        """Return the server with this name, or the servers of the site with this name."""
        servers = tuple(server for server in self.servers if name in (server.name, server.site))
        return servers or (self.broker(name),)  # This raises an error that lists the members.

    def broker(self, node: str) -> ServerState:
        for server in self.brokers:
            if server.name == node:
                return server
        node_list = ", ".join(server.name for server in self.brokers)
        raise ClusterError(f"the cluster has no member {node!r} (members: {node_list})")


def write_state(directory: Path, state: ClusterState) -> None:
    """Replace the state file atomically.

    The file is not fsynced, because the processes that it lists would not survive a power failure.
    """
    document = {"version": _VERSION, **asdict(state)}
    temporary_file = directory / f"{STATE_FILE}.new"
    temporary_file.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    os.replace(temporary_file, directory / STATE_FILE)


def read_state(directory: Path) -> ClusterState:
    """Read the state file.

    **Raises** NotRunning if the file does not exist, or ClusterError if it is invalid.
    """
    path = directory / STATE_FILE
    try:
        document = parse_json(read_text(path))
        if not isinstance(document, dict):
            raise ValueError("the file does not contain a JSON object")
        if document.get("version") != _VERSION:
            raise ValueError(
                f"unsupported version {document.get('version')!r} (expected {_VERSION})"
            )
        return ClusterState(
            keeper=_process(document["keeper"]),
            cluster_name=document["cluster_name"],
            broker_name=document["broker_name"],
            security=SecurityFiles(**document.get("security", {})),
            stable_addresses=dict(document.get("stable_addresses", {})),
            west_stable_addresses=dict(document.get("west_stable_addresses", {})),
            servers=tuple(
                _server(server, None if number == 0 else document["broker_name"])
                for number, server in enumerate(document["servers"])
            ),
        )
    except FileNotFoundError as error:
        raise NotRunning(
            f"no cluster was started in {directory}",
            hint=f"to start one, run: dledger cluster up --data {directory}",
        ) from error
    except KeyError as error:
        raise ClusterError(f"cannot read {path}: the key {error} is missing") from error
    except (OSError, ValueError, TypeError, AttributeError, OverflowError) as error:
        raise ClusterError(f"cannot read {path}: {error}") from error


def running_state(directory: Path) -> ClusterState:
    """Read the state like `read_state`, keeping only the processes that use this directory.

    If the directory was copied from a running cluster, the result lists no running processes.
    """
    state = read_state(directory)
    if not state.keeper.alive or _is_locked(directory):
        return state
    stopped_servers = tuple(evolve(server, process=None) for server in state.servers)
    return evolve(state, keeper=evolve(state.keeper, start_ticks=-1), servers=stopped_servers)


def _is_locked(directory: Path) -> bool:
    """Check whether the directory is locked, which means that a cluster is running in it."""
    try:
        fd = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def _is_copy(directory: Path, state: ClusterState) -> bool:
    """Check whether the state file was written for another directory that still exists."""
    original_directory = Path(state.namesrv.log_path).parent.parent
    return (original_directory / STATE_FILE).exists() and not original_directory.samefile(directory)


@frozen(kw_only=True)
class PreviousPorts:
    """The ports on which a server listened in an earlier run."""

    ports: tuple[int, ...]
    """The client ports. A broker has one per broker group."""
    peer_port: int
    """The peer port, or 0 if the server has none."""
    grpc_port: int = 0


def known_ports(directory: Path) -> dict[str, PreviousPorts]:
    """Return the ports from the previous run, keyed by server name."""
    state = _earlier_state(directory)
    return {
        server.name: PreviousPorts(
            ports=tuple(map(_port, server.groups.values())) or (_port(server.address),),
            peer_port=_port(server.peer_address),
            grpc_port=_port(server.grpc_address),
        )
        for server in (state.servers if state else ())
    }


def known_stable_ports(directory: Path, site: str = MAIN) -> dict[str, int]:
    """Return the ports of the previous run's stable addresses, keyed by broker group."""
    state = _earlier_state(directory)
    addresses = state.stable_addresses_at(site) if state else {}
    return {group: _port(address) for group, address in addresses.items()}


def _earlier_state(directory: Path) -> ClusterState | None:
    """Return the state of the previous run, or None if there was none.

    Also return None if the directory is a copy, because the ports belong to the original cluster.
    """
    try:
        state = read_state(directory)
        return None if _is_copy(directory, state) else state
    except ClusterError, OSError:
        return None


def _server(document: Mapping[str, Any], only_group: str | None) -> ServerState:
    """Parse one server's state. If the file lists no groups, `only_group` is the sole group."""
    groups = {} if only_group is None else {only_group: document["address"]}
    process = document["process"]
    return ServerState(
        name=document["name"],
        address=document["address"],
        peer_address=document["peer_address"],
        log_path=document["log_path"],
        process=None if process is None else _process(process),
        groups=document.get("groups", groups),
        grpc_address=document.get("grpc_address"),
        site=document.get("site", MAIN),
    )


def _process(document: Mapping[str, Any]) -> ProcessId:
    return ProcessId(
        pid=int(document["pid"]),
        start_ticks=int(document["start_ticks"]),
        boot=str(document["boot"]),
    )


def _port(address: str | None) -> int:
    return 0 if address is None else int(address.rpartition(":")[2])
