"""The interface to a system under test.

A system consists of three servers. The benchmark can start them, find the leader, and kill it.
"""

import os
import shutil
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from pathlib import Path
from typing import Protocol

from attrs import field, frozen

from bench.errors import PeerMissing

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "dledger-bench"
"""The default directory for downloads."""

NODES = 3
"""The number of servers in each system. Three is the minimum that tolerates a failed server."""


@frozen(kw_only=True)
class Endpoints:
    """The servers that Apache's clients connect to first."""

    namesrv: str
    namesrv_pid: int
    proxies: Mapping[str, str]
    """The gRPC address of each broker that runs a proxy, keyed by the broker's client address."""


@frozen(kw_only=True)
class RunningCluster:
    """A running cluster. Its servers are stopped when the block that created it exits."""

    version: str
    names: Mapping[str, str]
    """The name of each server, keyed by its client address."""
    pids: Mapping[str, int]
    """The process id of each server, keyed by its client address."""
    find_client_address: Callable[[], Awaitable[str]]
    """Returns the address that a client should use to create topics and send messages. Using this
    address avoids an extra hop between servers.
    """
    find_leader: Callable[[str], Awaitable[str]]
    """Returns the address of the leader of an existing topic."""
    kill: Callable[[str], Awaitable[None]]
    """Kills the server at this address with SIGKILL."""
    settings: Mapping[str, str] = field(factory=dict)
    """The settings to record in the report."""
    sequential_warm_up_sends: int = 0
    """The number of sequential sends at the start of the warm-up. `--scale` has no effect here,
    because JIT compilation depends on the number of calls rather than on the elapsed time.
    """
    one_producer_only: bool = False
    """Whether the system only supports send workloads with one connection."""
    leader_kill_extra_s: float = 0.0
    """Extra time for the leader-kill workload.

    Some systems detect the failure so slowly that the workload would otherwise end before writes
    resume.
    """
    endpoints: Endpoints | None = None
    """The addresses for Apache's clients, if the system runs the Java loads."""
    paused: Callable[[], AbstractContextManager[None]] = nullcontext
    """Pauses all servers for the duration of a block, if the system tolerates that."""


class System(Protocol):
    """A system in one particular configuration."""

    @property
    def name(self) -> str:
        """The name used in `--peers` and in the report."""

    @property
    def uses_default_settings(self) -> bool:
        """Whether this configuration uses the system's default sync policy."""

    @property
    def durability(self) -> str:
        """The durability guarantee for an acknowledged message."""

    @property
    def baseline_name(self) -> str:
        """The name of our configuration with the closest durability guarantee."""

    async def prepare(self) -> None:
        """Download or build the system if that has not been done yet.

        **Raises** PeerMissing if a required tool is not installed.
        """

    def running(self, scratch: Path) -> AbstractAsyncContextManager[RunningCluster]:
        """Run a new cluster with its data in `scratch`.

        **Raises** ChildFailed if the cluster fails. The message includes the end of the relevant
        log.
        """


class Peer(System, Protocol):
    """A system that the load generator can drive."""

    @property
    def dialect(self) -> str:
        """The load generator's name for the system's protocol."""

    @property
    def batches(self) -> bool:
        """Whether one request can carry several messages. If not, a batch is one large message."""

    @property
    def topics_max(self) -> int:
        """The maximum number of topics in the many-topics workload.

        If each topic is a Raft group, creating and removing a thousand topics takes minutes, which
        is far longer than the measurement itself.
        """


def require_tool(name: str, *, install: str) -> str:
    """Return the path of a program.

    **Raises** PeerMissing if the program is not on the PATH. The message includes `install`.
    """
    path = shutil.which(name)
    if path is None:
        raise PeerMissing(f"{name} is not installed: {install}")
    return path
