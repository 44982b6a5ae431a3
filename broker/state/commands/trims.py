"""The command that archives and deletes messages from feature level 6 onwards.

Invariants: Chunks are recorded in the same step in which their messages leave the log, so a chunk
is never recorded without its trim, nor a trim without its chunk. The command carries what the
leader assumed, and deletes nothing that an earlier entry has made necessary in the meantime.

See also: `state.needs` defines what is needed, and `retention.archiver` proposes the command.
"""

from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from attrs import frozen

from dledger_py.broker.state import needs
from dledger_py.broker.state.archive import Chunk, ChunkId, count_rows
from dledger_py.broker.state.commands.archive import (
    DropChunks,
    ExpireMessages,
    RecordChunk,
    lack_of_rows,
)
from dledger_py.broker.state.commands.log import QueueStart, TrimLog, outdated_rules
from dledger_py.broker.state.effects import Effect
from dledger_py.broker.state.feature_level import ARCHIVE
from dledger_py.broker.state.needs import Range
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


class QueueTrim(NamedTuple):
    """The messages of one queue that leave the log."""

    topic: str
    queue_id: int
    first_offset: int
    """The queue's first offset in the log when the leader planned the trim."""
    next_offset: int
    """The queue's first offset in the log after the trim."""
    archived: tuple[Range, ...] = ()
    """The offsets that the topic's new chunk contains. The other messages are deleted."""

    def archives_all(self, tables: Tables) -> bool:
        """Check that the trim deletes no message, so that it depends on no rule and no consumer."""
        gaps = tables.queues.gaps(self.topic, self.queue_id)
        return self.archived == gaps.remove_from([(self.first_offset, self.next_offset)])

    def loses_pending(self, tables: Tables, now_ms: int) -> bool:
        """Check whether the trim would delete a pending message."""
        within = self.first_offset, self.next_offset
        return any(
            needs.count_within(self.archived, (start, end)) < end - start
            for start, end in needs.pending_ranges(
                tables, self.topic, self.queue_id, within, now_ms
            )
        )


@frozen(kw_only=True)
class TrimMessages:
    """Record chunks, remove their ranges from the log, and delete messages that have expired.

    If anything that the leader assumed has changed, the whole command is declined. Only `expired`
    and `dropped` are instead applied as far as the pending messages allow, because a consumer that
    keeps popping old messages would otherwise prevent all deletions.
    """

    stamped_ms: int
    rules_version: int
    consumed: tuple[QueueStart, ...] = ()
    """The offsets that every consumer group of the topic must still have reached."""
    chunks: tuple[Chunk, ...] = ()
    """The new chunks in the order of their ids, at most one per topic."""
    queues: tuple[QueueTrim, ...] = ()
    index: int = 0
    position: int = 0
    """The last entry that is deleted and its end, as in `TrimLog`."""
    expired: tuple[QueueStart, ...] = ()
    """The new first readable offsets."""
    dropped: tuple[ChunkId, ...] = ()
    """The chunks that have expired, but that follow a pending message."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if declined := self.check(tables):
            return Applied(declined)
        stamped_ms, version = self.stamped_ms, self.rules_version
        starts = tuple((queue.topic, queue.queue_id, queue.next_offset) for queue in self.queues)
        trim = TrimLog(
            stamped_ms=stamped_ms, index=self.index, position=self.position, queues=starts
        )
        expire = ExpireMessages(stamped_ms=stamped_ms, rules_version=version, queues=self.expired)
        unneeded = tuple(without_pending(tables, self.dropped, stamped_ms))
        drop = DropChunks(stamped_ms=stamped_ms, rules_version=version, chunks=unneeded)
        results = [
            *(
                RecordChunk(stamped_ms=stamped_ms, chunk=chunk).apply(tables, position)
                for chunk in self.chunks
            ),
            trim.trim(tables),
            expire.apply(tables, position),
            drop.apply(tables, position),
        ]
        effects: list[Effect] = [effect for result in results for effect in result.effects]
        return Applied(Done(changed=Done(changed=True) in (r.reply for r in results)), effects)

    def check(self, tables: Tables) -> Declined | None:
        """Return the reason why the command does not fit the state, or None if it does."""
        if not tables.feature_level.has(ARCHIVE):
            detail = f"the archive needs feature level {ARCHIVE}"
            return Declined(reason=Reason.FORBIDDEN, detail=detail)
        if not self._chunks_match_queues():
            detail = "the chunks do not contain the archived ranges"
            return Declined(reason=Reason.INVALID_SETTING, detail=detail)
        if declined := outdated_rules(tables, self.rules_version, self._deletes_from(tables)):
            return declined
        if conflict := self._conflict(tables):
            return Declined(reason=Reason.OUTDATED, detail=conflict)
        for chunk in self.chunks:
            if declined := RecordChunk(stamped_ms=self.stamped_ms, chunk=chunk).check(tables):
                return declined
        return lack_of_rows(tables, count_rows(self.chunks))

    def _deletes_from(self, tables: Tables) -> Iterator[str]:
        """Yield the topics in which the command deletes messages."""
        yield from (queue.topic for queue in self.queues if not queue.archives_all(tables))
        yield from (topic for topic, _queue_id, _first in self.expired)
        yield from (chunk.topic for chunk in map(tables.archive.get, self.dropped) if chunk)

    def _chunks_match_queues(self) -> bool:
        stored = {
            (chunk.topic, span.queue_id): (span.first_offset, span.next_offset, span.messages)
            for chunk in self.chunks
            for span in chunk.spans
        }
        archived = {
            (topic, queue_id): (ranges[0][0], ranges[-1][1], needs.count_within(ranges, (a, b)))
            for topic, queue_id, a, b, ranges in self.queues
            if ranges
        }
        return (
            stored == archived
            and len({chunk.topic for chunk in self.chunks}) == len(self.chunks)
            and all(left.id < right.id for left, right in pairwise(self.chunks))
        )

    def _conflict(self, tables: Tables) -> str | None:
        for topic, queue_id, offset in self.consumed:
            consumed = needs.consumed_offset(tables, topic, queue_id)
            if consumed is not None and consumed < offset:
                return f"a consumer group needs topic {topic!r} from an earlier offset"
        for queue in self.queues:
            if tables.queues.min_offset(queue.topic, queue.queue_id) != queue.first_offset:
                return f"topic {queue.topic!r} has been trimmed or deleted"
            if queue.loses_pending(tables, self.stamped_ms):
                return f"more messages of topic {queue.topic!r} are pending"
        return None


def without_pending(tables: Tables, chunk_ids: tuple[ChunkId, ...], now_ms: int) -> list[ChunkId]:
    """Return those of the recorded chunks whose spans contain no pending message."""
    chunks = [chunk for chunk in map(tables.archive.get, chunk_ids) if chunk is not None]
    pending = {
        queue: needs.pending_ranges(tables, *queue, (0, tables.queues.min_offset(*queue)), now_ms)
        for queue in {(chunk.topic, span.queue_id) for chunk in chunks for span in chunk.spans}
    }
    return [
        chunk.id
        for chunk in chunks
        if not any(
            needs.count_within(
                pending[chunk.topic, span.queue_id], (span.first_offset, span.next_offset)
            )
            for span in chunk.spans
        )
    ]
