"""A member of an embedded broker group, which can be killed and restarted."""

import trio

from dledger_py.actors import FailStop, fail_stop_in
from dledger_py.broker.app import Broker
from dledger_py.broker.environment import CoreCrashes, Environment
from dledger_py.broker.node import Node, live
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.group_identity import check_initial_members, record_initial_members
from dledger_py.broker.waiting.member_files import prepare_directory
from dledger_py.client.environment import ClientEnvironment
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.host import EmbeddedHost
from dledger_py.embedded.logs import SOURCE, LogSource, logged_as
from dledger_py.embedded.memory_files import MemoryFiles
from dledger_py.embedded.network import Network
from dledger_py.embedded.options import Options
from dledger_py.embedded.virtual_time import ClockOffset, components
from dledger_py.remoting.memory_budget import MemoryBudget
from dledger_py.storage import FileSystem, RealFiles


class Member:
    """A member that runs the same `Node` class as `dledger broker`.

    **Raises** ClusterError if the data directory is unusable.
    """

    node: Node
    """The node of the current or most recent run."""

    def __init__(
        self, config: BrokerConfig, network: Network, offset: ClockOffset, options: Options
    ) -> None:
        self.name = config.node
        self.config = config
        self.is_serving = False
        self._network = network
        self._offset = offset
        self._in_memory = options.data_dir is None
        self._follows_machine_clock = options.follows_machine_clock
        self._files: FileSystem = MemoryFiles() if self._in_memory else RealFiles()
        self._host: EmbeddedHost | None = None
        self._scope = trio.CancelScope()
        self._run_lock = trio.Lock()
        self._core_crashes = CoreCrashes()
        try:
            if self._in_memory:
                config.data_dir.mkdir(parents=True, exist_ok=True)  # Its parent is private.
            else:
                prepare_directory(config.data_dir)
                check_initial_members(config)
                record_initial_members(config)
        except (OSError, FailStop) as error:
            raise ClusterError(f"cannot use the data directory: {error}") from error

    @property
    def broker(self) -> Broker:
        return self.node.brokers[0]

    @property
    def alive(self) -> bool:
        return self._host is not None and not self._host.killed

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the member until it is killed.

        **Raises** ClusterError on a failure that would terminate a standalone broker.
        """
        async with self._run_lock:
            self._source = LogSource(self.name)
            SOURCE.set(self._source)
            host = EmbeddedHost(self.name, self._network, self._offset, in_memory=self._in_memory)
            self._host = host
            try:
                # The scope is shielded so that members stop only through `kill`.
                with trio.CancelScope(shield=True) as self._scope:
                    task_status.started()
                    await live(self._make_node)
            except Exception as error:
                reason = fail_stop_in(error) or repr(error)
                raise ClusterError(f"{self.name} has stopped: {reason}") from error
            finally:
                self._host, self.is_serving = None, False
                host.close()

    def kill(self) -> None:
        """Stop the member as if its process had died, without final responses or a handover."""
        if self._host is None or self._host.killed:
            return
        self._host.kill()
        self.is_serving = False
        self._source.silent = True
        ledger = self.broker.context.ledger
        if ledger.best_successor() is not None:
            with logged_as(self._source):
                ledger.set_electable(False)  # Do not wait for a handover.
        self._scope.cancel()

    async def wait_ended(self) -> None:
        async with self._run_lock:
            pass

    def _make_node(self) -> Node:
        assert self._host is not None
        environment = Environment(
            host=self._host,
            files=self._files,
            client=ClientEnvironment(dial=self._host.dial_as_client),
            memory=MemoryBudget(self.config.client_memory_bytes),
            core_crashes=self._core_crashes,
            follows_machine_clock=self._follows_machine_clock,
        )
        self.is_serving = False
        self.node = Node(
            self.config,
            on_ready=self._on_ready,
            environment=environment,
            components=components(self._offset),
        )
        return self.node

    def _on_ready(self) -> None:
        self.is_serving = self.alive
