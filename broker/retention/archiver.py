"""Trims the log at feature level 6, after copying the messages that must stay into the archive.

A trim proceeds in steps of about one segment:

1. Plan which offsets of each queue leave the log, and which of them a rule keeps or are pending.
2. Copy those into one chunk per topic, and store the chunks durably.
3. Commit `TrimMessages`, which records the chunks and trims the queues. The last command of the
   step deletes the entries, and is proposed only if all earlier ones were applied.

Invariants: Nothing is remembered between steps, so a crash, a new leader or an unknown outcome
costs only the work of one step. Whatever changes while a step waits is detected when its commands
are applied. The step is then planned again for the topics that remain.

See also: `rules` evaluates the rules, `copier` reads the log, and `docs/decisions/archive.md` gives
the reasons.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import nlargest
from itertools import pairwise
from typing import Final

import structlog
from attrs import define, evolve, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.retention.copier import ChunkTooLarge, Copier
from dledger_py.broker.retention.rules import Cuts, Rules, TopicCut
from dledger_py.broker.retention.unread_losses import Losses, UnreadLosses
from dledger_py.broker.state import archive, needs
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.commands.archive import first_pending_offset
from dledger_py.broker.state.commands.log import QueueStart
from dledger_py.broker.state.commands.trims import QueueTrim, TrimMessages, without_pending
from dledger_py.broker.state.names import LITE_INDEX, is_retry_topic
from dledger_py.broker.state.needs import Range
from dledger_py.broker.state.replies import Declined
from dledger_py.monitoring.samples import Pacer
from dledger_py.storage.chunk_format import CHUNK_BYTES_TARGET
from dledger_py.storage.formats import EMPTY, End

log = structlog.get_logger()

STEP_BYTES_MAX: Final = CHUNK_BYTES_TARGET * 5 // 4
"""The part of the log that one step copies from, which bounds its memory. A segment of the default
size fits, although its last entry exceeds that size.
"""

QUEUES_MAX: Final = 100
"""The number of queues at which a command is full. A topic is never split between commands."""

RANGES_MAX: Final = 1024
"""The number of archived ranges per topic and step. Beyond it, the smallest gaps are copied too."""

DROPPED_MAX: Final = 1000
"""The number of chunks of a topic that one command drops by id."""

ATTEMPTS_MAX: Final = 4
"""How often a step is planned in one check, if the state keeps changing under it."""


class TrimDelayed(Exception):
    """The log cannot be trimmed at present. Nothing was lost, and the next check tries again."""


@frozen(kw_only=True)
class _TopicTrim:
    """One topic's part of a step."""

    topic: str
    queues: tuple[QueueTrim, ...]
    consumed: tuple[QueueStart, ...]
    pending_only: bool
    chunk: Chunk | None = None


