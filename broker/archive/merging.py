"""Chooses neighbouring chunks of a topic that one chunk can replace. This module does no I/O.

Every trim adds a chunk for each topic with a rule, however few messages it has. Merging keeps the
number of chunks proportional to the amount of data.

Invariants: While the table has plenty of room, a merged chunk is at least twice as large as any
chunk that it replaces, unless messages have expired. The number of times that a message is
rewritten is therefore logarithmic. When a trim waits for rows, any two neighbours that fit into one
chunk are merged. No group contains an excluded chunk, or has one between its chunks.
"""

from collections.abc import Container, Sequence
from typing import Final, NamedTuple

from attrs import evolve

from dledger_py.archive.chunk_format import CHUNK_BYTES_TARGET
from dledger_py.broker.state import archive as archive_table
from dledger_py.broker.state.archive import Archive, Chunk, ChunkId, Span

CHUNKS_MIN: Final = 8  # Merging fewer chunks would save too little for the cost of rewriting them.
CHUNKS_MAX: Final = 64  # This bounds the number of requests to the bucket for one merge.

CROWDED_SHARE: Final = 0.5
"""The share of the table's rows from which saving rows is worth more rewriting."""


class Policy(NamedTuple):
    """Describes the merges that are worth their cost."""

    chunks_min: int
    growth_min: float
    """The size of the merged chunk, relative to the largest chunk that it replaces."""
    merges_pending: bool
    """Whether to merge chunks of pending messages, which could otherwise be dropped one by one."""


RELAXED: Final = Policy(CHUNKS_MIN, 2.0, merges_pending=False)
CROWDED: Final = Policy(2, 1.5, merges_pending=True)
FULL: Final = Policy(2, 1.0, merges_pending=True)


def choose_policy(archive: Archive, needed_rows: int) -> Policy:
    """Return the policy for a table in which the next trim needs this number of rows."""
    if archive.rows + needed_rows > archive_table.ROWS_MAX:
        return FULL
    return CROWDED if archive.used_share >= CROWDED_SHARE else RELAXED


def choose_merge(
    archive: Archive, topic: str, policy: Policy = RELAXED, excluded: Container[ChunkId] = ()
) -> Sequence[Chunk]:
    """Return the oldest chunks that are worth merging, or no chunks."""
    chunks = archive.of_topic(topic)
    for start in range(len(chunks) - policy.chunks_min + 1):
        group = _fitting(chunks[start : start + CHUNKS_MAX], policy, excluded)
        while len(group) >= policy.chunks_min:
            sizes = [chunk.size_bytes for chunk in group]
            if policy.growth_min * max(sizes) > sum(sizes):
                group = group[: sizes.index(max(sizes))]
            elif _are_adjacent(archive, group):
                return group
            else:
                group = group[:-1]
    return ()


def next_group(archive: Archive, chunks: Sequence[Chunk]) -> Sequence[Chunk]:
    """Return as many of the first chunks as one chunk can replace. That is at least one."""
    group = _fitting(chunks[:CHUNKS_MAX], RELAXED, ())
    while len(group) > 1 and not _are_adjacent(archive, group):
        group = group[:-1]
    return group or chunks[:1]


def _fitting(
    chunks: Sequence[Chunk], policy: Policy, excluded: Container[ChunkId]
) -> Sequence[Chunk]:
    size_bytes = 0
    for count, chunk in enumerate(chunks):
        size_bytes += chunk.size_bytes
        is_separate = chunk.id in excluded or (chunk.pending_only and not policy.merges_pending)
        if is_separate or size_bytes > CHUNK_BYTES_TARGET:
            return chunks[:count]
    return chunks


def _are_adjacent(archive: Archive, group: Sequence[Chunk]) -> bool:
    """Check that no other chunk has messages between those of the group in any queue."""
    merged: dict[int, Span] = {}
    for span in sorted(span for chunk in group for span in chunk.spans):
        first = merged.get(span.queue_id, span)
        merged[span.queue_id] = first._replace(next_offset=span.next_offset)
    outline = evolve(group[0], spans=tuple(merged.values()))
    return archive.overlapping(outline) <= {chunk.id for chunk in group}
