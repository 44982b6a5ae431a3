"""Commands that record, replace and drop chunks, and that expire a topic's oldest messages.

Invariants: A repeated or outdated proposal deletes nothing that the current state needs. A topic's
rule cannot expire a pending message: one that is in flight, delayed, or in an open transaction.

See also: `state.archive` holds the table, and `commands.log` trims the log.
"""

from collections.abc import Sequence

from attrs import frozen

from dledger_py.broker.state import archive, names
from dledger_py.broker.state.archive import Chunk, ChunkId, count_rows
from dledger_py.broker.state.commands.log import QueueStart, outdated_rules
from dledger_py.broker.state.commands.pops import trim_pops
from dledger_py.broker.state.effects import ChunksChanged, Effect, TrimQueues
from dledger_py.broker.state.feature_level import ARCHIVE, LITE_ARCHIVE
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordChunk:
    """Add a chunk that is stored durably, and atomically remove the chunks that it replaces."""

    stamped_ms: int
    chunk: Chunk
    replaces: tuple[ChunkId, ...] = ()

    def apply(self, tables: Tables, position: int) -> Applied:
        if tables.archive.get(self.chunk.id) == self.chunk:
            return Applied(Done(changed=False))
        if declined := self.check(tables):
            return Applied(declined)
        replaced = [tables.archive.chunks[chunk_id] for chunk_id in self.replaces]
        for chunk in replaced:
            tables.archive.remove(chunk.id)
        tables.archive.add(self.chunk)
        changed = ChunksChanged(recorded=(self.chunk.id,), dropped=self.replaces)
        return Applied(Done(changed=True), [changed, *_trim_pops(tables, replaced)])

    def check(self, tables: Tables) -> Declined | None:
        """Return the reason why the chunk cannot be recorded, or None."""
        chunk, table = self.chunk, tables.archive
        if not tables.feature_level.has(ARCHIVE):
            return _below_level()
        if not chunk.is_well_formed() or len(set(self.replaces)) != len(self.replaces):
            return Declined(reason=Reason.INVALID_SETTING, detail="the chunk has invalid ranges")
        is_lite = chunk.topic == names.LITE_INDEX and tables.feature_level.has(LITE_ARCHIVE)
        if chunk.topic not in tables.topics and not is_lite:
            detail = f"topic {chunk.topic!r} does not exist"
            return Declined(reason=Reason.UNKNOWN_TOPIC, detail=detail)
        if conflict := self._conflict(tables):
            return Declined(reason=Reason.OUTDATED, detail=conflict)
        freed_rows = count_rows(table.chunks[chunk_id] for chunk_id in self.replaces)
        return lack_of_rows(tables, count_rows((chunk,)) - freed_rows)

    def _conflict(self, tables: Tables) -> str | None:
        """Return the reason why the chunk does not fit the current state, or None."""
        chunk, table = self.chunk, tables.archive
        if chunk.id <= table.highest_id:
            return "a chunk with the same or a higher id has been recorded"
        if tables.deletions.deleted_after(chunk.topic, chunk.first_position):
            return f"topic {chunk.topic!r} has been deleted and re-created"
        for span in chunk.spans:
            if span.next_offset > tables.queues.next_offset(chunk.topic, span.queue_id):
                return f"queue {span.queue_id} ends before offset {span.next_offset}"
        for chunk_id in self.replaces:
            replaced = table.get(chunk_id)
            if replaced is None or replaced.topic != chunk.topic:
                return "a chunk that it replaces is not recorded for the topic"
        if not table.overlapping(chunk) <= set(self.replaces):
            return "the chunk overlaps a recorded chunk"
        if table.has_expired(chunk):
            return "all messages of the chunk have expired"
        return None


@frozen(kw_only=True)
class DropChunks:
    """Remove chunks in which no message is needed. Chunks that are not recorded are ignored."""

    stamped_ms: int
    rules_version: int
    chunks: tuple[ChunkId, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        found = map(tables.archive.get, dict.fromkeys(self.chunks))
        dropped = [chunk for chunk in found if chunk is not None]
        topics = (chunk.topic for chunk in dropped)
        if declined := outdated_rules(tables, self.rules_version, topics):
            return Applied(declined)
        if not dropped:
            return Applied(Done(changed=False))
        for chunk in dropped:
            tables.archive.remove(chunk.id)
        changed = ChunksChanged(dropped=tuple(chunk.id for chunk in dropped))
        return Applied(Done(changed=True), [changed, *_trim_pops(tables, dropped)])


@frozen(kw_only=True)
class ExpireMessages:
    """Advance the first offsets of queues, both in the archive and in the log.

    No queue advances past its first pending message. Chunks whose messages have all expired are
    removed.
    """

    stamped_ms: int
    rules_version: int
    queues: tuple[QueueStart, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(ARCHIVE):
            return Applied(_below_level())
        topics = (topic for topic, _queue_id, _first in self.queues)
        if declined := outdated_rules(tables, self.rules_version, topics):
            return Applied(declined)
        starts: list[QueueStart] = []
        dropped: list[ChunkId] = []
        for topic, queue_id, requested in self.queues:
            first = min(requested, first_pending_offset(tables, topic, queue_id, self.stamped_ms))
            if first > tables.archive.expired_offset(topic, queue_id):
                dropped += tables.archive.expire(topic, queue_id, first)
                starts.append((topic, queue_id, first))
        effects: list[Effect] = []
        if trimmed_queues := tables.queues.trim(starts):
            effects.append(TrimQueues(trimmed_queues))
        if dropped:
            effects.append(ChunksChanged(dropped=tuple(dropped)))
        effects += trim_pops(tables, [(topic, queue_id) for topic, queue_id, _first in starts])
        return Applied(Done(changed=bool(starts)), effects)


@frozen(kw_only=True)
class AbandonChunks:
    """Give up the chunks up to this id that have not been recorded, so that they become garbage."""

    stamped_ms: int
    up_to: ChunkId

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(ARCHIVE):
            return Applied(_below_level())
        if self.up_to <= tables.archive.highest_id:
            return Applied(Done(changed=False))
        tables.archive.highest_id = self.up_to
        return Applied(Done(changed=True), [ChunksChanged()])


def first_pending_offset(tables: Tables, topic: str, queue_id: int, now_ms: int) -> int:
    """Return the offset of a queue's first pending message, or its next offset if there is none."""
    offsets = [tables.queues.next_offset(topic, queue_id)]
    if topic in DELAY_TOPICS:
        offsets.append(tables.moves.cursor(topic, queue_id))
    if topic == names.HALF_TOPIC and (half := tables.transactions.lowest_offset()) is not None:
        offsets.append(half)
    for (_group, _topic, popped_queue_id), queue in tables.pops.of_topic(topic):
        if popped_queue_id == queue_id and (first := queue.first_needed_offset(now_ms)) is not None:
            offsets.append(first)
    return min(offsets)


def lack_of_rows(tables: Tables, added_rows: int) -> Declined | None:
    """Decline a command if the archive's table cannot grow by this number of rows."""
    if tables.archive.has_room(added_rows, tables.feature_level):
        return None
    detail = f"the archive table is full ({archive.ROWS_MAX} rows)"
    return Declined(reason=Reason.TABLE_FULL, detail=detail)


def _trim_pops(tables: Tables, removed: Sequence[Chunk]) -> list[Effect]:
    return trim_pops(
        tables, [(chunk.topic, span.queue_id) for chunk in removed for span in chunk.spans]
    )


def _below_level() -> Declined:
    return Declined(reason=Reason.FORBIDDEN, detail=f"the archive needs feature level {ARCHIVE}")