@define(eq=False)
class Archiver:
    """Archives and deletes messages on the leader.

    Its methods **raise** `LedgerError` if a command was refused or its outcome is unknown.
    """

    broker: BrokerContext
    rules: Rules
    losses: UnreadLosses

    async def trim(self, trim_point: End) -> None:
        """Trim the log up to an applied entry. **Raises** `StoreFailed` and `TrimDelayed`."""
        contended: set[tuple[str, int]] = set()
        limit, conflicts = trim_point.position, 0
        while True:
            cuts = await self.rules.cuts()
            position, topics = await self._plan_step(cuts, limit, contended)
            ends = (*self.broker.ledger.log.boundaries, trim_point)
            end = [EMPTY, *(end for end in ends if end.position <= position)][-1]
            try:
                conflict = await self._run_step(cuts, topics, position, end)
            except MessagesTrimmed:
                conflict = "a topic was deleted or trimmed while it was being copied"
            except ChunkTooLarge as error:
                limit = self.broker.state.log_losses.in_log(error.position)
                continue
            if conflict is None and position == trim_point.position:
                return
            limit, conflicts = trim_point.position, 0 if conflict is None else conflicts + 1
            if conflicts >= ATTEMPTS_MAX:
                raise TrimDelayed(conflict)
            if conflict is not None:
                log.debug("retention.replanned", reason=conflict)
                contended |= await self._newly_pending(topics)

    async def expire(self) -> None:
        """Delete what the rules do not keep, and archived messages that are no longer pending."""
        state, pacer = self.broker.state, Pacer()
        cuts = await self.rules.cuts()
        batch: list[TrimMessages] = []
        for topic in sorted({*cuts.by_topic, *state.archive.topics()}):
            if command := self._plan_expiry(topic, cuts):
                batch.append(command)
            if sum(len(command.expired) + len(command.dropped) for command in batch) >= QUEUES_MAX:
                await self._commit_expiry(_combine(batch))
                batch = []
            await pacer.step(5 * len(state.queues.by_topic.get(topic, ())))
        if batch:
            await self._commit_expiry(_combine(batch))

    # --- trimming --------------------------------------------------------------------------------

    async def _plan_step(
        self, cuts: Cuts, limit: int, contended: set[tuple[str, int]]
    ) -> tuple[int, list[_TopicTrim]]:
        """Return the position at which the next step ends, and the plans of its topics."""
        topics, first_copied = await self._plan(cuts, limit, contended)
        if limit - first_copied <= STEP_BYTES_MAX:
            return limit, topics
        limit = first_copied + STEP_BYTES_MAX
        ends = (end.position for end in self.broker.ledger.log.boundaries)
        position = max((end for end in ends if first_copied < end <= limit), default=limit)
        return position, (await self._plan(cuts, position, contended))[0]

    async def _plan(
        self, cuts: Cuts, position: int, contended: set[tuple[str, int]]
    ) -> tuple[list[_TopicTrim], int]:
        """Plan a trim at a position. Also return the position of the first record to copy."""
        broker, state, pacer = self.broker, self.broker.state, Pacer()
        topics, first_copied = [], position
        for topic in sorted(state.queues.by_topic):
            cut, queue_ids = cuts.by_topic.get(topic), state.queues.queue_ids(topic)
            queues, pending_only = [], True
            for queue_id in queue_ids:
                await pacer.step(10)
                first = state.queues.min_offset(topic, queue_id)
                end = broker.queues.first_at(
                    topic, queue_id, state.log_losses.position_of(position)
                )
                if end <= first:
                    continue
                kept = end if cut is None else max(first, cut.first_archived(queue_id))
                pending_only &= kept >= end or is_retry_topic(topic)
                if (topic, queue_id) in contended:
                    kept = first
                pending = needs.pending_ranges(
                    state, topic, queue_id, (first, min(kept, end)), broker.now_ms()
                )
                ranges = needs.union([*pending, (kept, end)])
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
                        queues=tuple(queues),
                        consumed=() if cut is None else cut.consumed,
                        pending_only=pending_only,
                    )
                )
        return topics, first_copied

    async def _run_step(
        self, cuts: Cuts, topics: Sequence[_TopicTrim], position: int, end: End
    ) -> str | None:
        """Copy, store and commit. Return the reason if any topic could not be trimmed."""
        broker = self.broker
        copied = [queue for topic in topics for queue in topic.queues if queue.archived]
        if not copied:
            return await self._commit_step(cuts, topics, position, end)
        if broker.state.archive.rows + len(topics) + len(copied) > archive.ROWS_MAX:
            raise TrimDelayed(f"the archive table is full ({archive.ROWS_MAX} rows)")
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
                ]
            )
            chunks = {
                topic.topic: Chunk.of(content.summary, writer, pending_only=topic.pending_only)
                for topic, content, writer in zip(archived, built, writers, strict=True)
            }
            topics = [evolve(topic, chunk=chunks.get(topic.topic)) for topic in topics]
            return await self._commit_step(cuts, topics, position, end)

    async def _commit_step(
        self, cuts: Cuts, topics: Sequence[_TopicTrim], position: int, end: End
    ) -> str | None:
        broker, losses = self.broker, Losses()
        readers = await self.losses.find_readers()
        lite_losses = await self.losses.count_lite(position)
        batches, conflict = list(_batches(topics)), None
        try:
            for batch in batches:
                commands = [self._command(cuts)]
                for topic in batch:
                    command = evolve(
                        commands[0],
                        consumed=topic.consumed,
                        chunks=() if topic.chunk is None else (topic.chunk,),
                        queues=topic.queues,
                    )
                    # Leave out a topic that has changed, so that the others' chunks are not wasted.
                    if declined := command.check(broker.state):
                        conflict = declined.detail
                    else:
                        commands.append(command)
                command = _combine(commands)
                if batch is batches[-1] and conflict is None:
                    command = evolve(command, index=end.index, position=end.position)
                if not command.queues and not command.index:
                    continue
                batch_losses = self.losses.count_trimmed(readers, command.queues)
                if any(queue.topic == LITE_INDEX for queue in command.queues):
                    batch_losses.update(lite_losses)
                if isinstance(reply := await broker.proposer.commit(command), Declined):
                    conflict = reply.detail
                else:
                    losses.update(batch_losses)
        finally:
            self.losses.report(losses)
        return conflict

    async def _newly_pending(self, topics: Iterable[_TopicTrim]) -> set[tuple[str, int]]:
        """Return the queues in which consumers are popping from the planned range.

        The next attempt copies their whole range, because they would overtake any smaller plan.
        """
        broker, pacer, queues = self.broker, Pacer(), set()
        for queue in (queue for topic in topics for queue in topic.queues):
            if queue.loses_pending(broker.state, broker.now_ms()):
                queues.add((queue.topic, queue.queue_id))
            await pacer.step()
        return queues

    # --- expiry ----------------------------------------------------------------------------------

    def _plan_expiry(self, topic: str, cuts: Cuts) -> TrimMessages | None:
        state, command = self.broker.state, self._command(cuts)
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

    async def _commit_expiry(self, command: TrimMessages) -> None:
        readers, state = await self.losses.find_readers(), self.broker.state
        ends = {(topic, queue_id): end for topic, queue_id, end in command.expired}
        for chunk in filter(None, map(state.archive.get, command.dropped)):
            for span in chunk.spans:
                queue = chunk.topic, span.queue_id
                ends[queue] = max(ends.get(queue, 0), span.next_offset)
        unread = self.losses.find_unread(readers, ends)
        if isinstance(reply := await self.broker.proposer.commit(command), Declined):
            log.debug("retention.replanned", reason=reply.detail)  # The next check tries again.
        else:
            self.losses.report(self.losses.count_deleted(unread))

    def _command(self, cuts: Cuts) -> TrimMessages:
        return TrimMessages(stamped_ms=self.broker.now_ms(), rules_version=cuts.rules_version)


