"""Counts what a reset, or a copy of offsets, would repeat, skip and drop.

Invariants: The offsets and the command come from the functions that the change itself calls. A
count that runs out of time says so, and never reports fewer skipped messages than there are.

See also: docs/decisions/previews-of-resets.md.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

import trio
from attrs import define, evolve, field

from dledger_py.broker.admin.reset_plans import lite_move, plan_search, reset_command
from dledger_py.broker.admin.resets import check_lite_reset, copied_commits
from dledger_py.broker.admin.selected_messages import SelectedMessages, broadcasters, group_terms
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.jobs.replayed_retries import Replay, ReplayedRetries
from dledger_py.broker.message_states import leases
from dledger_py.broker.message_states.counter import Count, MessageCounter
from dledger_py.broker.message_states.lite_progress import (
    LOOKUP_STEPS,
    offset_in,
    offset_sums,
    scan_lite_topics,
)
from dledger_py.broker.message_states.queue_work import QueueWork
from dledger_py.broker.message_states.summaries import Stretch
from dledger_py.broker.pop.retry_queues import shown_priority
from dledger_py.broker.request_checks import (
    check_has_queue_offsets,
    check_not_unsubscribed,
    known_group,
    known_topic,
)
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.jobs import PurgeMessages
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import lite_queue_name
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.offset_ranges import Ranges, joined, outside
from dledger_py.remoting.commands.resets import (
    CloneOffsets,
    PreviewReset,
    QueueMove,
    ResetEffects,
    ResetOffsets,
)
from dledger_py.remoting.router import Refused, RequestContext, Response, handles

READING_S: Final = 0.7
"""How long each of a preview's three counts may read. A follower waits 3 s for the response."""


@define(eq=False)
class ResetPreviewHandler:
    """Responds from this member's state (code 59239)."""

    broker: BrokerContext
    counter: MessageCounter

    @handles(PreviewReset)
    async def preview(self, request: PreviewReset, context: RequestContext) -> Response[None]:
        """Count the effects of a reset or a copy. **Raises** what the change itself would."""
        state = self.broker.state
        known_topic(state, request.topic)
        is_lite_group = known_group(state, request.group).options.lite_parent == request.topic
        reset = ResetOffsets(
            group=request.group,
            topic=request.topic,
            timestamp=request.timestamp,
            queue_id=request.queue_id,
            offset=request.offset,
            lite_topic=request.lite_topic,
        )
        if request.src_group:
            effects = await self._of_copy(request, request.src_group)
        elif is_lite_group or request.lite_topic is not None:
            effects = await self._of_lite_reset(reset)
        else:
            effects = await self._of_reset(reset)
        return Response(body=encode_body(effects))

    async def _of_reset(self, request: ResetOffsets) -> ResetEffects:
        broker = self.broker
        try:
            offsets, searched = plan_search(broker, request)
        except Refused as error:  # Tools take any other code for a count that has failed.
            raise InvalidParameter(error.remark) from error
        for queue_id in searched:
            offsets[queue_id] = await self._offset_at(request.topic, queue_id, request.timestamp)
        command, is_stored = (
            reset_command(broker, request, offsets),
            broker.config.server_side_reset,
        )
        preview = _Preview(await self.counter.start(READING_S), request.group, request.topic)
        if is_stored and isinstance(command, PurgeMessages):
            return await preview.of_purge(command)
        return await preview.of_move(offsets, cancels_retries=is_stored)

    async def _of_copy(self, request: PreviewReset, source: str) -> ResetEffects:
        state, group, topic = self.broker.state, request.group, request.topic
        for name in (source, group):
            check_has_queue_offsets(state, name, topic)
        copy = CloneOffsets(
            src_group=source, dest_group=group, topic=topic, offline=request.offline
        )
        offsets = {
            queue_id: max(offset, state.first_readable_offset(topic, queue_id))
            for _group, _topic, queue_id, offset in copied_commits(self.broker, copy)
        }
        if offsets:
            check_not_unsubscribed(state, group, topic)
        preview = _Preview(await self.counter.start(READING_S), group, topic)
        return await preview.of_move(offsets, cancels_retries=False)

    async def _of_lite_reset(self, request: ResetOffsets) -> ResetEffects:
        state, name = self.broker.state, request.lite_topic
        is_bound = state.groups.options(request.group).lite_parent == request.topic
        if is_bound and name and state.lite_topics.get(request.topic, name) is None:
            return ResetEffects()  # The lite topic may be in another broker group.
        check_lite_reset(self.broker, request)
        index_offset = await self._offset_at(names.LITE_INDEX, 0, request.timestamp)
        deadline = trio.current_time() + 3 * READING_S
        return await _LitePreview(self.broker, request, index_offset, deadline).run()

    async def _offset_at(self, topic: str, queue_id: int, time_ms: int) -> int:
        await trio.lowlevel.checkpoint()
        if time_ms < 0:
            return self.broker.queues.next_offset(topic, queue_id)
        return await self.broker.stored_times.search(topic, queue_id, time_ms, Boundary.LOWER)


