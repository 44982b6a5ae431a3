"""Counts a consumer group's messages in each state.

Retries and dead letters count for the topic that the group consumed.

Invariant: A count yields to the event loop regularly, so it sees each queue at a slightly different
time. A message that moves meanwhile may be counted twice or not at all.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.broker.clients.current_readers import current_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, MessagesTrimmed
from dledger_py.broker.message_states import leases, lite_progress
from dledger_py.broker.message_states.delayed import DelayedCounts, DelayedMessages, state_for_group
from dledger_py.broker.message_states.positions import (
    is_blocked_by_any_key,
    is_unread,
    may_consume,
    pull_offsets,
)
from dledger_py.broker.message_states.summaries import Properties, Stretch, Summaries
from dledger_py.broker.message_states.unadmitted import UnadmittedMessages
from dledger_py.broker.state import names
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.lite import lite_queue_name, split_lite_queue_name
from dledger_py.remoting.commands.message_states import (
    COUNTED_STATES,
    MessageCounts,
    MessageState,
    StateCounts,
)
from dledger_py.remoting.consumed_topics import consumed_topic

LITE_TOPICS_SCANNED_MAX: Final = 20_000
"""With more lite topics than this, the oldest ready message of a lite group is not searched for."""

LOOKUP_STEPS: Final = 10
"""The cost of looking up a message in a consume queue, in steps of a `Yielder`."""

Place = tuple[str, int, int]
"""(topic, queue id, offset)."""


class MessageCounter:
    """Holds what a member has read in order to count messages."""

    def __init__(self, broker: BrokerContext) -> None:
        self.broker = broker
        self.delayed = DelayedMessages(broker)
        self.copied = CopiedMessages(broker)
        self.unadmitted = UnadmittedMessages(broker)

    async def start(self, reading_s: float) -> Count:
        """Start a count of any number of groups, which may read messages for this long."""
        now = trio.current_time()
        return Count(self, await self.delayed.count(now + reading_s / 2), now + reading_s)

    async def catch_up(self) -> None:
        """Read some of the messages for which earlier counts had no time."""
        await self.delayed.summaries.catch_up()
        await self.copied.summaries.catch_up()
        await self.unadmitted.summaries.catch_up()


@define(eq=False)
class Count:
    """One count. Its consumer groups share the count of the delayed messages."""

    counter: MessageCounter
    delayed: DelayedCounts
    deadline: float
    yielder: Yielder = field(factory=Yielder, init=False)

    def of_topic(self, topic: str) -> MessageCounts:
        """Count the messages that are scheduled for a topic."""
        counts = StateCounts(topic=topic, scheduled=self.delayed.of(topic).total())
        return MessageCounts(
            topics=(counts,),
            is_complete=self.delayed.is_complete,
            last_due_ms=self.delayed.last_due_ms.get(topic),
        )

    async def of_group(self, group: str) -> MessageCounts:
        """Count the messages in the topics that a consumer group reads, and its dead letters."""
        return await _GroupCount(self, self.counter.broker, group).run()


@define(eq=False)
class _Row:
    """The counts of one topic, and the candidates for its oldest ready message."""

    counts: Counter[MessageState] = field(factory=Counter)
    first_ready: list[Place] = field(factory=list)
    ready_since_ms: list[int] = field(factory=list)
    """When the leases or retry delays of popped messages ended."""

    def add_ready(self, count: int, first: Place) -> None:
        if count:
            self.counts[MessageState.READY] += count
            self.first_ready.append(first)

    def block_ready(self) -> None:
        self.counts[MessageState.BLOCKED] += self.counts.pop(MessageState.READY, 0)
        self.first_ready, self.ready_since_ms = [], []

    def extend(self, other: _Row) -> None:
        self.counts.update(other.counts)
        self.first_ready += other.first_ready
        self.ready_since_ms += other.ready_since_ms


@define(eq=False)
class _GroupCount:
    count: Count
    broker: BrokerContext
    group: str
    _rows: dict[str, _Row] = field(factory=lambda: defaultdict(_Row), init=False)
    _is_complete: bool = field(default=True, init=False)

    async def run(self) -> MessageCounts:
        state, group = self.broker.state, self.group
        for topic in current_topics(self.broker, group):
            self._add_delayed(topic)
            if topic == state.groups.options(group).lite_parent:
                await self._add_lite_topics(topic)
                continue
            for queue_id in state.queues.queue_ids(topic):
                await self._add_queue((group, topic, queue_id))
                await self.count.yielder.step()
        dead_letters = names.dead_letter_topic_name(group)
        for queue_id in state.queues.queue_ids(dead_letters):
            offsets = self.broker.queues.bounds(dead_letters, queue_id)
            handled = state.dead_letter_marks.get(dead_letters, queue_id).handled
            stretch = Stretch(dead_letters, queue_id, *offsets, handled)
            await self._add_copies(MessageState.DEAD, stretch)
        topics = [
            StateCounts(
                topic=topic,
                oldest_ready_ms=await self._oldest_ready_ms(row),
                **{state.key: row.counts[state] for state in COUNTED_STATES},
            )
            for topic, row in sorted(self._rows.items())
        ]
        is_complete = self._is_complete and self.count.delayed.is_complete
        return MessageCounts(topics=tuple(topics), is_complete=is_complete)

    def _add_delayed(self, topic: str) -> None:
        if topic != names.retry_topic_name(self.group):  # A topic has a row even if it is empty.
            self._rows.setdefault(names.popped_topic(self.group, topic), _Row())
        for origin, count in self.count.delayed.of(topic).items():
            state, original = state_for_group(self.group, topic, origin)
            self._rows[original].counts[state] += count

    async def _add_queue(self, group_queue: GroupQueue) -> None:
        state, (group, topic, queue_id) = self.broker.state, group_queue
        end, gaps = state.queues.next_offset(topic, queue_id), state.queues.gaps(topic, queue_id)
        offset, pulled = pull_offsets(self.broker, group_queue)
        row, is_allowed = _Row(), may_consume(self.broker, group, topic)
        if (queue := state.pops.get(group_queue)) is not None:
            await self._add_popped(row, group_queue, queue, end)
        elif topic == names.retry_topic_name(group):
            await self._add_copies(MessageState.IN_FLIGHT, Stretch(topic, queue_id, offset, pulled))
            waiting = MessageState.READY if is_allowed else MessageState.BLOCKED
            await self._add_copies(waiting, Stretch(topic, queue_id, pulled, end))
            return
        elif offset < end:
            row.counts[MessageState.IN_FLIGHT] += gaps.count(offset, pulled)
            row.add_ready(gaps.count(pulled, end), (topic, queue_id, pulled))
        else:
            return
        if (
            is_unread(self.broker, topic, queue_id)
            or not is_allowed
            or is_blocked_by_any_key(self.broker, group_queue)
        ):
            row.block_ready()
        self._rows[names.popped_topic(group, topic)].extend(row)

    async def _add_popped(
        self, row: _Row, group_queue: GroupQueue, queue: PopQueue, end: int
    ) -> None:
        """Count a queue or lite topic that has messages in the table of pops."""
        now_ms, (_group, topic, queue_id) = self.broker.now_ms(), group_queue
        self._add_held(row, group_queue, queue, now_ms)
        later = self.broker.state.queues.gaps(topic, queue_id).count(queue.next_offset, end)
        if queue.allows_keyed_pops and (queue.order.by_key or queue.order.deferred):
            unadmitted = self.count.counter.unadmitted
            rest = await unadmitted.count(group_queue, queue, now_ms, self.count.deadline)
            row.counts[MessageState.BLOCKED] += rest.blocked
            row.add_ready(rest.ready, (topic, queue_id, rest.first_ready or 0))
            self._is_complete &= rest.is_complete
        elif leases.is_queue_blocked(queue.order, now_ms) or (
            queue.is_rewinding and queue.order.blocked_until_ms() > now_ms
        ):
            row.counts[MessageState.BLOCKED] += later
        else:
            row.add_ready(later, (topic, queue_id, queue.next_offset))
        await self.count.yielder.step(len(queue.checkpoints) + len(queue.order.held))

    @staticmethod
    def _add_held(row: _Row, group_queue: GroupQueue, queue: PopQueue, now_ms: int) -> None:
        for pop_id, checkpoint in queue.checkpoints.items():
            state = leases.checkpoint_state(queue, pop_id, now_ms)
            row.counts[state] += checkpoint.pending.bit_count()
            if state is MessageState.READY:
                row.ready_since_ms.append(checkpoint.until_ms)
        undelivered = []
        for sequence in leases.sequences(queue.order):
            if next(reversed(sequence.held)) < queue.purged_end:
                continue
            states = leases.sequence_states(sequence, now_ms)
            row.counts.update(state for offset, state in states if offset >= queue.purged_end)
            if not (until_ms := sequence.blocked_until_ms()):
                undelivered.append(next(iter(sequence.held)))
            elif until_ms <= now_ms:
                row.ready_since_ms.append(until_ms)
        if undelivered:
            row.first_ready.append((*group_queue[1:], min(undelivered)))

    async def _add_copies(self, state: MessageState, stretch: Stretch) -> None:
        """Count messages in the group's retry or dead-letter topic."""
        if stretch.first >= stretch.end:
            return
        topic, queue_id = stretch[:2]
        origins, is_complete = await self.count.counter.copied.count(
            (topic, queue_id, state), stretch, self.count.deadline
        )
        self._is_complete &= is_complete
        for origin, count in origins.counts.items():
            row = self._rows[origin or topic]
            row.counts[state] += count
            if state is MessageState.READY:
                row.first_ready.append((topic, queue_id, origins.first_offsets[origin]))

    async def _add_lite_topics(self, parent: str) -> None:
        state, group, row = self.broker.state, self.group, self._rows[parent]
        lag, popped = state.lite_topics.lag(group, parent), _Row()
        for group_queue in state.pops.queues_of_group(group):
            queue, name = state.pops.get(group_queue), split_lite_queue_name(group_queue[1])
            if queue is not None and name is not None and name[0] == parent:
                end = self.broker.lite_index.next_offset(*group_queue[1:])
                await self._add_popped(popped, group_queue, queue, end)
        del popped.counts[MessageState.READY]
        row.counts.update(popped.counts)
        row.counts[MessageState.READY] += max(0, lag - popped.counts.total())
        if not may_consume(self.broker, group, parent):
            row.block_ready()
        if row.counts[MessageState.READY] and state.lite_topics.count <= LITE_TOPICS_SCANNED_MAX:
            row.ready_since_ms += popped.ready_since_ms
            if (index_offset := await self._first_ready_lite_message(parent)) is not None:
                row.first_ready.append((names.LITE_INDEX, 0, index_offset))

    async def _first_ready_lite_message(self, parent: str) -> int | None:
        """Return the first ready message of the lite topics without pops, as an index offset."""
        state, group = self.broker.state, self.group
        first: int | None = None

        def visit(name: str, lite_topic: LiteTopic) -> int:
            nonlocal first
            offset = lite_progress.offset_in(state, group, parent, lite_topic)
            if (
                offset >= lite_topic.next_offset
                or (first is not None and lite_topic.queue_id > first)
                or state.pops.get((group, lite_queue_name(parent, name), lite_topic.queue_id))
            ):
                return 0
            index_offset = 0
            with suppress(ArchiveUnavailable):
                index_offset = self.broker.lite_index.index_offset(lite_topic, offset) or 0
            first = index_offset if first is None else min(first, index_offset)
            return lite_progress.LOOKUP_STEPS

        await lite_progress.scan_lite_topics(state, parent, visit)
        return first

    async def _oldest_ready_ms(self, row: _Row) -> int | None:
        """Return the age of the oldest ready message, which is the first of them in the log."""
        broker, candidates, times_ms = self.broker, [], list(row.ready_since_ms)
        for topic, queue_id, offset in row.first_ready:
            offset = max(offset, broker.queues.min_offset(topic, queue_id))
            with suppress(ArchiveUnavailable):
                if unit := broker.queues.range(topic, queue_id, offset, 1):
                    candidates.append((unit.location()[0], (topic, queue_id, offset)))
            await self.count.yielder.step(LOOKUP_STEPS)
        if candidates:
            with suppress(MessagesTrimmed):
                stored_ms = await broker.stored_times.if_available(*min(candidates)[1])
                times_ms += [] if stored_ms is None else [stored_ms]
        return max(0, broker.now_ms() - min(times_ms)) if times_ms else None


