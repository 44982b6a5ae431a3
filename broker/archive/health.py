"""Collects the archive's problems, for metrics, events and health checks."""

from collections import deque
from heapq import nsmallest
from typing import Final

from attrs import define, field

from dledger_py.broker.state.archive import ChunkId
from dledger_py.runtime.host import Host

FAILURE_EXPIRY_S: Final = 120.0
"""How long a failure counts if the operation is not tried again. Retries are more frequent."""

REPORTS_MAX: Final = 100  # The number of events that a member keeps for each key.


@define(eq=False)
class ArchiveHealth:
    """The archive's problems on one member. Any thread may call `failed` and `succeeded`."""

    _host: Host
    failures: int = field(default=0, init=False)
    """The number of operations that have failed since startup."""
    missing: dict[ChunkId, None] = field(factory=dict, init=False)
    """The recorded chunks whose local file is absent or damaged."""
    damaged_files: dict[ChunkId, str] = field(factory=dict, init=False)
    """The description of the damage to each local file."""
    damaged_objects: dict[ChunkId, str] = field(factory=dict, init=False)
    """The description of the damage to each object in the bucket, or of its absence."""
    failed_reads: dict[ChunkId, dict[tuple[int, int], float]] = field(factory=dict, init=False)
    """The chunks that a reader could not read since they were last repaired. Each has the ranges of
    its object that are not requested until a certain time (see `archive.FailingObject`).
    """
    hanging_objects: dict[ChunkId, None] = field(factory=dict, init=False)
    """The chunks whose object did not respond. Readers fail immediately until it does."""
    unreported_damage: deque[str] = field(factory=lambda: deque(maxlen=REPORTS_MAX), init=False)
    copied_files: int = field(default=0, init=False)
    trimming_delay: str | None = field(default=None, init=False)
    """The reason why a trim that is due has not happened, or None if no trim is waiting."""
    lacks_room: bool = field(default=False, init=False)
    """Whether the leader is running out of room for backlogs."""
    _failing: dict[str, tuple[float, str]] = field(factory=dict, init=False)

    @property
    def damaged_chunks(self) -> int:
        return len(self.damaged_files.keys() | self.damaged_objects.keys())

    def unreadable(self, count_max: int) -> list[ChunkId]:
        """Return the damaged chunks, followed by those that are only missing."""
        damaged = self.damaged_files.keys() | self.damaged_objects.keys()
        missing = nsmallest(count_max, self.missing.keys() - damaged)
        return [*nsmallest(count_max, damaged), *missing][:count_max]

    def problem(self, chunk_id: ChunkId) -> str | None:
        """Return the reason why a chunk is `unreadable`, or None."""
        damage = self.damaged_objects.get(chunk_id) or self.damaged_files.get(chunk_id)
        return damage or ("the file is missing" if chunk_id in self.missing else None)

    def failed(self, operation: str, reason: str) -> None:
        self.failures += 1
        self._failing[operation] = (self._host.monotonic_s(), reason)

    def succeeded(self, operation: str) -> None:
        self._failing.pop(operation, None)

    def failure(self, operation: str | None = None) -> str | None:
        """Return the reason for a recent failure that no success has followed, or None."""
        since_s = self._host.monotonic_s() - FAILURE_EXPIRY_S
        for failed_operation, (failed_s, reason) in self._failing.copy().items():
            if failed_s > since_s and operation in (None, failed_operation):
                return reason
        return None

    def found_damaged_file(self, chunk_id: ChunkId, reason: str) -> None:
        self._found(self.damaged_files, chunk_id, reason)

    def found_damaged_object(self, chunk_id: ChunkId, reason: str) -> None:
        self._found(self.damaged_objects, chunk_id, reason)

    def _found(self, damaged: dict[ChunkId, str], chunk_id: ChunkId, reason: str) -> None:
        if damaged.pop(chunk_id, None) is None:
            self.unreported_damage.append(f"chunk {chunk_id} is unreadable: {reason}")
        damaged[chunk_id] = reason  # The first item is the one that was checked longest ago.

    def forget(self, chunk_id: ChunkId) -> None:
        """Forget the problems of a chunk that has been dropped."""
        self.missing.pop(chunk_id, None)
        self.damaged_files.pop(chunk_id, None)
        self.damaged_objects.pop(chunk_id, None)
        self.hanging_objects.pop(chunk_id, None)
        self.failed_reads.pop(chunk_id, None)
