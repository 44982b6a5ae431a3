"""Records which chunks hold the messages that are kept after the log has been trimmed.

A *chunk* is an immutable file or object with messages of one topic. For each of its queues, it has
a *span*: the range of offsets from its first message to its last. A span may have gaps, and there
may be gaps between spans and before the start of the log.

Invariants: The spans of a queue do not overlap. Chunks are recorded in the order of their ids, so a
chunk whose id is at most `Archive.highest_id` and that is not in the table will never be in it. A
queue's expired offset never decreases, and a chunk is removed when all its messages have expired.
The table is bounded.

See also: `commands.archive` changes this table, and `archive.chunk_format` defines the chunks.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, KeysView
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from attrs import define, field, frozen

from dledger_py.archive.chunk_format import ChunkId as ChunkId
from dledger_py.archive.chunk_format import ChunkSummary
from dledger_py.broker.state.feature_level import FeatureLevel
from dledger_py.broker.state.rule_changes import RuleChanges
from dledger_py.limits import has_room

ROWS_MAX: Final = 1_000_000
"""The limit on rows, counting one per chunk and one per span.

docs/reference/limits.md translates it into bytes. The limit affects the results of commands,
so raising it requires a new feature level.

Archiving cannot refuse a topic's messages, so any topic may use the table's reserve. The leader
instead refuses sends to the topics that exceed their share.
"""

WARNING_SHARE: Final = 0.7
"""The share of the rows from which operators are warned. Merging tries to stay below half."""

FULL_SHARE: Final = 0.9
"""The share of the rows above which the leader gives up abandoned backlogs."""


class Span(NamedTuple):
    """The messages of one queue in a chunk."""

    queue_id: int
    first_offset: int
    next_offset: int
    """The offset after the last message."""
    messages: int
    """The number of messages. It is less than the length of the range if the span has gaps."""
    size_bytes: int
    """The total size of the records."""


@frozen(kw_only=True)
class Chunk:
    """Describes one chunk."""

    id: ChunkId
    topic: str
    writer: int = 0
    """Identifies the folder in the bucket that holds the chunk, or is 0 if the chunk is local."""
    pending_only: bool = False
    """Whether the chunk holds only the messages that were pending when it was written."""
    size_bytes: int
    """The size of the file or object."""
    index_bytes: int
    checksum: int
    first_position: int
    """The lowest log position of any record."""
    end_position: int
    """The highest log position of any record, plus 1."""
    oldest_ms: int
    newest_ms: int
    """The highest store timestamp of any message."""
    spans: tuple[Span, ...]
    """The spans, sorted by queue id."""

    @classmethod
    def of(cls, summary: ChunkSummary, writer: int = 0, *, pending_only: bool = False) -> Chunk:
        """Describe an encoded chunk."""
        queues = summary.queues.values()
        return cls(
            id=summary.chunk_id,
            topic=summary.topic,
            writer=writer,
            pending_only=pending_only,
            size_bytes=summary.size_bytes,
            index_bytes=summary.index_bytes,
            checksum=summary.checksum,
            first_position=min(queue.first_position for queue in queues),
            end_position=max(queue.last_position for queue in queues) + 1,
            oldest_ms=min(queue.oldest_ms for queue in queues),
            newest_ms=max(queue.newest_ms for queue in queues),
            spans=tuple(
                Span(
                    queue.queue_id,
                    queue.first_offset,
                    queue.next_offset,
                    queue.messages,
                    queue.record_bytes,
                )
                for queue in queues
            ),
        )

    @property
    def in_bucket(self) -> bool:
        """Whether the chunk is in the bucket. Otherwise, every member has a copy."""
        return self.writer != 0

    @property
    def disk_bytes(self) -> int:
        """The space that the chunk takes on each member's disk."""
        return self.index_bytes if self.in_bucket else self.size_bytes

    @property
    def messages(self) -> int:
        """The number of messages, including those that have expired."""
        return sum(span.messages for span in self.spans)

    def is_well_formed(self) -> bool:
        """Check that the ranges are not empty, and that the spans are sorted."""
        return (
            bool(self.spans)
            and self.size_bytes > 0
            and 0 <= self.first_position < self.end_position
            and all(left.queue_id < right.queue_id for left, right in pairwise(self.spans))
            and all(
                min(span) >= 0 and 0 < span.messages <= span.next_offset - span.first_offset
                for span in self.spans
            )
        )


PlacedSpan = tuple[Span, Chunk]
"""A span, and the chunk that it belongs to."""


