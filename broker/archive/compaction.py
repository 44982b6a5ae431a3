"""Decides which archived messages of a compacted topic have been superseded.

As in RocketMQ's `CompactionLog.java`, a message's key is its whole `KEYS` property. A compaction
first finds the newest offset of each key among the messages that it has not seen before, and then
removes the earlier messages with these keys. This module does no I/O.

Invariants: A message is removed only if a later archived message in the same queue has the same
key. Messages without a key, and messages in flight, are kept. The messages of an unreadable chunk
supersede nothing. Memory is bounded by `KEYS_MAX`.

See also: `rewriter` reads and replaces the chunks.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import accumulate, groupby, pairwise
from typing import Final

from attrs import define, field

from dledger_py.archive.chunk_format import Run
from dledger_py.broker.formats import UNIT, UNIT_LOCATION
from dledger_py.broker.state.archive import Archive, Chunk, ChunkId, PlacedSpan
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import properties_of

KEYS_MAX: Final = 250_000
"""The number of keys at which a compaction stops reading new messages. They take about 30 MB."""

SMALL_TOPIC_BYTES: Final = 4 * 1024 * 1024
"""A topic up to this size is cheap to rewrite, so it is compacted whenever it has new chunks."""

NEW_SHARE_MIN: Final = 1 / 3
"""The share of a larger topic that must be new. A compaction may rewrite the whole topic, so this
limits the rewriting to three bytes for each new byte.
"""


@define
class Progress:
    """What the earlier compactions of a topic have done. A new leader starts again from nothing."""

    seen_until: dict[int, int] = field(factory=dict)
    """For each queue, the offset after the last message that has superseded its predecessors."""
    postponed: dict[bytes, int] = field(factory=dict)
    """The newest offsets of the keys whose older messages were in flight."""


def new_spans(
    archive: Archive, topic: str, seen_until: Mapping[int, int], unreadable: Container[ChunkId]
) -> list[PlacedSpan]:
    """Return the spans with new messages, or no spans if a compaction is not worth its cost yet.

    The queues take turns in the result, and the spans of each queue are in offset order.
    """
    spans = [
        span
        for chunk in archive.of_topic(topic)
        if chunk.id not in unreadable
        for span in chunk.spans
    ]
    ranked = [
        (rank, queue_id, placed)
        for queue_id in {span.queue_id for span in spans}
        for rank, placed in enumerate(archive.spans(topic, queue_id, seen_until.get(queue_id, 0)))
        if placed[1].id not in unreadable
    ]
    total_bytes = sum(span.size_bytes for span in spans)
    new_bytes = sum(span.size_bytes for _rank, _queue_id, (span, _chunk) in ranked)
    if total_bytes > SMALL_TOPIC_BYTES and new_bytes < NEW_SHARE_MIN * total_bytes:
        return []
    return [placed for _rank, _queue_id, placed in sorted(ranked, key=lambda item: item[:2])]


@define(eq=False)
class NewestOffsets:
    """The newest offset of each key that one compaction has read."""

    by_key: dict[bytes, int]
    read_until: dict[int, int] = field(factory=dict)
    """For each queue with new messages, the offset after the last one that has been read."""
    postponed: dict[bytes, int] = field(factory=dict)

    @property
    def is_full(self) -> bool:
        return bool(self.read_until) and len(self.by_key) >= KEYS_MAX

    def add(self, runs: Iterable[Run]) -> None:
        """Read the next new messages of a queue."""
        for run in runs:
            for offset, key in enumerate(_keys(run, _places(run)), run.first_offset):
                if key is not None:
                    self.by_key[key] = offset
            self.read_until[run.queue_id] = run.first_offset + len(run.stored_ms)

    def may_shrink(self, chunk: Chunk) -> bool:
        """Check whether any of the new messages can supersede a message in this chunk."""
        return any(
            span.first_offset < self.read_until.get(span.queue_id, 0) for span in chunk.spans
        )

    def survivors(self, run: Run, in_flight: Container[int]) -> Iterator[Run]:
        """Yield the parts of a run that stay. `in_flight` contains offsets of the run's queue."""
        keys = enumerate(_keys(run, _places(run)), run.first_offset)
        return kept_runs(run, [self._stays(key, offset, in_flight) for offset, key in keys])

    def _stays(self, key: bytes | None, offset: int, in_flight: Container[int]) -> bool:
        if key is None or self.by_key.get(key, 0) <= offset:
            return True
        if offset in in_flight:
            self.postponed[key] = self.by_key[key]
            return True
        return False


def kept_runs(run: Run, stays: Iterable[bool]) -> Iterator[Run]:
    """Yield the parts of a run that stay, given whether each of its messages does."""
    places, end = _places(run), 0
    for is_kept, neighbours in groupby(stays):
        first, end = end, end + len(list(neighbours))
        if is_kept:
            yield Run(
                queue_id=run.queue_id,
                first_offset=run.first_offset + first,
                units=run.units[UNIT.size * first : UNIT.size * end],
                records=run.records[places[first] : places[end]],
                stored_ms=run.stored_ms[first:end],
            )


def _places(run: Run) -> list[int]:
    """Return where each record of a run starts, followed by the end of the last one."""
    sizes = (size for _position, size in UNIT_LOCATION.iter_unpack(run.units))
    return list(accumulate(sizes, initial=0))


def _keys(run: Run, places: list[int]) -> Iterator[bytes | None]:
    """Yield a digest of each message's queue and key, or None for a message without a key.

    The digest bounds the memory per key. It has 128 bits, so different keys do not collide.
    """
    salt = run.queue_id.to_bytes(4, "big")
    for start, end in pairwise(places):
        key = properties.find(properties_of(run.records, start, end - start), properties.KEYS)
        yield blake2b(salt + key.encode(), digest_size=16).digest() if key else None
