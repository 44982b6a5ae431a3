"""The consume queues, which map each queue offset to the log position of its record.

Each offset has a fixed-size index entry, called a *unit*. The newest units of a queue (its *tail*)
are in memory, and the rest are in files.

Invariants: Units can be read as soon as `index` returns, and indexing the same units again has no
effect. The files have no holes: a unit is stored at the rank of its offset (see `Gaps`). To
bound memory, a tail is written to its file when it reaches `TAIL_UNITS_MAX` units, or when all
tails together exceed `TAILS_BYTES_MAX`. Only one thread may use the queues.

Below the first offset in the log, `range`, `min_offset`, `bounds` and `offset_by_time` continue
into the archive (see `archived_queues`). The other methods cover only the log.

At startup, a member either creates empty queues (`clear`) and replays the entire log, or resumes
from a checkpoint (`resume`) and replays the entries after it.

See also: `queue_files` manages the files, `checkpoints` makes them durable, and `message_reader`
reads the records. Offsets are assigned by the replicated state (`state.queues`), and this index
only records them.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from types import MappingProxyType
from typing import Final

from attrs import define, field, frozen

from dledger_py import native
from dledger_py.broker.formats import UNIT, UNIT_LOCATION, UNITS_PER_FILE, queue_file_name
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.store.archived_queues import ArchivedQueues
from dledger_py.broker.store.checkpoints import (
    OffsetRange,
    QueueCheckpoint,
    remove_checksums,
    require_checksums,
    resume,
)
from dledger_py.broker.store.queue_files import QueueFiles
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.gaps import NO_GAPS, Gaps

TAIL_UNITS_MAX: Final = 512  # A full tail is written as one 10 KiB block.
TAILS_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum total size of all tails. A broker with many low-traffic queues can reach this limit.
The oldest tail is then written to its file.
"""

FULL_TAILS_PER_ENTRY: Final = 8
"""The maximum number of full tails that are written per entry. Queues that receive messages
round-robin fill up at the same time, and creating a file takes 0.2 ms. The remaining full tails are
written when a later message arrives.
"""


class Boundary(Enum):
    """Selects which message a search by time returns."""

    LOWER = "LOWER"
    """The first message stored at or after the given time."""
    UPPER = "UPPER"
    """The last message stored at or before the given time."""


@frozen(kw_only=True)
class ConsumeQueuesStatistics:
    """The current statistics of the consume queues, for metrics."""

    queues: int
    tail_bytes: int
    open_files: int
    unsynced_files: int
    """The number of files written since the last checkpoint."""
    flushes: int


@define(eq=False)
class ConsumeQueue:
    """The index of one queue, which covers `min_offset` <= offset < `next_offset`."""

    min_offset: int
    next_offset: int
    tail: bytearray = field(factory=bytearray)
    gaps: Gaps = NO_GAPS

    @property
    def ranks(self) -> tuple[int, int]:
        """The rank of the first unit, and the rank after the last unit."""
        return self.gaps.rank(self.min_offset), self.gaps.rank(self.next_offset)

    @property
    def tail_rank(self) -> int:
        """The rank of the first unit in the tail. Earlier units are in the files."""
        return self.gaps.rank(self.next_offset) - len(self.tail) // UNIT.size


_NO_QUEUES: Final[Mapping[int, ConsumeQueue]] = MappingProxyType({})


