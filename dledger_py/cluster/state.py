"""The state file: what another process needs to look at a cluster, or to stop all or a part of it.

The process that runs the cluster writes the file, and replaces it as a whole at each change.
Readers do not trust a process id without its start time (`processes`).

If a directory is a copy, its state file belongs to the original: the processes and ports in it are
not those of the copy.
"""

import fcntl
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from attrs import Factory, asdict, evolve, frozen

from dledger_py.cluster.errors import ClusterError, NotRunning
from dledger_py.cluster.processes import ProcessId
from dledger_py.cluster.security import SecurityFiles
from dledger_py.runtime.text_files import read_text

STATE_FILE = "cluster.json"
LOCK_FILE = "cluster.lock"
_VERSION = 1


@frozen(kw_only=True)
class ServerState:
    """One server as it was when the file was written."""

    name: str
    address: str
    """For clients; a broker's in its first group."""
    peer_address: str | None
    log_path: str
    process: ProcessId | None
    """None: it was not running."""
    groups: Mapping[str, str] = Factory(dict)
    """A broker's address in each of its groups."""
    grpc_address: str | None = None


@frozen(kw_only=True)
class ClusterState:
    """The whole cluster; `keeper` is the process that runs it."""

    keeper: ProcessId
    cluster_name: str
    broker_name: str
    """The first group."""
    servers: tuple[ServerState, ...]
    security: SecurityFiles = Factory(SecurityFiles)
    stable_addresses: Mapping[str, str] = Factory(dict)
    """By group; empty if the cluster has none."""

    @property
    def broker_names(self) -> tuple[str, ...]:
        """The groups; each broker is a process with a member of each."""
        return tuple(self.brokers[0].groups) if self.brokers else ()

    @property
    def namesrv(self) -> ServerState:
        return self.servers[0]

    @property
    def brokers(self) -> tuple[ServerState, ...]:
        return self.servers[1:]

    def broker(self, node: str) -> ServerState:
        for server in self.brokers:
            if server.name == node:
                return server
        known = ", ".join(server.name for server in self.brokers)
        raise ClusterError(f"no member {node!r}: there are {known}")


def write_state(directory: Path, state: ClusterState) -> None:
    """Replace the state file; a reader sees the old one or the new one.

    No fsync: after a power failure none of the processes it names is alive.
    """
    document = {"version": _VERSION, **asdict(state)}
    new = directory / f"{STATE_FILE}.new"
    new.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    os.replace(new, directory / STATE_FILE)


def read_state(directory: Path) -> ClusterState:
    """Raises: NotRunning without such a file, ClusterError for one that is not ours."""
    path = directory / STATE_FILE
    try:
        document = json.loads(read_text(path))
        if document.get("version") != _VERSION:
            raise ValueError(f"version {document.get('version')!r}, not {_VERSION}")
        return ClusterState(
            keeper=_process(document["keeper"]),
            cluster_name=document["cluster_name"],
            broker_name=document["broker_name"],
            security=SecurityFiles(**document.get("security", {})),
            stable_addresses=dict(document.get("stable_addresses", {})),
            servers=tuple(
                _server(each, None if number == 0 else document["broker_name"])
                for number, each in enumerate(document["servers"])
            ),
        )
    except FileNotFoundError as error:
        raise NotRunning(
            f"no cluster was started in {directory}",
            hint=f"start one: dledger cluster up --data {directory}",
        ) from error
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ClusterError(f"{path} cannot be read: {error}") from error


def running_state(directory: Path) -> ClusterState:
    """As `read_state`, with the processes that run this very directory: none if it was copied from
    that of a cluster that runs. Raises: as `read_state`."""
    state = read_state(directory)
    if not state.keeper.alive or _is_locked(directory):
        return state
    stopped = tuple(evolve(server, process=None) for server in state.servers)
    return evolve(state, keeper=evolve(state.keeper, start_ticks=-1), servers=stopped)


def _is_locked(directory: Path) -> bool:
    """Whether a process runs a cluster in this directory: it holds the lock."""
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
    """Whether the state file was written for another directory, which is still there."""
    original = Path(state.namesrv.log_path).parent.parent
    return (original / STATE_FILE).exists() and not original.samefile(directory)


@frozen(kw_only=True)
class KnownPorts:
    """What a server listened on before."""

    ports: tuple[int, ...]
    """For clients; a broker has one for each group."""
    peer_port: int
    """0 if it has none."""
    grpc_port: int = 0


def known_ports(directory: Path) -> dict[str, KnownPorts]:
    """The ports of an earlier start, by server."""
    state = _earlier_state(directory)
    return {
        server.name: KnownPorts(
            ports=tuple(map(_port, server.groups.values())) or (_port(server.address),),
            peer_port=_port(server.peer_address),
            grpc_port=_port(server.grpc_address),
        )
        for server in (state.servers if state else ())
    }


def known_stable_ports(directory: Path) -> dict[str, int]:
    """The ports of the stable addresses of an earlier start, by group."""
    state = _earlier_state(directory)
    addresses = state.stable_addresses if state else {}
    return {group: _port(address) for group, address in addresses.items()}


def _earlier_state(directory: Path) -> ClusterState | None:
    """None if there was no start, or if the directory is a copy: the original needs its ports."""
    try:
        state = read_state(directory)
        return None if _is_copy(directory, state) else state
    except (ClusterError, OSError):
        return None


def _server(document: Mapping[str, Any], only_group: str | None) -> ServerState:
    """`only_group` is what a broker is in if the file does not tell: there was one group."""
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
    )


def _process(document: Mapping[str, Any]) -> ProcessId:
    return ProcessId(
        pid=int(document["pid"]),
        start_ticks=int(document["start_ticks"]),
        boot=str(document["boot"]),
    )


def _port(address: str | None) -> int:
    return 0 if address is None else int(address.rpartition(":")[2])
