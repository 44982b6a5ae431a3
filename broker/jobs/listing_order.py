"""Finds where a consumer group's jobs are stored, in the order in which they are listed.

Invariants: The order depends only on the jobs, so a cursor is valid on every member and for any
length of time. The places come from the tables and the summaries that `message_states` counts, and
some of them may be outdated. The caller checks each record.
"""

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from attrs import define, field

from dledger_py.broker.clients.current_readers import current_topics
from dledger_py.broker.message_states import leases
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.message_states.delayed import Timetable, state_for_group
from dledger_py.broker.message_states.summaries import Stretch
from dledger_py.broker.state import names
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.lite import split_lite_queue_name
from dledger_py.remoting.commands.message_states import MessageState


class Place(NamedTuple):
    """Where a job is stored. Jobs are listed in the order of their places."""

    due_ms: int
    """This is 0 for a dead letter."""
    topic: str
    queue_id: int
    signed_offset: int
    """The offset. That of a dead letter is negated, so that the newest comes first."""

    @property
    def offset(self) -> int:
        return abs(self.signed_offset)


START = Place(0, "", 0, 0)

_SortedPlaces = Timetable | Sequence[tuple[int, str, int, int]]


@define(eq=False)
class JobFinder:
    """Finds the jobs of one consumer group for one request."""

    counter: MessageCounter
    group: str
    is_wanted: Callable[[str], bool]
    """Selects the original topics."""
    deadline: float
    """No message is summarised after this time."""
    is_complete: bool = field(default=True, init=False)
    _yielder: Yielder = field(factory=Yielder, init=False)

    async def places(self, state: MessageState, start: Place) -> Iterator[Place]:
        """Return the places of the jobs in one state, from `start` on."""
        if state is MessageState.DEAD:
            return await self._dead_letters(start)
        topics = set(current_topics(self.counter.broker, self.group))
        sources = await self._delayed(topics, state)
        if state is MessageState.RETRYING:
            sources += await self._popped(topics)
        heap: list[tuple[tuple[int, str, int, int], int, int]] = []
        for index, source in enumerate(sources):
            if (number := bisect_left(source, start)) < len(source):
                heapq.heappush(heap, (source[number], index, number))
            await self._yielder.step()
        return _merged(sources, heap)

    async def _delayed(self, topics: set[str], state: MessageState) -> list[_SortedPlaces]:
        def may_match(topic: str) -> bool:
            found, original = state_for_group(self.group, topic, "")
            is_shared = topic == names.retry_topic_name(self.group)
            return found is state and (is_shared or self.is_wanted(original))

        timetables, is_complete = await self.counter.delayed.timetables(
            set(filter(may_match, topics)), self.deadline
        )
        self.is_complete &= is_complete
        wanted = {
            target
            for target in {target for target, _timetable in timetables}
            if self.is_wanted(state_for_group(self.group, target.topic, target.origin)[1])
        }
        return [timetable for target, timetable in timetables if target in wanted]

    async def _popped(self, topics: set[str]) -> list[_SortedPlaces]:
        broker, sources = self.counter.broker, list[_SortedPlaces]()
        for group_queue in broker.state.pops.queues_of_group(self.group):
            _group, stored_topic, queue_id = group_queue
            topic = (split_lite_queue_name(stored_topic) or (stored_topic,))[0]
            if topic in topics and (queue := broker.state.pops.get(group_queue)) is not None:
                retries = sorted(leases.retries(queue, broker.now_ms()))
                if retries and self.is_wanted(names.popped_topic(self.group, topic)):
                    sources.append([(ms, stored_topic, queue_id, offset) for ms, offset in retries])
                await self._yielder.step(1 + queue.in_flight)
        return sources

    async def _dead_letters(self, start: Place) -> Iterator[Place]:
        broker, topic = self.counter.broker, names.dead_letter_topic_name(self.group)
        stretches: list[Stretch] = []
        for queue_id in sorted(broker.state.queues.queue_ids(topic)):
            if queue_id >= start.queue_id:
                stretches += reversed(await self._dead_stretches(topic, queue_id))

        def backwards() -> Iterator[Place]:
            for _topic, queue_id, first, end, _holes in stretches:
                gaps = broker.state.queues.gaps(topic, queue_id)
                if (topic, queue_id) == (start.topic, start.queue_id):
                    end = min(end, start.offset + 1)
                for rank in reversed(range(gaps.rank(first), gaps.rank(end))):
                    yield Place(0, topic, queue_id, -gaps.at_rank(rank))

        return backwards()

    async def _dead_stretches(self, topic: str, queue_id: int) -> list[Stretch]:
        """Divide a dead-letter queue, and omit the blocks that are known to have no wanted job."""
        broker = self.counter.broker
        handled = broker.state.dead_letter_marks.get(topic, queue_id).handled
        whole = Stretch(topic, queue_id, *broker.queues.bounds(topic, queue_id), handled)
        summaries, name = self.counter.copied.summaries, (topic, queue_id, MessageState.DEAD)
        _summaries, read_end = await summaries.of(name, whole, self.deadline)
        stretches = []
        for first, end, origins in summaries.blocks(name, read_end):
            if any(self.is_wanted(origin or topic) for origin in origins.counts):
                stretches.append(Stretch(topic, queue_id, first, end))
            await self._yielder.step()
        unread = whole._replace(first=read_end).parts()
        return [*stretches, *(Stretch(topic, queue_id, *offsets) for offsets in unread)]


def _merged(
    sources: Sequence[_SortedPlaces], heap: list[tuple[tuple[int, str, int, int], int, int]]
) -> Iterator[Place]:
    """Merge the sources. The heap has the next place of each, its index, and the place's index."""
    while heap:
        place, index, number = heapq.heappop(heap)
        yield Place(*place)
        if number + 1 < len(sources[index]):
            heapq.heappush(heap, (sources[index][number + 1], index, number + 1))
