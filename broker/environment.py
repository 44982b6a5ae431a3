"""A member's external dependencies: clocks, threads, sockets, files and outgoing connections."""

from collections.abc import Mapping, Sequence

from attrs import define, field, frozen

from dledger_py.actors import CrashSeries, Supervisor
from dledger_py.archive.object_store import ObjectStore
from dledger_py.client.environment import DEFAULT_ENVIRONMENT, ClientEnvironment
from dledger_py.remoting.memory_budget import MemoryBudget
from dledger_py.runtime.host import Host, RealHost, Socket
from dledger_py.storage import FileSystem, RealFiles


@define(eq=False)
class CoreCrashes:
    """The crashes that have replaced the members of one process."""

    count: int = 0
    last_error: str | None = None
    series: CrashSeries = field(factory=CrashSeries)

    def record(self, error: BaseException) -> None:
        self.count += 1
        self.last_error = repr(error)
        self.series.record_crash()


@frozen(kw_only=True)
class Environment:
    """The environment of a member.

    By default, it uses the real machine. Simulations substitute their own components.
    """

    host: Host = field(factory=RealHost)
    files: FileSystem = field(factory=RealFiles)
    memory: MemoryBudget = field(factory=MemoryBudget)
    """The memory budget for clients, shared by all broker groups in the process."""
    client: ClientEnvironment = DEFAULT_ENVIRONMENT
    """The client environment used to connect to name servers and other members."""
    bucket: ObjectStore | None = None
    """An object store for the archive, which is used instead of the one in the settings."""
    shared_listeners: Mapping[int, Socket] = field(factory=dict)
    """The listening sockets that all members on this machine share, by port."""
    process_supervisors: Sequence[Supervisor] = ()
    """The supervisors of the process's own tasks, which each member reports with its own."""
    core_crashes: CoreCrashes = field(factory=CoreCrashes)
    follows_machine_clock: bool = False
    """Whether the group time follows a jump of the wall clock immediately, as in development."""

    def monotonic_ms(self) -> int:
        """Return the monotonic time, for local deadlines that must ignore wall clock changes."""
        return self.host.monotonic_ns() // 1_000_000
