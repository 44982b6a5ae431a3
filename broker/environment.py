"""What a member takes from outside: clocks, threads and sockets, files, and its own connections."""

from collections.abc import Mapping

from attrs import field, frozen

from dledger_py.client.environment import THIS_MACHINE, ClientEnvironment
from dledger_py.remoting.memory_budget import MemoryBudget
from dledger_py.runtime.host import Host, RealHost, Socket
from dledger_py.storage import FileSystem, RealFiles


@frozen(kw_only=True)
class Environment:
    """The default is this machine; a simulation passes its own."""

    host: Host = field(factory=RealHost)
    files: FileSystem = field(factory=RealFiles)
    memory: MemoryBudget = field(factory=MemoryBudget)
    """Memory for clients, of all groups of a process together."""
    client: ClientEnvironment = THIS_MACHINE
    """How it connects to name servers and to other members, as any client does."""
    shared_listeners: Mapping[int, Socket] = field(factory=dict)
    """By port: listening sockets that all members on this machine have (`shared_listeners`)."""

    def monotonic_ms(self) -> int:
        """For deadlines of this process, which a corrected wall clock must not move."""
        return self.host.monotonic_ns() // 1_000_000
