"""A simulated bucket that is slow, fails, hangs and leaves the outcome of requests unknown.

The bucket checks that no request to it runs on a member's event loop (W23), and that every recorded
chunk has its object (W21).
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from random import Random

from attrs import define, field

from chaos.doubles.memory_store import Fault, MemoryStore, Operation
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.state.archive import Chunk

KEEP_UNUSED_S = 6
"""How long the members keep unused objects. They list the bucket four times as often."""

LATENCY_S = (0.005, 0.05)
UPLOADS_S = (0.0, 0.0, 0.4, 2.0)
"""The additional times for an upload, from which a run chooses one."""
LATE_ARRIVAL_S = (0.1, 8.0)
"""How long after its error a delayed request takes effect."""


@define(eq=False)
class Bucket:
    """The bucket that all members share."""

    machines: dict[str, Machine]
    random: Random
    fail: Callable[[Violation], None]
    store: MemoryStore = field(factory=MemoryStore)
    upload_s: float = 0.0
    """The additional time that each upload takes. It remains after healing."""
    failure_probability: float = 0.0
    hangs_until_s: float = 0.0
    failures: int = 0
    on_delete: Callable[[str], None] = lambda _name: None

    def __attrs_post_init__(self) -> None:
        self.store.choose_fault = self._choose_fault

    def heal(self) -> None:
        """Let all further requests succeed. Requests that already hang continue to do so."""
        self.failure_probability = self.hangs_until_s = 0.0

    def check_objects(self, recorded: Iterable[Chunk]) -> None:
        for chunk in recorded:
            if chunk.in_bucket and object_name(chunk.writer, chunk.id) not in self.store.objects:
                self.fail(Violation(f"W21: the object of the recorded chunk {chunk.id} is gone"))

    @contextmanager
    def without_faults(self) -> Iterator[MemoryStore]:
        """Let an operator's command use the bucket, which takes no time."""
        self.store.choose_fault = None
        try:
            yield self.store
        finally:
            self.store.choose_fault = self._choose_fault

    def _choose_fault(self, operation: Operation, name: str) -> Fault | None:
        machine = self.machines[TASKS.get().name]
        process, agenda = machine.process, machine.agenda
        assert process is not None
        process.check_alive()
        if process.blocked_s is None:
            self.fail(
                Violation(f"W23: {machine.name} blocked its event loop to {operation} {name}")
            )
            return None
        if operation == "delete":
            self.on_delete(name)
        hang_s = max(0.0, self.hangs_until_s - agenda.now)
        process.blocked_s += hang_s + self.random.uniform(*LATENCY_S)
        process.blocked_s += self.upload_s if operation == "put" else 0.0
        if self.random.random() >= (0.5 if hang_s else self.failure_probability):
            return None
        self.failures += 1
        fault = self.random.choice(list(Fault))
        if fault is Fault.DELAYED:
            agenda.at(agenda.now + self.random.uniform(*LATE_ARRIVAL_S), self.store.deliver_delayed)
        return fault
