"""The consume queues: the log position of the record at each offset of each queue.

The newest units of a queue (its *tail*) are in memory, the rest in files.

Invariants: units can be read as soon as `index` returns. A queue's units are dense; indexing units
again changes nothing. A tail goes to the files when it has `TAIL_UNITS_MAX`, or when all tails
together exceed `TAILS_BYTES_MAX`, which bounds memory. Used by one thread only.

A start either begins with empty queues (`create`) and applies the whole log again, or continues
from a checkpoint (`open`) and applies the entries behind it.

See also: the files (`queue_files`), checkpoints (`checkpoints`), the records (`message_reader`).
The replicated state decides offsets (`state.queues`); this index follows it.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from pathlib import Path
from types import MappingProxyType
from typing import Final

from attrs import define, field, frozen

from dledger_py import native
from dledger_py.broker.formats import UNIT, UNIT_PLACE, UNITS_PER_FILE, queue_file_name
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.store.checkpoints import QueueCheckpoint, Reached, resume
from dledger_py.broker.store.queue_files import QueueFiles

TAIL_UNITS_MAX: Final = 512  # one write of 10 KiB: some ns a message
TAILS_BYTES_MAX: Final = 8 * 1024 * 1024
"""Reached by many quiet queues; then the oldest tail is written."""

FULL_TAILS_PER_ENTRY: Final = 8
"""Queues that get messages in turn fill up together, and a new file takes 0.2 ms. The other full
tails are written with a later message."""


class Boundary(Enum):
    """Which message a search by time returns."""

    LOWER = "LOWER"
    """The first message stored at that time or later."""
    UPPER = "UPPER"
    """The last message stored at that time or earlier."""


@frozen(kw_only=True)
class ConsumeQueuesStatistics:
    """A snapshot for metrics."""

    queues: int
    tail_bytes: int
    open_files: int
    unsynced_files: int
    """Written since the last checkpoint."""
    flushes: int


@define(eq=False)
class ConsumeQueue:
    """One queue: it holds the offsets `min_offset` <= offset < `next_offset`."""

    min_offset: int
    next_offset: int
    tail: bytearray = field(factory=bytearray)

    @property
    def tail_offset(self) -> int:
        """Units below are in the files."""
        return self.next_offset - len(self.tail) // UNIT.size


_NONE: Final[Mapping[int, ConsumeQueue]] = MappingProxyType({})


@define(eq=False)
class ConsumeQueues:
    """All queues of this member. Made by `create` or `open`."""

    _files: QueueFiles
    tail_units_max: int = TAIL_UNITS_MAX
    tails_bytes_max: int = TAILS_BYTES_MAX
    _topics: dict[str, dict[int, ConsumeQueue]] = field(factory=dict, init=False)
    _waiting: dict[tuple[str, int], ConsumeQueue] = field(factory=dict, init=False)
    """Queues with a tail, the oldest tail first."""
    _tail_bytes: int = field(default=0, init=False)
    _flushes: int = field(default=0, init=False)
    _checkpoint: QueueCheckpoint | None = field(default=None, init=False)
    _trimmed: dict[tuple[str, int], int] = field(factory=dict, init=False)
    """The first offsets of queues that were trimmed past a file since the last checkpoint began."""
    _outgrown: dict[tuple[str, int], int] = field(factory=dict, init=False)
    """The same, before the current checkpoint began."""
    _covered: bool = field(default=False, init=False)
    """Whether a start may need the files of a checkpoint."""

    @classmethod
    def create(cls, directory: Path) -> "ConsumeQueues":
        """Empty queues. Removes the files in the directory, since the log rebuilds them."""
        queues = cls(QueueFiles(directory))
        queues.clear()
        return queues

    @classmethod
    def open(
        cls, directory: Path, reached: Mapping[tuple[str, int], Reached], *, below: int
    ) -> "ConsumeQueues":
        """The queues as they were when a checkpoint began: see `resume`."""
        queues = cls(QueueFiles(directory))
        queues.resume(reached, below=below)
        return queues

    def resume(self, reached: Mapping[tuple[str, int], Reached], *, below: int) -> None:
        """Restore the queues of a checkpoint from its files; they must be empty before.

        `reached` says how far each queue reached when the checkpoint began, `below` the log
        position behind the last entry applied then. The caller applies later entries again; they
        overwrite their units in the files.

        **Blocks**: some 30 µs a queue. **Raises** `CannotResume` if the files do not match, and
        leaves them unchanged: then `clear`, and index the whole log again.
        """
        assert not self._topics, "units were indexed already"
        resume(self._files, reached, below)
        for (topic, queue_id), of_queue in reached.items():
            queue = ConsumeQueue(of_queue.min_offset, of_queue.next_offset)
            self._topics.setdefault(topic, {})[queue_id] = queue
        self._covered = True

    def clear(self) -> None:
        """Remove all queues and files. **Raises** `FailStop`."""
        assert self._checkpoint is None, "a checkpoint is under way"
        self._files.clear()
        self._topics.clear()
        self._waiting.clear()
        self._tail_bytes = 0
        self._trimmed.clear()
        self._covered = False

    def checkpoint(self) -> QueueCheckpoint:
        """Begin a checkpoint of the units indexed so far; see `checkpoints` for the next steps.

        One at a time: call `end_checkpoint` before the next.
        """
        assert self._checkpoint is None, "a checkpoint is under way"
        self._covered = True
        new = [
            (topic, queue_id, offset)
            for (topic, queue_id), queue in self._waiting.items()
            if (offset := queue.tail_offset) <= queue.min_offset or not offset % UNITS_PER_FILE
        ]
        self._checkpoint = QueueCheckpoint(self._files, list(self._waiting), self._flush, new)
        self._outgrown, self._trimmed = self._trimmed, {}
        return self._checkpoint

    def end_checkpoint(self) -> None:
        """End the current checkpoint; if it was not synced, the next one syncs its files.

        If it was released, remove files that hold only units trimmed before it began. **Raises**
        `FailStop`.
        """
        assert self._checkpoint is not None
        self._checkpoint.give_up_unless_synced()
        if self._checkpoint.released:
            for (topic, queue_id), first in self._outgrown.items():
                self._files.remove_below(topic, queue_id, first)
        else:
            self._trimmed = self._outgrown | self._trimmed
        self._outgrown = {}
        self._checkpoint = None

    def index(self, topic: str, queue_id: int, first_offset: int, units: bytes) -> None:
        """Append units to one queue, as `index_all` does."""
        self.index_all([IndexMessages(topic, queue_id, first_offset, units)])

    def index_all(self, effects: Sequence[IndexMessages]) -> None:
        """Append the units of one entry, which can be read at once. A queue occurs at most once.

        **Blocks**: for a write of some KiB into the page cache, once in 512 messages.
        **Durability**: none; the log has them. **Raises** `FailStop` if a write fails.
        """
        full_bytes, writes_left = self.tail_units_max * UNIT.size, FULL_TAILS_PER_ENTRY
        if native.compiled:
            effects, added_bytes = native.compiled.append_units(effects, self._topics, full_bytes)
            self._tail_bytes += added_bytes
        for effect in effects:
            queue = self._append(effect.topic, effect.queue_id, effect.first_offset, effect.units)
            if len(queue.tail) >= full_bytes and writes_left:
                writes_left -= 1
                self._flush(effect.topic, effect.queue_id)
        while self._tail_bytes > self.tails_bytes_max:
            self._flush(*next(iter(self._waiting)))

    def range(self, topic: str, queue_id: int, offset: int, limit: int) -> bytes:
        """At most `limit` units from `offset` on; none if it lies outside of the queue.

        **Blocks**: for a page of the file that is not in the page cache.
        """
        queue = self._get(topic, queue_id)
        if queue is None or not queue.min_offset <= offset < queue.next_offset:
            return b""
        end = min(offset + limit, queue.next_offset)
        tail_offset = queue.tail_offset
        from_tail, upto = (offset - tail_offset) * UNIT.size, (end - tail_offset) * UNIT.size
        if from_tail >= 0:
            return bytes(queue.tail[from_tail:upto])
        of_files = self._files.read(topic, queue_id, offset, min(end, tail_offset) - offset)
        return of_files + queue.tail[:upto] if upto > 0 else of_files

    def begin(self, topic: str, queue_id: int, offset: int) -> None:
        """Add an empty queue that begins at this offset."""
        of_topic = self._topics.setdefault(topic, {})
        assert queue_id not in of_topic
        of_topic[queue_id] = ConsumeQueue(offset, offset)

    def trim(self, topic: str, queue_id: int, first_offset: int) -> None:
        """Let a queue begin later. A later checkpoint removes its files."""
        queue = self._get(topic, queue_id)
        if queue is not None and queue.min_offset < first_offset:
            assert first_offset <= queue.next_offset
            if queue_file_name(first_offset) != queue_file_name(queue.min_offset):
                self._trimmed[topic, queue_id] = first_offset
            queue.min_offset = first_offset

    def first_at(self, topic: str, queue_id: int, position: int) -> int:
        """The first offset whose message is at this log position or behind it.

        The next offset if there is none. **Blocks**: for some pages of the files.
        """
        first, end = self.min_offset(topic, queue_id), self.next_offset(topic, queue_id)
        return _first(first, end, lambda offset: self._place(topic, queue_id, offset) >= position)

    def min_offset(self, topic: str, queue_id: int) -> int:
        """The first offset that can be looked up; 0 for a queue without messages."""
        queue = self._get(topic, queue_id)
        return queue.min_offset if queue else 0

    def next_offset(self, topic: str, queue_id: int) -> int:
        """The offset the next unit gets; 0 for a queue without messages."""
        queue = self._get(topic, queue_id)
        return queue.next_offset if queue else 0

    def of_topic(self, topic: str) -> Mapping[int, ConsumeQueue]:
        """The queues of a topic that have, or had, a message, by id. For reading only."""
        return self._topics.get(topic, _NONE)

    def offset_of(self, topic: str, queue_id: int, position: int) -> int | None:
        """The offset of the record at this log position; None if the queue has none there.

        So it also checks a position that a client named.
        """
        end = self.next_offset(topic, queue_id)
        found = self.first_at(topic, queue_id, position)
        if found < end and self._place(topic, queue_id, found) == position:
            return found
        return None

    def offset_by_time(
        self,
        stored_ms_of: Callable[[int], int],
        topic: str,
        queue_id: int,
        time_ms: int,
        boundary: Boundary = Boundary.LOWER,
    ) -> int:
        """The offset for a point in time; `stored_ms_of` returns the time of a log position.

        LOWER: the next offset if all messages are older. UPPER: the min offset if all are younger.
        It calls `stored_ms_of` some twenty times, and passes on what that raises.
        """
        first, end = self.min_offset(topic, queue_id), self.next_offset(topic, queue_id)

        def stored_ms(offset: int) -> int:
            return stored_ms_of(self._place(topic, queue_id, offset))

        if boundary is Boundary.LOWER:
            return _first(first, end, lambda offset: stored_ms(offset) >= time_ms)
        return max(first, _first(first, end, lambda offset: stored_ms(offset) > time_ms) - 1)

    def drop(self, topic: str) -> None:
        """Remove a deleted topic. **Blocks**: to remove its files. **Raises** `FailStop`.

        It sets files aside that a checkpoint may need: after a crash, the topic exists until its
        deletion is applied again.
        """
        if self._checkpoint is not None:
            for queue_id in self._topics.get(topic, {}):
                self._flush(topic, queue_id)
        for queue_id in self._topics.pop(topic, {}):
            waiting = self._waiting.pop((topic, queue_id), None)
            if waiting is not None:
                self._tail_bytes -= len(waiting.tail)
            for starts in (self._trimmed, self._outgrown):
                starts.pop((topic, queue_id), None)
        if not self._covered:
            self._files.delete(topic)
            return
        unsynced, place = self._files.take_unsynced(topic), self._files.next_aside(topic)
        if self._checkpoint is not None:
            self._checkpoint.moves(topic, place, unsynced)
        self._files.set_aside(topic)

    def statistics(self) -> ConsumeQueuesStatistics:
        """For metrics."""
        return ConsumeQueuesStatistics(
            queues=sum(map(len, self._topics.values())),
            tail_bytes=self._tail_bytes,
            open_files=self._files.open_files,
            unsynced_files=self._files.unsynced_files,
            flushes=self._flushes,
        )

    def close(self) -> None:
        """Close the files. Tails in memory are lost; the next start rebuilds them."""
        self._files.close()

    def _get(self, topic: str, queue_id: int) -> ConsumeQueue | None:
        of_topic = self._topics.get(topic)
        return of_topic.get(queue_id) if of_topic else None

    def _place(self, topic: str, queue_id: int, offset: int) -> int:
        position: int = UNIT_PLACE.unpack(self.range(topic, queue_id, offset, 1))[0]
        return position

    def _append(self, topic: str, queue_id: int, first_offset: int, units: bytes) -> ConsumeQueue:
        of_topic = self._topics.setdefault(topic, {})
        queue = of_topic.get(queue_id)
        if queue is None:
            # After retention, a queue begins with the first unit that the log still has.
            queue = of_topic[queue_id] = ConsumeQueue(first_offset, first_offset)
        known = queue.next_offset - first_offset
        assert known >= 0, f"queue {queue_id} of {topic!r}: no units for {-known} offsets"
        if units := units[known * UNIT.size :]:
            if not queue.tail:
                self._waiting[topic, queue_id] = queue
            queue.tail += units
            queue.next_offset += len(units) // UNIT.size
            self._tail_bytes += len(units)
        return queue

    def _flush(self, topic: str, queue_id: int) -> None:
        """Write a queue's tail to its file, if it has one."""
        queue = self._waiting.get((topic, queue_id))
        if queue is None:
            return
        self._files.write(topic, queue_id, queue.tail_offset, bytes(queue.tail))
        self._tail_bytes -= len(queue.tail)
        queue.tail = bytearray()
        del self._waiting[topic, queue_id]
        self._flushes += 1


def _first(first: int, end: int, holds: Callable[[int], bool]) -> int:
    """Binary search: the first offset from `first` for which `holds` is true; `end` if none."""
    while first < end:
        middle = (first + end) // 2
        if holds(middle):
            end = middle
        else:
            first = middle + 1
    return first