@define
class _TopicChunks:
    """The chunks of one topic, indexed by offset and by position."""

    by_position: list[Chunk] = field(factory=list)
    by_queue: dict[int, list[PlacedSpan]] = field(factory=dict)
    size_bytes: int = 0
    highest_ends: list[int] | None = field(default=None, eq=False)
    """For each item of `by_position`, the highest end position so far. It is built on demand."""

    def at_position(self, position: int) -> list[Chunk]:
        if self.highest_ends is None:
            ends = (chunk.end_position for chunk in self.by_position)
            self.highest_ends = list(accumulate(ends, max))
        start = bisect_right(self.highest_ends, position)
        stop = bisect_right(self.by_position, position, key=lambda chunk: chunk.first_position)
        return [chunk for chunk in self.by_position[start:stop] if position < chunk.end_position]


@define
class Archive:
    """The recorded chunks, and the offsets below which each queue's messages have expired."""

    highest_id: ChunkId = ChunkId(0, 0)
    """The highest id that has ever been recorded or abandoned."""
    rules_version: int = 0
    """Counts the changes that can make a topic keep more messages. A command that deletes messages
    carries the version that its proposer saw, and is declined if a later change concerns it.
    """
    rule_changes: RuleChanges = field(factory=RuleChanges)
    chunks: dict[ChunkId, Chunk] = field(factory=dict)
    """All chunks, in the order of their ids."""
    rows: int = 0
    disk_bytes: int = 0
    _topics: dict[str, _TopicChunks] = field(factory=dict)
    _expired: dict[str, dict[int, int]] = field(factory=dict)

    def __contains__(self, chunk_id: tuple[int, int]) -> bool:
        return chunk_id in self.chunks

    def get(self, chunk_id: tuple[int, int]) -> Chunk | None:
        """Return a recorded chunk, or None."""
        return self.chunks.get(ChunkId(*chunk_id))

    def is_garbage(self, chunk_id: tuple[int, int]) -> bool:
        """Check whether a chunk is not recorded and can never be recorded."""
        return chunk_id <= self.highest_id and chunk_id not in self.chunks

    @property
    def used_share(self) -> float:
        """The share of the table's rows that are in use."""
        return self.rows / ROWS_MAX

    @property
    def is_over_limit(self) -> bool:
        """Whether the table is using its reserve."""
        return self.rows > ROWS_MAX

    def has_room(self, added_rows: int, level: FeatureLevel) -> bool:
        """Check whether the table can grow by this number of rows. It can always shrink."""
        return added_rows <= max(0, level.capacity(ROWS_MAX) - self.rows)

    def exceeds_share(self, topic: str) -> bool:
        """Check whether the table is over its limit, and this topic is a cause."""
        if self.rows <= ROWS_MAX or (chunks := self._topics.get(topic)) is None:
            return False
        used = len(chunks.by_position) + sum(map(len, chunks.by_queue.values()))
        return not has_room(ROWS_MAX, total=self.rows, used=used)

    def topics(self) -> KeysView[str]:
        """Return the topics that have chunks. Do not keep the result across an await."""
        return self._topics.keys()

    def of_topic(self, topic: str) -> tuple[Chunk, ...]:
        """Return a topic's chunks, sorted by their first position."""
        chunks = self._topics.get(topic)
        return () if chunks is None else tuple(chunks.by_position)

    def size_bytes(self, topic: str) -> int:
        """Return the total size of a topic's chunks."""
        chunks = self._topics.get(topic)
        return 0 if chunks is None else chunks.size_bytes

    def at_position(self, position: int) -> list[Chunk]:
        """Return the chunks of all topics whose range contains a log position."""
        return [chunk for chunks in self._topics.values() for chunk in chunks.at_position(position)]

    def expired_offset(self, topic: str, queue_id: int) -> int:
        """Return the offset below which messages must not be read, even if a chunk has them."""
        offsets = self._expired.get(topic)
        return 0 if offsets is None else offsets.get(queue_id, 0)

    def first_offset(self, topic: str, queue_id: int) -> int | None:
        """Return a queue's first readable offset in the archive, or None if there is none."""
        if topic not in self._topics or (placed := self.find(topic, queue_id, 0)) is None:
            return None
        return max(placed[0].first_offset, self.expired_offset(topic, queue_id))

    def next_offset(self, topic: str, queue_id: int) -> int:
        """Return the offset after a queue's last archived or expired message, or 0."""
        spans = self._spans(topic, queue_id)
        return max(spans[-1][0].next_offset if spans else 0, self.expired_offset(topic, queue_id))

    def find(self, topic: str, queue_id: int, offset: int) -> PlacedSpan | None:
        """Return the first span that has a readable message at or after `offset`, or None."""
        return next(self.spans(topic, queue_id, offset), None)

    def spans(self, topic: str, queue_id: int, offset: int = 0) -> Iterator[PlacedSpan]:
        """Yield the spans that have readable messages at or after `offset`, in offset order.

        Do not keep the iterator across an await.
        """
        spans = self._spans(topic, queue_id)
        offset = max(offset, self.expired_offset(topic, queue_id))
        for index in range(bisect_right(spans, offset, key=_next_offset), len(spans)):
            yield spans[index]

    def overlapping(self, chunk: Chunk) -> set[ChunkId]:
        """Return the recorded chunks with a span that overlaps one of this chunk's spans."""
        ids = set()
        for span in chunk.spans:
            spans = self._spans(chunk.topic, span.queue_id)
            start = bisect_right(spans, span.first_offset, key=_next_offset)
            stop = bisect_left(spans, span.next_offset, key=_first_offset)
            ids |= {other.id for _span, other in spans[start:stop]}
        return ids

    def has_expired(self, chunk: Chunk) -> bool:
        """Check whether all messages of a chunk have expired."""
        return all(
            span.next_offset <= self.expired_offset(chunk.topic, span.queue_id)
            for span in chunk.spans
        )

    def add(self, chunk: Chunk) -> None:
        """Record a chunk that overlaps no other chunk."""
        self.chunks[chunk.id] = chunk
        self.highest_id = max(self.highest_id, chunk.id)
        self.rows += count_rows((chunk,))
        self.disk_bytes += chunk.disk_bytes
        chunks = self._topics.setdefault(chunk.topic, _TopicChunks())
        insort(chunks.by_position, chunk, key=_position_order)
        chunks.size_bytes += chunk.size_bytes
        chunks.highest_ends = None
        for span in chunk.spans:
            insort(chunks.by_queue.setdefault(span.queue_id, []), (span, chunk), key=_next_offset)

    def remove(self, chunk_id: ChunkId) -> None:
        """Remove a recorded chunk."""
        chunk = self.chunks.pop(chunk_id)
        self.rows -= count_rows((chunk,))
        self.disk_bytes -= chunk.disk_bytes
        chunks = self._topics[chunk.topic]
        index = bisect_left(chunks.by_position, _position_order(chunk), key=_position_order)
        del chunks.by_position[index]
        chunks.size_bytes -= chunk.size_bytes
        chunks.highest_ends = None
        for span in chunk.spans:
            spans = chunks.by_queue[span.queue_id]
            del spans[bisect_left(spans, span.next_offset, key=_next_offset)]
            if not spans:
                del chunks.by_queue[span.queue_id]
        if not chunks.by_position:
            del self._topics[chunk.topic]

    def expire(self, topic: str, queue_id: int, offset: int) -> tuple[ChunkId, ...]:
        """Raise a queue's expired offset. Remove the chunks that this empties, and return them."""
        previous = self.expired_offset(topic, queue_id)
        assert offset > previous
        self._expired.setdefault(topic, {})[queue_id] = offset
        spans = self._spans(topic, queue_id)
        start = bisect_right(spans, previous, key=_next_offset)
        stop = bisect_right(spans, offset, key=_next_offset)
        emptied = tuple(chunk.id for _span, chunk in spans[start:stop] if self.has_expired(chunk))
        for chunk_id in emptied:
            self.remove(chunk_id)
        return emptied

    def drop_topic(self, topic: str) -> tuple[ChunkId, ...]:
        """Remove a deleted topic's chunks, and return them."""
        self._expired.pop(topic, None)
        chunks = self._topics.pop(topic, _TopicChunks()).by_position
        self.rows -= count_rows(chunks)
        self.disk_bytes -= sum(chunk.disk_bytes for chunk in chunks)
        return tuple(self.chunks.pop(chunk.id).id for chunk in chunks)

    def expired_rows(self) -> list[tuple[str, int, int]]:
        """Return sorted rows of (topic, queue id, expired offset)."""
        return [
            (topic, *row)
            for topic in sorted(self._expired)
            for row in sorted(self._expired[topic].items())
        ]

    def _spans(self, topic: str, queue_id: int) -> list[PlacedSpan]:
        chunks = self._topics.get(topic)
        return [] if chunks is None else chunks.by_queue.get(queue_id, [])


def count_rows(chunks: Iterable[Chunk]) -> int:
    """Return the number of rows that these chunks count for (see `ROWS_MAX`)."""
    return sum(1 + len(chunk.spans) for chunk in chunks)


def _position_order(chunk: Chunk) -> tuple[int, ...]:
    return chunk.first_position, *chunk.id


def _first_offset(placed: PlacedSpan) -> int:
    return placed[0].first_offset


def _next_offset(placed: PlacedSpan) -> int:
    return placed[0].next_offset
