"""Trims the log, after copying the messages that must stay into the archive.

A trim proceeds in steps of about one segment:

1. Plan which offsets of each queue leave the log, and which of them a rule keeps or are pending.
2. Copy those into one chunk per topic, and store the chunks durably.
3. Commit `TrimMessages`, which records the chunks and trims the queues. The last command of the
   step deletes the entries, and is proposed only if all topics have been trimmed.

Invariants:
- Each step is planned from the replicated state, so a crash, a new leader or an unknown outcome
  costs only the work of one step.
- Whatever changes while a step waits is detected when its commands are applied. A change or a
  failed upload affects only its own topic, and the step is planned again for those that remain.
- A change costs a topic at most one chunk per step. The next chunk has the topic's whole range, so
  it depends on no rule and no consumer.
- A step that frees at least twice what it copies may use the space that is reserved for consumers,
  and segments from which nothing is copied never wait for space.

See also: `rules` evaluates the rules, `copier` reads the log, and `docs/decisions/archive.md` gives
the reasons.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from heapq import nlargest
from itertools import pairwise
from typing import Final, NamedTuple

import structlog
from attrs import define, evolve, field, frozen

from dledger_py.archive.chunk_format import CHUNK_BYTES_TARGET
from dledger_py.broker.archive.errors import NoRoom, StoreFailed
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.retention import lite_messages
from dledger_py.broker.retention.copier import ChunkTooLarge, Copier
from dledger_py.broker.retention.rules import Cuts, TopicCut
from dledger_py.broker.retention.unfinished import Unfinished
from dledger_py.broker.retention.unread_losses import Losses, Readers, UnreadLosses
from dledger_py.broker.state import needs
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.commands.archive import first_pending_offset, lack_of_rows
from dledger_py.broker.state.commands.log import QueueStart
from dledger_py.broker.state.commands.trims import QueueTrim, TrimMessages, without_pending
from dledger_py.broker.state.feature_level import LITE_ARCHIVE
from dledger_py.broker.state.names import LITE_INDEX, is_retry_topic
from dledger_py.broker.state.needs import Range
from dledger_py.broker.state.replies import Declined
from dledger_py.monitoring.disk_space import COPIES_SHARE, TRIM_SHARE
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.offset_ranges import joined
from dledger_py.storage.formats import EMPTY, End

log = structlog.get_logger()

STEP_BYTES_MAX: Final = CHUNK_BYTES_TARGET * 5 // 4
"""The part of the log that one step copies from, which bounds its memory. A segment of the default
size fits, although its last entry exceeds that size.
"""

HALVINGS_MAX: Final = 6
"""How often failures halve the size of a step, down to about 1 MiB. A smaller chunk may get through
a slow link or a size limit. Every step that succeeds doubles the size again.
"""

QUEUES_MAX: Final = 100
"""The number of queues at which a command is full. A topic is never split between commands."""

RANGES_MAX: Final = 1024
"""The number of archived ranges per topic and step. Beyond it, the smallest gaps are copied too."""

DROPPED_MAX: Final = 1000
"""The number of chunks of a topic that one command drops by id."""

ATTEMPTS_MAX: Final = 4
"""How often one topic may be declined in a step before the check gives up. No change in the
state gets it declined that often.
"""


class TrimDelayed(Exception):
    """The log cannot be trimmed at present. Nothing was lost, and the next check tries again."""


class TableFull(TrimDelayed):
    """The archive's table has no room for the chunks of the next step."""

    def __init__(self, reason: str, needed_rows: int) -> None:
        super().__init__(reason)
        self.needed_rows = needed_rows


@frozen(kw_only=True)
class _TopicTrim:
    """One topic's part of a step."""

    topic: str
    deletion_position: int
    """The position at which the topic was last deleted."""
    queues: tuple[QueueTrim, ...]
    consumed: tuple[QueueStart, ...]
    pending_only: bool
    chunk: Chunk | None = None


class _Part(NamedTuple):
    """The command for one topic. It is combined with others before it is proposed."""

    topic: str
    command: TrimMessages


_NO_TOPIC: Final = ""
"""The name for a conflict that no topic has caused."""