@define(eq=False)
class _Preview:
    """The counts for a group that consumes the queues of a topic."""

    count: Count
    group: str
    topic: str
    _is_complete: bool = field(default=True, init=False)

    @property
    def broker(self) -> BrokerContext:
        return self.count.counter.broker

    async def of_purge(self, purge: PurgeMessages) -> ResetEffects:
        state = self.broker.state
        effects = await self._of_queues(dict(purge.reset_to_end(state, self.topic).queues))
        copies = await self._pop_retries(purge.pop_retry_topics(state))
        return evolve(
            effects,
            skipped_copies=copies,
            dropped_retries=effects.dropped_retries + copies,
            kept_retries=await self._pull_retries(),
            are_retries_complete=self._is_complete and self.count.delayed.is_complete,
        )

    async def of_move(self, offsets: Mapping[int, int], *, cancels_retries: bool) -> ResetEffects:
        effects = await self._of_queues(offsets)
        if names.is_retry_topic(self.topic):
            return effects
        retry_topic = names.pop_retry_topic_name(self.group, self.topic)
        retries = await self._pop_retries([retry_topic]) + await self._pull_retries()
        replayed = ReplayedRetries(self.count.counter, Replay(self.group, self.topic, offsets))
        if retries:
            await replayed.find(trio.current_time() + READING_S)
        cancelled = len(replayed.cancellable) if cancels_retries else 0
        return evolve(
            effects,
            replaced_retries=effects.replaced_retries + cancelled,
            kept_retries=max(0, retries - cancelled),
            doubled_retries=replayed.others + len(replayed.cancellable) - cancelled,
            are_retries_complete=(
                self._is_complete and self.count.delayed.is_complete and replayed.is_complete
            ),
        )

    async def _of_queues(self, offsets: Mapping[int, int]) -> ResetEffects:
        broker, group, topic = self.broker, self.group, self.topic
        terms, online = group_terms(broker, group, topic), broadcasters(broker, group, topic)
        selected = SelectedMessages(broker, topic, terms, trio.current_time() + READING_S)
        moves, retries = [], Counter[bool]()
        for queue_id, after in sorted(offsets.items()):
            key = group, topic, queue_id
            work, before = QueueWork.of(broker, key), broker.state.offsets.get(*key)
            if online and (pulled := broker.client_table.furthest_pulled(*key)) is not None:
                work, before = QueueWork(pulled, work.end), pulled
            retries.update(offset < after for offset in _retrying(broker, key))
            deferred, unread = await selected.deferred(queue_id, work)
            undelivered = joined((*work.undelivered, *deferred))
            unfinished = joined((*work.received, *undelivered, *unread))
            if before is None:
                before = broker.state.first_readable_offset(topic, queue_id)
            move = QueueMove(
                queue_id=queue_id,
                before=broker.state.queues.gaps(topic, queue_id).skip(before),
                after=after,
                repeated=await selected.count(queue_id, outside(undelivered, (after, work.end))),
                skipped=await selected.count(queue_id, _before(unfinished, after)),
                priority=shown_priority(broker.state.topics, topic, queue_id),
            )
            moves.append(move)
        return ResetEffects(
            queues=tuple(moves),
            dropped_retries=retries[True],
            replaced_retries=retries[False],
            is_exact=selected.is_exact,
            is_filter_known=bool(terms),
            is_broadcast=online is not None,
        )

    async def _pop_retries(self, retry_topics: Iterable[str]) -> int:
        """Count the unfinished copies in these retry topics, and those on their way there."""
        broker, total = self.broker, 0
        for topic in retry_topics:
            selected = SelectedMessages(broker, topic, frozenset(), self.count.deadline)
            total += self.count.delayed.of(topic).total()
            for queue_id in list(broker.state.queues.queue_ids(topic)):
                work = QueueWork.of(broker, (self.group, topic, queue_id))
                deferred, unread = await selected.deferred(queue_id, work)
                ranges = joined((*work.unfinished, *deferred, *unread))
                total += await selected.count(queue_id, ranges)
        return total

    async def _pull_retries(self) -> int:
        """Count this topic's unfinished copies in the retry topic of the pull consumers."""
        topic, copied = names.retry_topic_name(self.group), self.count.counter.copied
        total = self.count.delayed.of(topic)[self.topic]
        for queue_id in list(self.broker.state.queues.queue_ids(topic)):
            key = self.group, topic, queue_id
            if unfinished := QueueWork.of(self.broker, key).unfinished:
                stretch = Stretch(topic, queue_id, unfinished[0][0], unfinished[-1][1])
                origins, is_complete = await copied.count(key, stretch, self.count.deadline)
                self._is_complete &= is_complete
                total += origins.counts[self.topic]
        return total


