"""Looks up single units in Apache's consume queue files.

The files are derived from the log. They may be incomplete after a kill, and are absent if the
broker keeps its consume queues in RocksDB, so every caller must manage without a result.
"""

from bisect import bisect_right
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from dledger_py.broker.formats import UNIT

BLOCK_UNITS: Final = 1_000
CACHED_BLOCKS_MAX: Final = 64  # The queues of the delay levels are read side by side.


class Unit(NamedTuple):
    """The index entry of one message."""

    position: int
    size: int
    code: int
    """The tag code, or the due time in the queue of a delay level."""


class ConsumeQueues:
    """The consume queues of one store."""

    def __init__(self, store: Path) -> None:
        self._folder = store / "consumequeue"
        self._block = lru_cache(CACHED_BLOCKS_MAX)(self._read_block)

    def unit(self, topic: str, queue_id: int, offset: int) -> Unit | None:
        """Return the unit at a queue offset, or None if the files do not contain it."""
        block_number, index = divmod(offset, BLOCK_UNITS)
        block = self._block(topic, queue_id, block_number)
        if len(block) < (index + 1) * UNIT.size:
            return None
        unit = Unit(*UNIT.unpack_from(block, index * UNIT.size))
        return unit if unit.size > 0 else None

    def _read_block(self, topic: str, queue_id: int, block_number: int) -> bytes:
        """Read a block, which may span files. Each file is named after its first byte."""
        folder = self._folder / topic / str(queue_id)
        start, block = block_number * BLOCK_UNITS * UNIT.size, b""
        try:
            starts = sorted(int(path.name) for path in folder.iterdir() if path.name.isdecimal())
            for file_start in starts[max(0, bisect_right(starts, start) - 1) :]:
                block = block.ljust(min(file_start - start, BLOCK_UNITS * UNIT.size), b"\0")
                if len(block) == BLOCK_UNITS * UNIT.size:
                    break
                with (folder / f"{file_start:020}").open("rb") as file:
                    file.seek(max(0, start - file_start))
                    block += file.read(BLOCK_UNITS * UNIT.size - len(block))
        except OSError:
            return b""
        return block