@define(eq=False)
class ConsumeQueues:
    """All consume queues of this member. Call `clear` or `resume` before using them."""

    _files: QueueFiles
    tail_units_max: int = TAIL_UNITS_MAX
    tails_bytes_max: int = TAILS_BYTES_MAX
    archive: ArchivedQueues | None = field(default=None, kw_only=True)
    """The older messages. Tools that only build or check the index have no archive."""
    _topics: dict[str, dict[int, ConsumeQueue]] = field(factory=dict, init=False)
    _unflushed_queues: dict[tuple[str, int], ConsumeQueue] = field(factory=dict, init=False)
    """The queues that have a tail, oldest tail first."""
    _tail_bytes: int = field(default=0, init=False)
    _flushes: int = field(default=0, init=False)
    _checkpoint: QueueCheckpoint | None = field(default=None, init=False)
    _pending_trims: dict[tuple[str, int], int] = field(factory=dict, init=False)
    """The new first ranks of queues that were trimmed past a file boundary. Only trims since the
    start of the last checkpoint are included.
    """
    _checkpoint_trims: dict[tuple[str, int], int] = field(factory=dict, init=False)
    """Like `_pending_trims`, but for the queues trimmed before the current checkpoint started."""
    _has_checkpoint: bool = field(default=False, init=False)
    """Whether a restart may need the files of a checkpoint."""

    def resume(
        self,
        ranges: Mapping[tuple[str, int], OffsetRange],
        *,
        snapshot_position: int,
        name: str | None = None,
    ) -> None:
        """Restore the queues from the files of a checkpoint. The queues must be empty.

        `ranges` contains the range of ranks of each queue at the start of the checkpoint, and
        `snapshot_position` is the position of the checkpoint. The caller then sets the gaps, and
        replays the later entries, overwriting any of their units that are already in the files.
        `name` is the checkpoint's name. Without it, the checksums are computed from the files.

        **Blocks** for about 50 µs per queue.

        **Raises** `CannotResume` if the files do not match. In that case, call `clear` and index
        the entire log again.
        """
        assert not self._topics, "units have already been indexed"
        resume(self._files, ranges, snapshot_position, name)
        for (topic, queue_id), offsets in ranges.items():
            queue = ConsumeQueue(offsets.min_offset, offsets.next_offset)
            self._topics.setdefault(topic, {})[queue_id] = queue
        self._has_checkpoint = True

    def clear(self) -> None:
        """Remove all queues and their files. **Raises** `FailStop` if the removal fails."""
        assert self._checkpoint is None, "a checkpoint is in progress"
        require_checksums(self._files)
        remove_checksums(self._files)
        self._files.clear()
        self._topics.clear()
        self._unflushed_queues.clear()
        self._tail_bytes = 0
        self._pending_trims.clear()
        self._has_checkpoint = False

    def checkpoint(self, name: str | None = None) -> QueueCheckpoint:
        """Start a checkpoint of the units indexed so far. See `checkpoints` for the next steps.

        Only one checkpoint can be in progress, so call `end_checkpoint` before starting another.
        The checksums are saved under `name`, which must identify the last applied entry.
        """
        assert self._checkpoint is None, "a checkpoint is in progress"
        self._has_checkpoint = True
        new_files = [
            (topic, queue_id, rank)
            for (topic, queue_id), queue in self._unflushed_queues.items()
            if (rank := queue.tail_rank) <= queue.ranks[0] or not rank % UNITS_PER_FILE
        ]
        self._checkpoint = QueueCheckpoint(
            self._files, list(self._unflushed_queues), self._flush, new_files, name
        )
        self._checkpoint_trims, self._pending_trims = self._pending_trims, {}
        return self._checkpoint

    def end_checkpoint(self) -> None:
        """Finish the current checkpoint.

        If the checkpoint was not synced, the next checkpoint syncs its files. If the checkpoint was
        released, this method removes the files that were obsolete before the checkpoint began.

        **Raises** `FailStop` if a file cannot be removed.
        """
        assert self._checkpoint is not None
        self._checkpoint.requeue_if_unsynced()
        if self._checkpoint.released:
            for (topic, queue_id), first in self._checkpoint_trims.items():
                self._files.remove_below(topic, queue_id, first)
        else:
            self._pending_trims = self._checkpoint_trims | self._pending_trims
        self._checkpoint_trims = {}
        self._checkpoint = None

    def index(self, topic: str, queue_id: int, first_offset: int, units: bytes) -> None:
        """Append units to one queue. See `index_all` for details."""
        self.index_all([IndexMessages(topic, queue_id, first_offset, units)])

    def index_all(self, effects: Sequence[IndexMessages]) -> None:
        """Append the units of one log entry, and make them readable immediately.

        Each queue may occur at most once in `effects`.

        **Blocks** once per 512 messages, to write a few KiB to the page cache.

        **Durability**: The units are not synced, because they can be rebuilt from the log.

        **Raises** `FailStop` if a write fails.
        """
        full_bytes, writes_left = self.tail_units_max * UNIT.size, FULL_TAILS_PER_ENTRY
        if native.compiled:
            effects, added_bytes = native.compiled.append_units(effects, self._topics, full_bytes)
            self._tail_bytes += added_bytes
        for effect in effects:
            queue = self._append(effect)
            if len(queue.tail) >= full_bytes and writes_left:
                writes_left -= 1
                self._flush(effect.topic, effect.queue_id)
        while self._tail_bytes > self.tails_bytes_max:
            self._flush(*next(iter(self._unflushed_queues)))

    def range(self, topic: str, queue_id: int, offset: int, limit: int) -> Units:
        """Return up to `limit` units starting at `offset`, or none if `offset` is out of range.

        If `offset` is in a gap, the units start after it. They never reach beyond the next gap.

        **Blocks** if a page of the file is not in the page cache.

        **Raises** `ArchiveUnavailable` if the index of a chunk is missing or damaged.
        """
        queue = self._get(topic, queue_id)
        if queue is None or not queue.min_offset <= offset < queue.next_offset:
            if queue is not None and offset < queue.min_offset and self.archive is not None:
                return self.archive.range(topic, queue_id, offset, limit, queue.min_offset)
            return Units(b"", (), offset)
        rank, end, gaps = offset, queue.next_offset, queue.gaps
        if gaps.ranges:
            rank, offset = gaps.rank(offset), gaps.skip(offset)
            end = min(end, gaps.next_gap(offset))
        end = min(offset + limit, end)
        data = self._read(topic, queue_id, queue, rank, rank + end - offset)
        return Units(data, range(offset, end), end)

    def has_moved(self, topic: str, queue_id: int, units: Units) -> bool:
        """Check whether the records of `range`'s result have been trimmed or rewritten since."""
        if units.chunks is not None:
            return self.archive is not None and not self.archive.is_current(units.chunks)
        return units.offsets[0] < self.log_bounds(topic, queue_id)[0]

    def begin(self, topic: str, queue_id: int, offset: int) -> None:
        """Add an empty queue that starts at this offset."""
        queues = self._topics.setdefault(topic, {})
        assert queue_id not in queues
        queues[queue_id] = ConsumeQueue(offset, offset)

    def set_gaps(self, topic: str, queue_id: int, gaps: Gaps) -> None:
        """Replace a queue's gaps. Its units keep their ranks."""
        queue = self._topics[topic][queue_id]
        queue.min_offset, queue.next_offset = map(gaps.at_rank, queue.ranks)
        queue.gaps = gaps

    def trim(self, topic: str, queue_id: int, first_offset: int) -> None:
        """Advance the first offset of a queue. A later checkpoint removes the obsolete files."""
        queue = self._get(topic, queue_id)
        if queue is not None and queue.min_offset < first_offset:
            assert first_offset <= queue.next_offset
            rank = queue.gaps.rank(first_offset)
            if queue_file_name(rank) != queue_file_name(queue.ranks[0]):
                self._pending_trims[topic, queue_id] = rank
            queue.min_offset = first_offset

    def first_at(self, topic: str, queue_id: int, position: int) -> int:
        """Return the offset of the first message at or after this position.

        If there is no such message, return the queue's next offset.

        **Blocks** while reading a few pages of the files.
        """
        return self._search(topic, queue_id, lambda found: found >= position)

    def min_offset(self, topic: str, queue_id: int) -> int:
        """Return the first offset that can be looked up, or 0 if the queue was never used."""
        return self.bounds(topic, queue_id)[0]

    def next_offset(self, topic: str, queue_id: int) -> int:
        """Return the offset of the next unit, or 0 if the queue was never used."""
        queue = self._get(topic, queue_id)
        return queue.next_offset if queue else 0

    def bounds(self, topic: str, queue_id: int) -> tuple[int, int]:
        """Return `min_offset` and `next_offset` with a single lookup."""
        queue = self._topics.get(topic, _NO_QUEUES).get(queue_id)
        if queue is None:
            return 0, 0
        if queue.min_offset and self.archive is not None:
            return self.archive.min_offset(topic, queue_id, queue.min_offset), queue.next_offset
        return queue.min_offset, queue.next_offset

    def log_bounds(self, topic: str, queue_id: int) -> tuple[int, int]:
        """Like `bounds`, but for the messages that are in the log."""
        queue = self._get(topic, queue_id)
        return (queue.min_offset, queue.next_offset) if queue else (0, 0)

    def of_topic(self, topic: str) -> Mapping[int, ConsumeQueue]:
        """Return the topic's queues that have been used, keyed by id. Do not modify them."""
        return self._topics.get(topic, _NO_QUEUES)

    def offset_of(self, topic: str, queue_id: int, position: int) -> int | None:
        """Return the offset of the record at this log position, or None if it is not in the queue.

        Use this to validate a client-supplied position.
        """
        end = self.next_offset(topic, queue_id)
        offset = self.first_at(topic, queue_id, position)
        if offset < end and self.range(topic, queue_id, offset, 1).location()[0] == position:
            return offset
        return None

    def offset_by_time(
        self,
        stored_ms_of: Callable[[int], int],
        topic: str,
        queue_id: int,
        time_ms: int,
        boundary: Boundary = Boundary.LOWER,
    ) -> int:
        """Find the offset that corresponds to a timestamp, using binary search.

        With LOWER, return the queue's `next_offset` if all messages are older. With UPPER, return
        its `min_offset` if all messages are newer.

        `stored_ms_of` returns the store time of the record at a log position. It is called about
        twenty times, and its exceptions are propagated.
        """
        queue = self._get(topic, queue_id) or ConsumeQueue(0, 0)
        first = queue.min_offset
        archive = self.archive if first else None
        if boundary is Boundary.LOWER:
            offset = self._search(topic, queue_id, lambda found: stored_ms_of(found) >= time_ms)
            if offset > first or archive is None:
                return offset
            archived = archive.first_since(topic, queue_id, time_ms)
            return first if archived is None else min(archived, first)
        newer = self._search(topic, queue_id, lambda found: stored_ms_of(found) > time_ms)
        offset = queue.gaps.previous(newer)
        if offset >= first or archive is None:
            return max(first, offset)
        archived = archive.last_until(topic, queue_id, time_ms)
        return max(self.min_offset(topic, queue_id), archived or 0)

    def drop(self, topic: str) -> None:
        """Remove a deleted topic.

        Files that a checkpoint may need are set aside rather than removed. After a crash, the topic
        reappears until its deletion is replayed.

        **Blocks** while removing the files. **Raises** `FailStop` if a file operation fails.
        """
        if self._checkpoint is not None:
            for queue_id in self._topics.get(topic, {}):
                self._flush(topic, queue_id)
        for queue_id in self._topics.pop(topic, {}):
            queue = self._unflushed_queues.pop((topic, queue_id), None)
            if queue is not None:
                self._tail_bytes -= len(queue.tail)
            for starts in (self._pending_trims, self._checkpoint_trims):
                starts.pop((topic, queue_id), None)
        if not self._has_checkpoint:
            self._files.delete(topic)
            return
        unsynced, aside_path = self._files.take_unsynced(topic), self._files.next_aside(topic)
        if self._checkpoint is not None:
            self._checkpoint.record_set_aside(topic, aside_path, unsynced)
        self._files.set_aside(topic)

    def statistics(self) -> ConsumeQueuesStatistics:
        """Return the current statistics for metrics."""
        return ConsumeQueuesStatistics(
            queues=sum(map(len, self._topics.values())),
            tail_bytes=self._tail_bytes,
            open_files=self._files.open_files,
            unsynced_files=self._files.unsynced_files,
            flushes=self._flushes,
        )

    def close(self) -> None:
        """Close the files and discard the tails, which are rebuilt at the next startup.

        If a file is damaged, the next startup rebuilds everything.
        """
        self._files.close()
        if self._files.is_damaged:
            remove_checksums(self._files)

    def _get(self, topic: str, queue_id: int) -> ConsumeQueue | None:
        queues = self._topics.get(topic)
        return queues.get(queue_id) if queues else None

    def _search(self, topic: str, queue_id: int, is_reached: Callable[[int], bool]) -> int:
        """Return the first offset in the log whose position is reached, or else the next offset."""
        queue = self._get(topic, queue_id)
        if queue is None:
            return 0

        def is_reached_at(rank: int) -> bool:
            unit = self._read(topic, queue_id, queue, rank, rank + 1)
            return is_reached(UNIT_LOCATION.unpack(unit)[0])

        first, end = queue.ranks
        return queue.gaps.at_rank(first + bisect_left(range(first, end), True, key=is_reached_at))

    def _read(self, topic: str, queue_id: int, queue: ConsumeQueue, first: int, end: int) -> bytes:
        """Return the units in a range of ranks."""
        tail_rank = queue.tail_rank
        tail_start, tail_end = (first - tail_rank) * UNIT.size, (end - tail_rank) * UNIT.size
        if tail_start >= 0:
            return bytes(queue.tail[tail_start:tail_end])
        file_units = self._files.read(topic, queue_id, first, min(end, tail_rank) - first)
        return file_units + queue.tail[:tail_end] if tail_end > 0 else file_units

    def _append(self, effect: IndexMessages) -> ConsumeQueue:
        topic, queue_id, first_offset = effect.topic, effect.queue_id, effect.first_offset
        queues = self._topics.setdefault(topic, {})
        queue = queues.get(queue_id)
        if queue is None:
            # If the log has been trimmed, a queue starts at its first remaining message.
            queue = ConsumeQueue(first_offset, first_offset, gaps=effect.initial_gaps)
            queues[queue_id] = queue
        indexed_count = queue.next_offset - first_offset
        assert indexed_count >= 0, (
            f"gap of {-indexed_count} offsets in topic {topic!r}, queue {queue_id}"
        )
        if units := effect.units[indexed_count * UNIT.size :]:
            if not queue.tail:
                self._unflushed_queues[topic, queue_id] = queue
            queue.tail += units
            queue.next_offset += len(units) // UNIT.size
            self._tail_bytes += len(units)
        return queue

    def _flush(self, topic: str, queue_id: int) -> None:
        """Write a queue's tail, if it has one, to the queue's files."""
        queue = self._unflushed_queues.get((topic, queue_id))
        if queue is None:
            return
        self._files.write(topic, queue_id, queue.tail_rank, bytes(queue.tail))
        self._tail_bytes -= len(queue.tail)
        queue.tail = bytearray()
        del self._unflushed_queues[topic, queue_id]
        self._flushes += 1
