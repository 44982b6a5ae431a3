"""Controls a cluster that was started by another process.

This module can inspect the cluster, kill its members and stop it. It reads the process ids from the
state file, and signals a process only if the process's start time matches the recorded one. The
functions are meant for the command line and block the calling thread.
"""

import signal
import time
from pathlib import Path

from attrs import frozen

from dledger_py.cluster.errors import ClusterError, NotRunning
from dledger_py.cluster.processes import KILL_WAIT_S, check_system
from dledger_py.cluster.state import ClusterState, ServerState, running_state

SHUTDOWN_TIMEOUT_S = 30.0
"""How long the cluster's parent process may take to shut down its servers."""


@frozen
class AttachedCluster:
    """The cluster whose state file is in `directory`."""

    directory: Path
    state: ClusterState

    @classmethod
    def find(cls, directory: Path) -> AttachedCluster:
        """Attach to the cluster in *directory*.

        **Raises** NotRunning if no cluster was ever started there.
        """
        check_system()
        return cls(directory.absolute(), running_state(directory.absolute()))

    @property
    def parent_alive(self) -> bool:
        return self.state.keeper.alive

    def servers(self) -> tuple[ServerState, ...]:
        """Return the servers, starting with the name server."""
        return self.state.servers

    def check_running(self) -> None:
        """Raise NotRunning if the cluster is not running."""
        if not self.parent_alive:
            raise NotRunning(
                f"the cluster in {self.directory} is not running",
                hint=f"to start it, run: dledger {self.start_arguments}",
            )

    @property
    def start_arguments(self) -> str:
        """The arguments of `dledger` that start this cluster again."""
        count = len(self.state.broker_names)
        return f"cluster up --data {self.directory}" + (f" --groups {count}" if count > 1 else "")

    def kill(self, node: str) -> int:
        """Kill a broker with SIGKILL, wait until it has exited, and return its pid.

        **Raises** NotRunning if the broker is not running.
        """
        return self.kill_servers(self.state.broker(node).name)[node]

    def kill_servers(self, name: str) -> dict[str, int]:
        """Kill a server or a whole site like `kill`, and return the pids by server name."""
        killed = {
            server.name: server.process
            for server in self.state.named(name)
            if server.process is not None and server.process.signal(signal.SIGKILL)
        }
        if not killed:
            raise NotRunning(f"{name} is not running")
        for server, process in killed.items():
            if not process.wait_ended(KILL_WAIT_S):
                raise ClusterError(f"{server} (pid {process.pid}) was killed but has not exited")
        return {server: process.pid for server, process in killed.items()}

    def node_at(self, address: str) -> str | None:
        """Return the name of the node that has this client address, or None."""
        return next((s.name for s in self.state.brokers if address in s.groups.values()), None)

    def down(self) -> bool:
        """Shut down all servers. Return False if no server was running.

        **Raises** ClusterError if the cluster's parent process does not exit in time.
        """
        deadline = time.monotonic() + SHUTDOWN_TIMEOUT_S
        parent_was_running = self.state.keeper.signal(signal.SIGTERM)
        if parent_was_running and not self.state.keeper.wait_ended(SHUTDOWN_TIMEOUT_S):
            raise ClusterError(
                f"process {self.state.keeper.pid} did not exit within {SHUTDOWN_TIMEOUT_S:g} s",
                hint=f"to kill it and its servers, run: kill -KILL {self.state.keeper.pid}",
            )
        # The servers normally exit with their parent process. Kill any that did not.
        processes = [server.process for server in self.state.servers if server.process is not None]
        were_running = [process.signal(signal.SIGKILL) for process in processes]
        for process in processes:
            process.wait_ended(max(0.0, deadline - time.monotonic()))
        return parent_was_running or any(were_running)