_Conflicts = dict[str, str]
"""The topics that have changed since they were planned, each with a description of the change."""


@define(eq=False)
class Archiver:
    """Archives and deletes messages on the leader.

    Its methods **raise** `LedgerError` if a command was refused or its outcome is unknown.
    """

    broker: BrokerContext
    unfinished: Unfinished
    losses: UnreadLosses
    _halvings: int = field(default=0, init=False)
    _recorded_chunks: int = field(default=0, init=False)

    async def trim(self, trim_point: End) -> None:
        """Trim the log up to an applied entry. **Raises** `StoreFailed` and `TrimDelayed`."""
        try:
            await self._trim_in_steps(trim_point)
        except NoRoom:  # One segment may fit. Less would use up space without freeing any.
            for end in self.broker.ledger.log.boundaries:
                if end.position < trim_point.position:
                    await self._trim_in_steps(end)
            await self._trim_in_steps(trim_point)

    async def _trim_in_steps(self, trim_point: End) -> None:
        recorded_chunks = self._recorded_chunks
        while True:
            try:
                position = await self._trim_step(trim_point)
            except NoRoom:
                raise
            except StoreFailed:
                self._halvings = min(self._halvings + 1, HALVINGS_MAX)
                if recorded_chunks == self._recorded_chunks:
                    raise
                recorded_chunks = self._recorded_chunks
                continue  # The store has accepted other chunks since its last failure.
            self._halvings = max(self._halvings - 1, 0)
            if position == trim_point.position:
                return
            await self.expire()  # A backlog can take hours.

    async def expire(self) -> None:
        """Delete what the rules do not keep, and archived messages that are no longer pending."""
        state, yielder = self.broker.state, Yielder()
        cuts = await self.unfinished.cuts_for_expiry()
        parts = []
        for topic in sorted({*cuts.by_topic, *state.archive.topics()}):
            if command := self._plan_expiry(topic, cuts):
                parts.append(_Part(topic, command))
            await yielder.step(5 * len(state.queues.by_topic.get(topic, ())))
        readers = await self.losses.find_readers() if parts else {}
        for batch in _batches(parts):
            expired = (start for part in batch for start in part.command.expired)
            lite_end = next((end for topic, _id, end in expired if topic == LITE_INDEX), 0)
            lite_losses = await lite_messages.count_losses(self.broker, lite_end)
            # Otherwise a merge could upload a chunk in vain, or be counted as a loss.
            async with self.broker.archive.writing:
                await self._commit(batch, readers, lite_losses)  # The next check retries the rest.

    # --- trimming --------------------------------------------------------------------------------

    async def _reserve_share(self, cuts: Cuts, position: int) -> float:
        """Return the share of the floor that a step which ends here must leave free."""
        entry_log, disk = self.broker.ledger.log, self.broker.disk
        if disk.free_bytes > disk.floor_bytes + 2 * STEP_BYTES_MAX:
            return COPIES_SHARE
        # Nothing is freed before the end of a segment, which may take several steps.
        ends = (boundary.position for boundary in entry_log.boundaries)
        end = next((end for end in ends if end >= position), position)
        topics, _first_copied = await self._plan(cuts, end, ())
        sizes, copied_bytes = self.unfinished.rules.sizes, 0
        for queue in (queue for topic in topics for queue in topic.queues):
            for within in queue.archived:
                copied_bytes += await sizes.size_bytes(queue.topic, queue.queue_id, within)
        return TRIM_SHARE if 2 * copied_bytes <= end - entry_log.start.position else COPIES_SHARE

    async def _trim_step(self, trim_point: End) -> int:
        """Repeat a step until all topics have been trimmed, and return the position of its end."""
        attempts, contended, limit = Counter[str](), set[str](), trim_point.position
        while True:
            cuts = await self.unfinished.cuts_for_trim()
            limit, topics = await self._plan_step(cuts, limit, contended)
            ends = (*self.broker.ledger.log.boundaries, trim_point)
            end = [EMPTY, *(end for end in ends if end.position <= limit)][-1]
            try:
                conflicts = await self._run_step(cuts, topics, limit, end)
            except MessagesTrimmed:
                conflicts = self._deleted(topics)
            except ChunkTooLarge as error:
                limit = self.broker.state.log_losses.in_log(error.position)
                continue
            if not conflicts:
                return limit
            attempts.update(conflicts.keys())
            copied = {queue.topic for topic in topics for queue in topic.queues if queue.archived}
            for topic, reason in conflicts.items():
                if attempts[topic] >= ATTEMPTS_MAX:
                    raise TrimDelayed(reason)
                # A topic without a chunk gets a second chance, because its plan costs nothing.
                may_copy = topic != LITE_INDEX or self.broker.state.feature_level.has(LITE_ARCHIVE)
                if may_copy and (topic in copied or attempts[topic] > 1):
                    contended.add(topic)

    async def _plan_step(
        self, cuts: Cuts, limit: int, contended: Container[str]
    ) -> tuple[int, list[_TopicTrim]]:
        """Return the position at which the next step ends, and the plans of its topics."""
        topics, first_copied = await self._plan(cuts, limit, contended)
        step_bytes = STEP_BYTES_MAX >> self._halvings
        if limit - first_copied <= step_bytes:
            return limit, topics
        limit = first_copied + step_bytes
        ends = (end.position for end in self.broker.ledger.log.boundaries)
        position = max((end for end in ends if first_copied < end <= limit), default=limit)
        return position, (await self._plan(cuts, position, contended))[0]

    async def _plan(
        self, cuts: Cuts, position: int, contended: Container[str]
    ) -> tuple[list[_TopicTrim], int]:
        """Plan a trim at a position. Also return the position of the first record to copy.

        The whole range of the `contended` topics is copied. Expiry later deletes what is unneeded.
        """
        broker, state, yielder = self.broker, self.broker.state, Yielder()
        topics, first_copied = [], position
        for topic in sorted(state.queues.by_topic):
            cut, queue_ids = cuts.by_topic.get(topic), state.queues.queue_ids(topic)
            queues, pending_only, deletion_position = [], True, state.deletions.position(topic)
            for queue_id in queue_ids:
                await yielder.step(10)
                first = state.queues.min_offset(topic, queue_id)
                end = broker.queues.first_at(
                    topic, queue_id, state.log_losses.position_of(position)
                )
                if end <= first:
                    continue
                kept = end if cut is None else max(first, cut.first_archived(queue_id))
                pending_only &= kept >= end or is_retry_topic(topic)
                if topic in contended:
                    kept = first
                pending = needs.pending_ranges(
                    state, topic, queue_id, (first, min(kept, end)), broker.now_ms()
                )
                ranges = joined([*pending, (kept, end)])
                if topic == LITE_INDEX and ranges and topic not in contended:
                    ranges = await lite_messages.unfinished_ranges(
                        broker, ranges[0], STEP_BYTES_MAX
                    )
                archived = _fewer_ranges(ranges, max(1, RANGES_MAX // len(queue_ids)))
                archived = state.queues.gaps(topic, queue_id).remove_from(archived)
                queues.append(QueueTrim(topic, queue_id, first, end, archived))
                if archived:
                    unit = broker.queues.range(topic, queue_id, archived[0][0], 1)
                    first_copied = min(first_copied, state.log_losses.in_log(unit.location()[0]))
            if queues:
                topics.append(
                    _TopicTrim(
                        topic=topic,
                        deletion_position=deletion_position,
                        queues=tuple(queues),
                        consumed=() if cut is None else cut.consumed,
                        pending_only=pending_only,
                    )
                )
        return topics, first_copied

    async def _run_step(
        self, cuts: Cuts, topics: Sequence[_TopicTrim], position: int, end: End
    ) -> _Conflicts:
        """Copy, store and commit. If a chunk is not stored, commit the others before raising."""
        broker = self.broker
        copied = [queue for topic in topics for queue in topic.queues if queue.archived]
        if not copied:
            return await self._commit_step(cuts, topics, position, end)
        rows = len({queue.topic for queue in copied}) + len(copied)
        if declined := lack_of_rows(broker.state, rows):
            raise TableFull(declined.detail, rows)
        reserve_share = await self._reserve_share(cuts, position)
        builders = await Copier(broker).copy(copied)
        archived = [topic for topic in topics if topic.topic in builders]
        async with broker.archive.writing:
            work = [(builders[topic.topic], broker.archive.next_id()) for topic in archived]
            built = await broker.run_in_thread(
                lambda: [builder.finish(chunk_id) for builder, chunk_id in work]
            )
            writers = await broker.archive.store_all(
                [
                    (content, topic.pending_only or not broker.archive.has_bucket)
                    for topic, content in zip(archived, built, strict=True)
                ],
                reserve_share=reserve_share,
            )
            chunks = {
                topic.topic: Chunk.of(content.summary, writer, pending_only=topic.pending_only)
                for topic, content, writer in zip(archived, built, writers, strict=True)
                if not isinstance(writer, StoreFailed)
            }
            topics = [evolve(topic, chunk=chunks.get(topic.topic)) for topic in topics]
            if failures := [writer for writer in writers if isinstance(writer, StoreFailed)]:
                # The entries must stay, so trimming the topics without a chunk would free nothing.
                await self._commit_step(cuts, [t for t in topics if t.chunk], position, EMPTY)
                raise failures[0]
            return await self._commit_step(cuts, topics, position, end)

    async def _commit_step(
        self, cuts: Cuts, topics: Sequence[_TopicTrim], position: int, end: End
    ) -> _Conflicts:
        readers = await self.losses.find_readers()
        keeps_lite = LITE_INDEX in cuts.by_topic or any(
            topic.topic == LITE_INDEX and topic.chunk for topic in topics
        )
        lite_losses = Losses() if keeps_lite else await self.losses.count_lite(position)
        conflicts: _Conflicts = {}
        for batch in _batches(self._part(topic, cuts, end) for topic in topics):
            conflicts |= await self._commit(batch, readers, lite_losses)
        if conflicts or not end.index:
            return conflicts
        await lite_messages.keep_links(self.broker)
        command = evolve(self._command(), index=end.index, position=end.position)
        return await self._commit([_Part(_NO_TOPIC, command)], readers, lite_losses)

    def _part(self, topic: _TopicTrim, cuts: Cuts, end: End) -> _Part:
        chunks = () if topic.chunk is None else (topic.chunk,)
        command = evolve(self._command(), chunks=chunks, queues=topic.queues, position=end.position)
        if not all(queue.archives_all(self.broker.state) for queue in topic.queues):
            command = evolve(command, rules_version=cuts.rules_version, consumed=topic.consumed)
        return _Part(topic.topic, command)

    def _deleted(self, topics: Iterable[_TopicTrim]) -> _Conflicts:
        """Return the topics that have interrupted the copying. The next plan does not have them."""
        position_of = self.broker.state.deletions.position
        names = [item.topic for item in topics if position_of(item.topic) != item.deletion_position]
        reason = "a topic was deleted or trimmed while it was being copied"
        return dict.fromkeys(names or [_NO_TOPIC], reason)

    # --- expiry ----------------------------------------------------------------------------------

    def _plan_expiry(self, topic: str, cuts: Cuts) -> TrimMessages | None:
        state = self.broker.state
        command = TrimMessages(stamped_ms=self.broker.now_ms(), rules_version=cuts.rules_version)
        cut = cuts.by_topic.get(topic) or TopicCut(unneeded=state.queues.ends(topic))
        limits, expired = {}, []
        passed: dict[ChunkId, Chunk] = {}
        for queue_id in state.queues.queue_ids(topic):
            first = state.first_readable_offset(topic, queue_id)
            limit = cut.first_readable(queue_id, state.queues.min_offset(topic, queue_id))
            limits[queue_id] = max(first, limit)
            if limit <= first:
                continue
            pending = first_pending_offset(state, topic, queue_id, command.stamped_ms)
            if pending > first:
                expired.append((topic, queue_id, min(limit, pending)))
            for span, chunk in state.archive.spans(topic, queue_id, pending):
                if span.next_offset > limit:
                    break
                passed[chunk.id] = chunk
        droppable = tuple(
            chunk.id
            for chunk in passed.values()
            if all(span.next_offset <= limits[span.queue_id] for span in chunk.spans)
        )
        dropped = tuple(without_pending(state, droppable, command.stamped_ms)[:DROPPED_MAX])
        if not expired and not dropped:
            return None
        return evolve(command, consumed=cut.consumed, expired=tuple(expired), dropped=dropped)

    # --- committing ------------------------------------------------------------------------------

    async def _commit(
        self, parts: Sequence[_Part], readers: Readers, lite_losses: Losses
    ) -> _Conflicts:
        """Commit the parts that still fit the state, in order, and return the other topics."""
        state, conflicts, valid = self.broker.state, {}, []
        for part in parts:
            if declined := part.command.check(state):
                log.debug("retention.replanned", topic=part.topic, reason=declined.detail)
                conflicts[part.topic] = declined.detail
            else:
                valid.append(part)
        if not valid:
            return conflicts
        # The parts are valid under the current rules, so they can share the current version.
        command = _combine(self._command(), [part.command for part in valid])
        if (declined := await self._propose(command, readers, lite_losses)) is None:
            return conflicts
        if len(valid) == 1:
            return conflicts | {valid[0].topic: declined.detail}
        # A change was still being replicated. Find its topic, so that the others lose nothing.
        for half in (valid[: len(valid) // 2], valid[len(valid) // 2 :]):
            conflicts |= await self._commit(half, readers, lite_losses)
        return conflicts

    async def _propose(
        self, command: TrimMessages, readers: Readers, lite_losses: Losses
    ) -> Declined | None:
        """Commit one command, and report the unread messages that it has deleted."""
        ends = {(topic, queue_id): end for topic, queue_id, end in command.expired}
        for chunk in filter(None, map(self.broker.state.archive.get, command.dropped)):
            for span in chunk.spans:
                queue = chunk.topic, span.queue_id
                ends[queue] = max(ends.get(queue, 0), span.next_offset)
        unread = self.losses.find_unread(readers, ends)
        losses = self.losses.count_trimmed(readers, command.queues)
        if (LITE_INDEX, 0) in ends or any(queue.topic == LITE_INDEX for queue in command.queues):
            losses.update(lite_losses)
        self.losses.announce(losses, unread)
        if isinstance(reply := await self.broker.proposer.commit(command), Declined):
            return reply
        self._recorded_chunks += len(command.chunks)
        self.losses.report(losses + self.losses.count_deleted(unread))
        return None

    def _command(self) -> TrimMessages:
        """Return an empty command under the current rules."""
        version = self.broker.state.archive.rules_version
        return TrimMessages(stamped_ms=self.broker.now_ms(), rules_version=version)


def _combine(empty: TrimMessages, commands: Sequence[TrimMessages]) -> TrimMessages:
    """Combine the commands for different topics into one."""
    return evolve(
        empty,
        consumed=tuple(item for command in commands for item in command.consumed),
        chunks=tuple(item for command in commands for item in command.chunks),
        queues=tuple(item for command in commands for item in command.queues),
        index=commands[-1].index,
        position=commands[-1].position,
        expired=tuple(item for command in commands for item in command.expired),
        dropped=tuple(item for command in commands for item in command.dropped),
    )


def _batches(parts: Iterable[_Part]) -> Iterator[list[_Part]]:
    """Divide the topics between commands."""
    batch: list[_Part] = []
    size = 0
    for part in parts:
        batch.append(part)
        size += len(part.command.queues) + len(part.command.expired) + len(part.command.dropped)
        if size >= QUEUES_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _fewer_ranges(ranges: Sequence[Range], count: int) -> tuple[Range, ...]:
    """Return at most `count` ranges that cover the given ones, leaving the widest gaps."""
    if len(ranges) <= count:
        return tuple(ranges)
    gaps = ((left[1], right[0]) for left, right in pairwise(ranges))
    widest = sorted(nlargest(count - 1, gaps, key=lambda gap: gap[1] - gap[0]))
    starts = (ranges[0][0], *(gap[1] for gap in widest))
    return tuple(zip(starts, (*(gap[0] for gap in widest), ranges[-1][1]), strict=True))
