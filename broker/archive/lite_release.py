"""Chooses the chunks of the lite index that have few or no unfinished messages left.

All lite topics share these chunks, and each is consumed at its own pace. Deleting only the oldest
chunks would let one abandoned lite topic keep all later messages.

Invariants: A chunk is rewritten when at least half of its bytes are finished, so the archive holds
less than twice the backlog, and all rewrites of a chunk together write less than its size. A pass
ends at a chunk whose index cannot be read, because its links lead to the older chunks.

See also: `lite_backlog` finds the unfinished messages, and `rewriter` replaces the chunks.
"""

from collections.abc import Container, Iterator, Sequence
from itertools import compress
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.archive.chunk_format import Run, decode_numbers
from dledger_py.broker.archive.compaction import kept_runs
from dledger_py.broker.archive.lite_backlog import UNITS_PER_SLICE, LiteBacklog
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.names import ARCHIVED_LITE_TOPICS, LITE_INDEX

PAUSE_FACTOR: Final = 20
"""How many times longer than a pass the pause after it is. A pass visits every lite topic."""

PAUSE_S_MAX: Final = 300.0
"""The longest pause, which bounds how long an operator waits for the space of skipped messages."""


@frozen(eq=False)
class Remainder:
    """The messages of a chunk that must stay."""

    chunk: Chunk
    offsets: frozenset[int]

    def survivors(self, run: Run, in_flight: Container[int]) -> Iterator[Run]:
        """Yield the parts of a run that stay. Messages in flight are unfinished anyway."""
        offsets = range(run.first_offset, run.first_offset + len(run.stored_ms))
        return kept_runs(run, [offset in self.offsets for offset in offsets])


@define(eq=False)
class LiteRelease:
    """Examines the chunks from the newest to the oldest, over as many calls as that needs."""

    broker: BrokerContext
    _backlog: LiteBacklog | None = field(default=None, init=False)
    _chunks: list[Chunk] = field(factory=list, init=False)
    """The chunks that the current pass has not examined yet, oldest first."""
    _rules_version: int = field(default=0, init=False)
    _started_at: float = field(default=0.0, init=False)
    _next_pass_at: float = field(default=float("-inf"), init=False)

    @property
    def is_current(self) -> bool:
        """Whether no archived message has become unfinished since the pass started."""
        changes = self.broker.state.archive.rule_changes
        return changes.version_of(ARCHIVED_LITE_TOPICS) <= self._rules_version

    async def next_remainder(self) -> Remainder | None:
        """Return the next chunk that is worth replacing, or None at the end of a pass.

        Check `is_current` immediately before proposing the replacement.

        **Raises** `ArchiveUnavailable`, which ends the pass.
        """
        # An exception must end the pass, because the backlog has then missed a chunk's links.
        backlog, self._backlog = self._backlog, None
        if backlog is None and trio.current_time() < self._next_pass_at:
            return None
        try:
            backlog = backlog or await self._start_pass()
            while self._chunks and self.is_current:
                if (chunk := self._chunks.pop()).id not in self.broker.state.archive:
                    break
                if remainder := await self._examine(chunk, backlog):
                    self._backlog = backlog
                    return remainder
            return None
        finally:
            now = trio.current_time()
            self._next_pass_at = now + min(PAUSE_FACTOR * (now - self._started_at), PAUSE_S_MAX)

    async def _start_pass(self) -> LiteBacklog:
        state = self.broker.state
        self._rules_version, self._started_at = state.archive.rules_version, trio.current_time()
        self._chunks = list(state.archive.of_topic(LITE_INDEX))
        return await LiteBacklog.within(self.broker, (0, state.queues.min_offset(LITE_INDEX, 0)))

    async def _examine(self, chunk: Chunk, backlog: LiteBacklog) -> Remainder | None:
        if backlog.is_exhausted:
            return Remainder(chunk, frozenset())
        offsets, units = await self.broker.run_in_thread(self._read_units, chunk)
        unfinished, size_bytes = set[int](), 0
        for first in reversed(range(0, len(offsets), UNITS_PER_SLICE)):
            end = first + UNITS_PER_SLICE
            some_offsets, some_units = (
                offsets[first:end],
                units[first * UNIT.size : end * UNIT.size],
            )
            unfinished.update(backlog.take(some_offsets, some_units))
            sizes = decode_numbers("I", some_units)[2::5]  # A unit has five 4-byte words.
            size_bytes += sum(compress(sizes, map(unfinished.__contains__, some_offsets)))
            await trio.lowlevel.checkpoint()
        is_worthwhile = 2 * size_bytes <= chunk.spans[0].size_bytes
        return Remainder(chunk, frozenset(unfinished)) if is_worthwhile else None

    def _read_units(self, chunk: Chunk) -> tuple[Sequence[int], bytes]:
        """Return the offsets and units of all messages in a chunk. This method blocks."""
        with self.broker.archive.open(chunk, nowait=False) as reader:
            return reader.index.messages(0, 0, chunk.messages)
