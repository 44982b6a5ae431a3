"""Lets reads of an object fail immediately if they would only repeat a recent failure.

Consumers retry all the time. Without this, each retry would occupy one of the bucket's threads, and
a pop would wait for it before it turned to the topic's other queues.

See also: `repair` finds out when a hanging object responds again.
"""

from typing import Final

from attrs import frozen

from dledger_py.archive.chunk_format import CorruptChunk
from dledger_py.archive.chunks import Extent, Source
from dledger_py.archive.object_store import ObjectNotFound, ObjectStoreError
from dledger_py.broker.archive.health import ArchiveHealth
from dledger_py.broker.state.archive import ChunkId
from dledger_py.runtime.host import Host

HANG_S: Final = 1.0
"""An object is hanging if a read takes this long to fail. Only `repair` then waits for it."""

DAMAGE_PAUSE_S: Final = 5.0
"""How long a range that was damaged or missing is not requested again."""


@frozen(eq=False)
class FailingObject:
    """The `Source` of a chunk in the bucket that a reader has failed to read."""

    _source: Source
    _chunk_id: ChunkId
    _health: ArchiveHealth
    _host: Host

    @property
    def name(self) -> str:
        return self._source.name

    def size(self) -> int:
        return self._source.size()

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes | bytearray:
        if self._chunk_id in self._health.hanging_objects:
            raise ObjectStoreError(f"{self.name} is not responding")
        if self._host.monotonic_s() < self._paused_ranges().get((start, size), float("-inf")):
            raise CorruptChunk(self.name, f"the {size} bytes at {start} were just unreadable")
        try:
            return self._source.read(start, size, nowait=nowait, extent=extent)
        except ObjectNotFound:
            self._pause(start, size)
            raise

    def forget(self, start: int, size: int) -> None:
        self._pause(start, size)
        self._source.forget(start, size)

    def _paused_ranges(self) -> dict[tuple[int, int], float]:
        return self._health.failed_reads.get(self._chunk_id, {})

    def _pause(self, start: int, size: int) -> None:
        now_s, ranges = self._host.monotonic_s(), self._paused_ranges().copy()
        paused = {key: until_s for key, until_s in ranges.items() if until_s > now_s}
        self._health.failed_reads[self._chunk_id] = paused | {(start, size): now_s + DAMAGE_PAUSE_S}