@frozen
class Origins:
    """The number of messages from each original topic, and the offset of the first of them."""

    counts: Counter[str] = field(factory=Counter)
    first_offsets: dict[str, int] = field(factory=dict)

    def __add__(self, later: Origins) -> Origins:
        return Origins(self.counts + later.counts, later.first_offsets | self.first_offsets)


@define(eq=False)
class CopiedMessages:
    """Finds the original topics of retries and dead letters."""

    broker: BrokerContext
    summaries: Summaries[Origins] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.summaries = Summaries(self.broker, self._summarise)

    async def count(
        self, name: Hashable, stretch: Stretch, deadline: float
    ) -> tuple[Origins, bool]:
        """Return the origins of a stretch, and whether all its messages have been read.

        The origin is empty for a message that has not been read, or whose topic does not exist.
        """
        summaries, end = await self.summaries.of(name, stretch, deadline)
        gaps = self.broker.state.queues.gaps(*stretch[:2])
        unread = sum(gaps.count(*part) for part in stretch._replace(first=end).parts())
        total = Origins(Counter({"": unread}), {"": end}) if unread else Origins()
        for summary in reversed(summaries):
            total.counts.update(summary.counts)
            total.first_offsets.update(summary.first_offsets)
        return total, not unread

    def _summarise(self, units: Units, messages: Sequence[Properties]) -> Origins:
        origins, topics = Origins(), self.broker.state.topics
        for offset, message in zip(units.offsets, messages, strict=False):
            origin = consumed_topic(message)
            origin = origin if origin in topics else ""
            origins.counts[origin] += 1
            origins.first_offsets.setdefault(origin, offset)
        return origins
