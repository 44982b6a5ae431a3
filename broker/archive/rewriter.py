"""Replaces chunks on the leader, in order to compact topics and to merge small chunks.

Invariants: A new chunk is stored durably before one command records it and removes the chunks that
it replaces, so an interruption at any point loses nothing. Messages keep their offsets and their
log positions. A topic whose chunks cannot be stored does not hold up the other topics. A chunk that
cannot be read stays as it is, and the work continues around it until it can be read again.

See also: `compaction` decides which messages stay, and `merging` chooses the chunks.
"""

from collections import deque
from collections.abc import Container, Sequence
from typing import Final, NamedTuple

import structlog
import trio
from attrs import Factory, define, field

from dledger_py.archive.chunk_format import CHUNK_BYTES_TARGET, ChunkBuilder, Run
from dledger_py.archive.chunks import SCAN_BYTES, SCAN_MESSAGES
from dledger_py.broker.archive.compaction import NewestOffsets, Progress, new_spans
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.archive.lite_release import LiteRelease, Remainder
from dledger_py.broker.archive.merging import Policy, choose_merge, choose_policy, next_group
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state import archive as archive_table
from dledger_py.broker.state.archive import Chunk, ChunkId, PlacedSpan, Span
from dledger_py.broker.state.commands.archive import DropChunks, RecordChunk
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.chunk_runs import run_of
from dledger_py.ledger.errors import LedgerError

log = structlog.get_logger()

BYTES_PER_CALL: Final = CHUNK_BYTES_TARGET
"""The amount of work after which a call starts no further step."""

STEP_BYTES_MIN: Final = CHUNK_BYTES_TARGET // 32
"""The least work that storing a chunk counts for, because it waits for disks and other members."""

RETRY_INTERVAL_S: Final = 60.0
"""How long a topic or a chunk is left alone after a failure. The repair has time to fetch it."""


_Survivors = NewestOffsets | Remainder
"""Selects the messages that a rewritten chunk keeps."""


class _Outdated(Exception):
    """Refused: the state machine declined the replacement."""


class _FailedRead(NamedTuple):
    """The part of a chunk that could not be read."""

    chunk: Chunk
    span: Span
    offset: int
    retry_at: float


@define(eq=False)
class _Compaction:
    """One compaction of a topic. It continues over as many calls as it needs."""

    topic: str
    newest: NewestOffsets
    unread: deque[PlacedSpan]
    chunks: Sequence[Chunk]
    """The chunks that have not been rewritten yet."""