@define(eq=False)
class _LitePreview:
    """The counts for a lite group, whose retries wait in their lite topics."""

    broker: BrokerContext
    request: ResetOffsets
    index_offset: int
    deadline: float
    _totals: Counter[str] = field(factory=Counter, init=False)
    _is_complete: bool = field(default=True, init=False)

    async def run(self) -> ResetEffects:
        state, request, totals = self.broker.state, self.request, self._totals
        before, end = offset_sums(state, request.group, request.topic)
        if request.lite_topic is not None:
            if (row := state.lite_topics.get(request.topic, request.lite_topic)) is None:
                return ResetEffects()
            before = offset_in(state, request.group, request.topic, row)
            self._add(request.lite_topic, row)
        else:
            with trio.move_on_at(self.deadline) as scope:
                await scan_lite_topics(state, request.topic, self._add)
            if scope.cancelled_caught:  # No reset skips more than the lag.
                is_skip = request.timestamp < 0
                move = QueueMove(
                    queue_id=ALL_LITE_TOPICS,
                    before=before,
                    after=end if is_skip else None,
                    skipped=end - before,
                )
                return ResetEffects(queues=(move,), is_exact=False)
        move = QueueMove(
            queue_id=ALL_LITE_TOPICS,
            before=before,
            after=before + totals["distance"],
            repeated=totals["repeated"],
            skipped=totals["skipped"],
        )
        return ResetEffects(
            queues=(move,),
            dropped_retries=totals["dropped"],
            replaced_retries=totals["replaced"],
            kept_retries=totals["kept"],
        )

    def _add(self, name: str, row: LiteTopic) -> int:
        """Count one lite topic, and return the number of steps that this took."""
        broker, request = self.broker, self.request
        before, after = lite_move(broker, request, row, self.index_offset)
        key = request.group, lite_queue_name(request.topic, name), row.queue_id
        queue, retrying = broker.state.pops.get(key), _retrying(broker, key)
        work = (
            QueueWork.popped(queue, row.next_offset)
            if queue
            else QueueWork(before, row.next_offset)
        )
        self._totals["distance"] += after - before
        if after < before:
            first = broker.lite_index.next_stored(row, after)
            repeated = outside(work.undelivered, (first, work.end))
            self._totals.update(repeated=_length(repeated), replaced=len(retrying))
            return 2 * LOOKUP_STEPS
        dropped = sum(offset < after for offset in retrying)
        self._totals.update(dropped=dropped, kept=len(retrying) - dropped)
        if after > before:
            first = broker.lite_index.next_stored(row, before)
            skipped = ((max(first, low), high) for low, high in _before(work.unfinished, after))
            self._totals["skipped"] += _length(joined(skipped))
        return 2 * LOOKUP_STEPS


def _retrying(broker: BrokerContext, group_queue: GroupQueue) -> list[int]:
    """Return the offsets that wait for their retry in the table of pops."""
    if (queue := broker.state.pops.get(group_queue)) is None:
        return []
    retries = leases.retries(queue, broker.now_ms())
    return [offset for _due_ms, offset in retries if offset >= queue.purged_end]


def _before(ranges: Ranges, offset: int) -> Ranges:
    return tuple((first, min(end, offset)) for first, end in ranges if first < offset)


def _length(ranges: Ranges) -> int:
    return sum(end - first for first, end in ranges)
