"""Reads the properties of waiting messages once, and remembers a summary of each block of them.

Some states depend on properties that no table holds, such as a delayed message's destination.

Invariants: Reading is limited in rate and by the caller's deadline. What remains is read by
`catch_up`, so a later request finds it. Nothing here is essential: a new leader starts again.
"""

from bisect import bisect_right
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, Self

import trio
from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.store.queue_scans import read_properties
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.offset_ranges import Ranges, outside
from dledger_py.remoting.router import Refused

BLOCK_MESSAGES_MAX: Final = 256
"""The maximum number of messages in a block. Reading them takes about 3 ms."""

MESSAGES_PER_S: Final = 10_000
"""The rate of reading, which takes about a tenth of a core."""

BURST_MESSAGES: Final = 30_000

MESSAGE_BYTES: Final = 8 * 1024
"""Reading this many bytes counts as reading one more message."""

CATCH_UP_S: Final = 0.5
UNUSED_MS_MAX: Final = 600_000
"""Summaries that have not been requested for this long are forgotten."""

Properties = Mapping[str, str]


class Summary(Protocol):
    """Describes consecutive messages. The sum of two summaries describes the messages of both."""

    def __add__(self, other: Self, /) -> Self: ...


class Stretch(NamedTuple):
    """A range of offsets in a queue."""

    topic: str
    queue_id: int
    first: int
    end: int
    holes: Ranges = ()
    """The offsets to leave out. A new hole invalidates only the block that contains it."""

    def parts(self) -> Ranges:
        """Return the ranges between the holes."""
        return outside(self.holes, (self.first, self.end))


@define(eq=False)
class _Block[SummaryT: Summary]:
    next_offset: int
    messages: int
    summary: SummaryT


@define(eq=False)
class _Blocks[SummaryT: Summary]:
    used_ms: int
    by_offset: dict[int, _Block[SummaryT]] = field(factory=dict)
    messages: int = 0


@define(eq=False)
class Summaries[SummaryT: Summary]:
    """The summaries of one kind. Each kind has its own rate, so that none starves another."""

    broker: BrokerContext
    summarise: Callable[[Units, Sequence[Properties]], SummaryT]
    """Summarises the leading units, of which there are as many as there are properties."""
    is_current: Callable[[SummaryT], bool] = lambda _summary: True
    messages_max: int | None = None
    """The limit on summarised messages, if their summaries grow with their number."""
    _blocks: dict[Hashable, _Blocks[SummaryT]] = field(factory=dict, init=False)
    _messages: int = field(default=0, init=False)
    _unfinished: dict[Hashable, Stretch] = field(factory=dict, init=False)
    _allowance: float = field(default=BURST_MESSAGES, init=False)
    _allowance_ms: int = field(default=0, init=False)
    _yielder: Yielder = field(factory=Yielder, init=False)

    async def of(
        self, name: Hashable, stretch: Stretch, deadline: float
    ) -> tuple[list[SummaryT], int]:
        """Return the summaries of a stretch, and the offset up to which they describe it.

        `name` identifies the stretch from call to call while it moves along its queue. Nothing is
        read after `deadline`, which is a time on Trio's clock.
        """
        self._unfinished.pop(name, None)
        old = self._blocks[name].by_offset if name in self._blocks else {}
        new = _Blocks[SummaryT](self.broker.monotonic_ms())
        starts, offset, previous = sorted(old), stretch.first, None
        parts, end = iter(stretch.parts()), stretch.first
        while offset < stretch.end:
            if offset >= end:
                (offset, end), previous = next(parts, (stretch.end, stretch.end)), None
                continue
            await self._yielder.step()
            block = old.get(offset)
            if not block or block.next_offset > end or not self.is_current(block.summary):
                later = starts[bisect_right(starts, offset) :][:1]
                unread = stretch._replace(first=offset, end=min([end, *later]))
                if not self._has_room(name, new):
                    break
                block = await self._read(unread, deadline) if self._may_read(deadline) else None
                if block is None:
                    if not self._may_read(deadline):
                        self._unfinished[name] = stretch
                    break
            previous = _append(new, previous, offset, block)
            offset = block.next_offset
        summaries = [block.summary for block in new.by_offset.values()]
        for start in starts[bisect_right(starts, offset) :]:
            if start < stretch.end:  # These follow a block that has yet to be read.
                _append(new, None, start, old[start])
        self.forget(name)
        self._blocks[name] = new
        self._messages += new.messages
        return summaries, offset

    def blocks(self, name: Hashable, end: int) -> list[tuple[int, int, SummaryT]]:
        """Return the (first offset, next offset, summary) of the blocks that `of` just returned."""
        blocks = self._blocks[name].by_offset.items()
        return [(first, block.next_offset, block.summary) for first, block in blocks if first < end]

    def forget(self, name: Hashable) -> None:
        """Forget the summaries of a stretch."""
        if (blocks := self._blocks.pop(name, None)) is not None:
            self._messages -= blocks.messages

    async def catch_up(self) -> None:
        """Continue the stretches that were cut short, and forget the unused ones."""
        deadline = trio.current_time() + CATCH_UP_S
        for name, stretch in list(self._unfinished.items()):
            if not self._may_read(deadline):
                break
            await self.of(name, stretch, deadline)
        unused_before_ms = self.broker.monotonic_ms() - UNUSED_MS_MAX
        for name in [name for name, old in self._blocks.items() if old.used_ms < unused_before_ms]:
            self.forget(name)

    def _has_room(self, name: Hashable, new: _Blocks[SummaryT]) -> bool:
        """Check the limit. A stretch may use half of what the others have left."""
        if self.messages_max is None:
            return True
        others = self._messages - (self._blocks[name].messages if name in self._blocks else 0)
        return new.messages < (self.messages_max - others) // 2

    def _may_read(self, deadline: float) -> bool:
        now_ms = self.broker.monotonic_ms()
        earned = (now_ms - self._allowance_ms) * MESSAGES_PER_S / 1000
        self._allowance, self._allowance_ms = min(BURST_MESSAGES, self._allowance + earned), now_ms
        return self._allowance > 0 and trio.current_time() < deadline

    async def _read(self, stretch: Stretch, deadline: float) -> _Block[SummaryT] | None:
        """Read the first block of a stretch, or return None if that is impossible for now."""
        broker, (topic, queue_id, first, end, _holes) = self.broker, stretch
        with trio.move_on_at(deadline), suppress(Refused):
            start = min(max(first, broker.queues.min_offset(topic, queue_id)), end)
            units = broker.queues.range(topic, queue_id, start, BLOCK_MESSAGES_MAX).before(end)
            properties = await read_properties(broker, units) if units else []
            count = len(properties)
            next_offset = units.offsets[count] if count < len(units) else units.next_offset
            self._allowance -= 1 + count + sum(units.sizes()[:count]) / MESSAGE_BYTES
            if next_offset > first:
                block = _Block(min(next_offset, end), count, self.summarise(units, properties))
                await self._yielder.step(count)
                return block
        return None


def _append[SummaryT: Summary](
    blocks: _Blocks[SummaryT], previous: int | None, offset: int, block: _Block[SummaryT]
) -> int:
    """Add a block, or merge it into the one at `previous`. Return the offset of the last block."""
    blocks.messages += block.messages
    if previous is not None:
        last = blocks.by_offset[previous]
        if (messages := last.messages + block.messages) <= BLOCK_MESSAGES_MAX:
            offset = previous
            block = _Block(block.next_offset, messages, last.summary + block.summary)
    blocks.by_offset[offset] = block
    return offset