def _combine(commands: Sequence[TrimMessages]) -> TrimMessages:
    """Combine the commands for different topics into one."""
    return evolve(
        commands[0],
        consumed=tuple(item for command in commands for item in command.consumed),
        chunks=tuple(item for command in commands for item in command.chunks),
        queues=tuple(item for command in commands for item in command.queues),
        expired=tuple(item for command in commands for item in command.expired),
        dropped=tuple(item for command in commands for item in command.dropped),
    )


def _batches(topics: Iterable[_TopicTrim]) -> Iterator[list[_TopicTrim]]:
    """Divide the topics between commands. There is at least one, which may be empty."""
    batch: list[_TopicTrim] = []
    queues = 0
    for topic in topics:
        if queues >= QUEUES_MAX:
            yield batch
            batch, queues = [], 0
        batch.append(topic)
        queues += len(topic.queues)
    yield batch


def _fewer_ranges(ranges: Sequence[Range], count: int) -> tuple[Range, ...]:
    """Return at most `count` ranges that cover the given ones, leaving the widest gaps."""
    if len(ranges) <= count:
        return tuple(ranges)
    gaps = ((left[1], right[0]) for left, right in pairwise(ranges))
    widest = sorted(nlargest(count - 1, gaps, key=lambda gap: gap[1] - gap[0]))
    starts = (ranges[0][0], *(gap[1] for gap in widest))
    return tuple(zip(starts, (*(gap[0] for gap in widest), ranges[-1][1]), strict=True))