@define(eq=False)
class Rewriter:
    """Compacts topics and merges small chunks."""

    broker: BrokerContext
    needed_rows: int = field(default=0, init=False)
    """The number of rows of the archive's table for which a trim is waiting."""
    _topics: deque[str] = field(factory=deque, init=False)
    """The topics whose turn in the current round is not over."""
    _compaction: _Compaction | None = field(default=None, init=False)
    _compacted: set[str] = field(factory=set, init=False)
    """The topics that have been compacted in this round. They continue with merging."""
    _progress: dict[str, Progress] = field(factory=dict, init=False)
    _retry_at: dict[str, float] = field(factory=dict, init=False)
    _unreadable: dict[ChunkId, _FailedRead] = field(factory=dict, init=False)
    _settled: dict[str, tuple[int, Policy]] = field(factory=dict, init=False)
    """The size of each topic's chunks, and the policy, when there was last nothing to do."""
    _done_bytes: int = field(default=0, init=False)
    _lite: LiteRelease = field(
        default=Factory(lambda self: LiteRelease(self.broker), takes_self=True), init=False
    )

    async def run(self) -> bool:
        """Do the next part of the work, and return whether to continue without a pause."""
        self._done_bytes = 0
        if not self._topics:
            self._start_round()
        while self._topics and self._done_bytes < BYTES_PER_CALL and self.broker.leadership.leads:
            topic = self._topics[0]
            try:
                is_finished = await self._step(topic)
            except ArchiveUnavailable as error:
                self._give_up(topic, error)  # The next round works around the chunk.
                if self.broker.archive.health.failure("read"):
                    return False  # The bucket may also fail for the next topic.
            except (StoreFailed, LedgerError, _Outdated) as error:
                self._give_up(topic, error)
                self._retry_at[topic] = trio.current_time() + RETRY_INTERVAL_S
                return False  # The next topic could make the trims wait for the same timeout.
            else:
                if is_finished:
                    self._topics.popleft()
            await trio.lowlevel.checkpoint()
        if not self._topics:
            await self._retry_unreadable()
        return bool(self._topics)

    def _give_up(self, topic: str, error: Exception) -> None:
        log.warning("archive.rewrite_failed", topic=topic, reason=str(error))
        self._compaction = None
        self._topics.popleft()

    async def _retry_unreadable(self) -> None:
        """Repeat the failed reads that are due, oldest first, until one of them fails again."""
        for chunk, span, offset, retry_at in list(self._unreadable.values()):
            if retry_at > trio.current_time():
                return
            del self._unreadable[chunk.id]
            if chunk.id in self.broker.state.archive:
                try:
                    await self._read(chunk, span, offset)
                except ArchiveUnavailable:
                    return
                # Compactions have ignored the chunk, so the next one starts from the beginning.
                self._progress.pop(chunk.topic, None)
                self._settled.pop(chunk.topic, None)

    def _start_round(self) -> None:
        archive, now = self.broker.state.archive, trio.current_time()
        topics, policy = archive.topics(), self._policy()
        self._compacted.clear()
        self._retry_at = {topic: at for topic, at in self._retry_at.items() if at > now}
        self._progress = {topic: item for topic, item in self._progress.items() if topic in topics}
        self._settled = {
            topic: settled
            for topic, settled in self._settled.items()
            if settled == (archive.size_bytes(topic), policy)
        }
        self._topics.extend(sorted(topics - self._settled.keys() - self._retry_at.keys()))

    def _policy(self) -> Policy:
        """Choose the policy. Merging must do its utmost before abandoned backlogs are given up."""
        margin = archive_table.ROWS_MAX // 5 if self.broker.keeps_unfinished else 0
        return choose_policy(self.broker.state.archive, self.needed_rows + margin)

    async def _step(self, topic: str) -> bool:
        """Read or replace at most one chunk's worth. Return whether the topic's turn is over."""
        archive = self.broker.state.archive
        if topic == LITE_INDEX and topic not in self._compacted:
            await self._release_lite_messages()
            return False
        if self._compaction is None and topic not in self._compacted:
            self._compaction = self._plan_compaction(topic)
        if self._compaction is not None:
            await self._compact(self._compaction)
            return False
        policy = self._policy()
        if group := choose_merge(archive, topic, policy, self._unreadable):
            if not self._has_room(sum(chunk.disk_bytes for chunk in group)):
                return True
            await self._replace(group, None)
        elif topic not in self._compacted:  # A compaction may have left keys for the next one.
            self._settled[topic] = archive.size_bytes(topic), policy
        return not group

    def _has_room(self, size_bytes: int) -> bool:
        """Check that a second copy causes no shortage, either here or on a majority."""
        disk = self.broker.disk
        if (own := disk.own_space()) is None:
            return True
        return min(own.room_bytes, disk.majority_room_bytes()) >= disk.floor_bytes + size_bytes

    async def _release_lite_messages(self) -> None:
        """Remove the finished messages from one chunk of the lite index."""
        if (remainder := await self._lite.next_remainder()) is None:
            self._compacted.add(LITE_INDEX)
        elif not remainder.offsets or (
            remainder.chunk.id not in self._unreadable
            and self._has_room(remainder.chunk.disk_bytes // 2)
        ):
            await self._replace([remainder.chunk], remainder)

    def _plan_compaction(self, topic: str) -> _Compaction | None:
        state, unreadable = self.broker.state, self._unreadable
        rule = state.retention_rule(topic)
        if rule is None or not rule.compacted:
            return None
        progress = self._progress.setdefault(topic, Progress())
        if not (spans := new_spans(state.archive, topic, progress.seen_until, unreadable)):
            return None
        chunks = [chunk for chunk in state.archive.of_topic(topic) if chunk.id not in unreadable]
        return _Compaction(topic, NewestOffsets(dict(progress.postponed)), deque(spans), chunks)

    async def _compact(self, compaction: _Compaction) -> None:
        archive, newest = self.broker.state.archive, compaction.newest
        progress = self._progress[compaction.topic]
        if compaction.unread:
            span, chunk = compaction.unread.popleft()
            offset = progress.seen_until.get(span.queue_id, 0)
            while offset < span.next_offset and chunk.id in archive and not newest.is_full:
                runs, offset = await self._read(chunk, span, offset)
                await self.broker.run_in_thread(newest.add, runs)
            if newest.is_full:
                compaction.unread.clear()
            return
        chunks = [
            chunk
            for chunk in compaction.chunks
            if chunk.id in archive and (progress.postponed or newest.may_shrink(chunk))
        ]
        if chunks:
            group = next_group(archive, chunks)
            if await self._replace(group, newest):
                compaction.chunks = chunks[len(group) :]
            return
        progress.seen_until |= newest.read_until
        progress.postponed = newest.postponed
        self._compaction = None
        self._compacted.add(compaction.topic)

    async def _replace(self, group: Sequence[Chunk], newest: _Survivors | None) -> bool:
        """Replace chunks with one that has neither their expired nor their superseded messages.

        Return False, without storing anything, if one of them has been dropped in the meantime.
        """
        broker, table, topic = self.broker, self.broker.state.archive, group[0].topic
        builder = ChunkBuilder(topic)
        placed = [(span, chunk) for chunk in group for span in chunk.spans]
        if isinstance(newest, Remainder) and not newest.offsets:
            placed = []
        for span, chunk in sorted(placed, key=lambda item: item[0]):
            offset = table.expired_offset(topic, span.queue_id)
            while offset < span.next_offset and chunk.id in table:
                runs, offset = await self._read(chunk, span, offset)
                in_flight = self._in_flight(topic, span.queue_id) if newest else ()
                await broker.run_in_thread(_copy, runs, builder, newest, in_flight)
        removed = sum(chunk.messages for chunk in group) - builder.messages
        if newest is not None and not removed:
            return True
        replaced = tuple(chunk.id for chunk in group)
        self._done_bytes += STEP_BYTES_MIN
        async with broker.archive.writing:
            if not all(chunk_id in table for chunk_id in replaced):
                return False
            command: RecordChunk | DropChunks
            if builder.messages:
                chunk = await self._store(builder, all(chunk.pending_only for chunk in group))
                command = RecordChunk(stamped_ms=broker.now_ms(), chunk=chunk, replaces=replaced)
            else:  # Compaction cannot be switched off, so no change of the rule matters.
                command = DropChunks(
                    stamped_ms=broker.now_ms(), rules_version=table.rules_version, chunks=replaced
                )
            if isinstance(newest, Remainder) and not self._lite.is_current:
                return False
            await broker.proposer.commit(command)
        if any(chunk_id in table for chunk_id in replaced):
            raise _Outdated("the topic's chunks have changed")
        log.info("archive.rewritten", topic=topic, chunks=len(group), removed_messages=removed)
        return True

    async def _store(self, builder: ChunkBuilder, pending_only: bool) -> Chunk:
        archive = self.broker.archive
        built = await self.broker.run_in_thread(builder.finish, archive.next_id())
        writer = await archive.store(built, local=pending_only or not archive.has_bucket)
        return Chunk.of(built.summary, writer, pending_only=pending_only)

    async def _read(self, chunk: Chunk, span: Span, offset: int) -> tuple[list[Run], int]:
        """Return a portion of a span that takes milliseconds to process, and the next offset."""
        try:
            runs = await self.broker.archive.run_read(self._read_portion, chunk, span, offset)
        except ArchiveUnavailable:
            retry_at = trio.current_time() + RETRY_INTERVAL_S
            self._unreadable[chunk.id] = _FailedRead(chunk, span, offset, retry_at)
            raise
        self._done_bytes += sum(len(run.records) for run in runs)
        return runs, runs[-1].first_offset + len(runs[-1].stored_ms)

    def _read_portion(self, chunk: Chunk, span: Span, offset: int) -> list[Run]:
        runs, messages, size_bytes = [], 0, 0
        with self.broker.archive.open(chunk, nowait=False) as reader:
            for run in reader.runs(span.queue_id, offset):
                runs.append(run)
                messages += len(run.stored_ms)
                size_bytes += len(run.records)
                if messages >= SCAN_MESSAGES or size_bytes >= SCAN_BYTES:
                    break
        return runs

    def _in_flight(self, topic: str, queue_id: int) -> set[int]:
        offsets: set[int] = set()
        for (_group, _topic, popped_queue_id), queue in self.broker.state.pops.of_topic(topic):
            if popped_queue_id == queue_id:
                offsets.update(queue.order.held)
                for checkpoint in queue.checkpoints.values():
                    offsets.update(checkpoint.in_flight())
        return offsets


def _copy(
    runs: Sequence[Run],
    builder: ChunkBuilder,
    newest: _Survivors | None,
    in_flight: Container[int],
) -> None:
    for run in runs:
        for kept in (run,) if newest is None else newest.survivors(run, in_flight):
            builder.add(run_of(kept.queue_id, kept.first_offset, kept.units, kept.records))
