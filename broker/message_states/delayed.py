"""Counts the messages in the delay queues by their destination, and knows when each is due."""

from array import array
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Sequence
from typing import Final, NamedTuple

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.formats import UNIT
from dledger_py.broker.message_states.summaries import (
    BLOCK_MESSAGES_MAX,
    Properties,
    Stretch,
    Summaries,
)
from dledger_py.broker.state import names
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.timer_wheel import (
    COMMON_LANE,
    DELAY_TOPICS,
    lane_of_queue,
    lane_of_topic,
)
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.wire import properties as props

BLOCKS_PER_CACHE_MS: Final = 10
"""A count is reused for a millisecond per this many blocks, which is about ten times its cost."""

TIME_MS_MAX: Final = (2**63 - 1) // BLOCK_MESSAGES_MAX  # An imported timer can have any time.


class Destination(NamedTuple):
    """The topic to which a delayed message moves."""

    topic: str
    origin: str
    """The original topic of a retry, or empty."""
    deleted_at: int
    """The log position of the latest deletion or purge, as of reading the message."""


def destination(state: ReplicatedState, position: int, message: Properties) -> Destination | None:
    """Return the destination of a delayed message, or None if it will be dropped."""
    topic, origin = message.get(props.REAL_TOPIC, ""), consumed_topic(message)
    if topic not in state.topics or position < state.dropped_before(topic, origin):
        return None
    deliver_ms = message.get(props.TIMER_OUT_MS)
    if deliver_ms and state.moves.recalled(topic, message.get(props.UNIQ_KEY, ""), int(deliver_ms)):
        return None
    if not (names.is_retry_topic(topic) and origin in state.topics):
        origin = ""
    return Destination(topic, origin, state.dropped_before(topic, origin))


def _is_still_valid(state: ReplicatedState, target: Destination) -> bool:
    return target.deleted_at == state.dropped_before(target.topic, target.origin)


def state_for_group(group: str, topic: str, origin: str) -> tuple[MessageState, str]:
    """Return the state and original topic of a delayed message for one of a group's topics."""
    if topic == names.retry_topic_name(group):
        return MessageState.RETRYING, origin or topic
    original = names.popped_topic(group, topic)
    return MessageState.SCHEDULED if topic == original else MessageState.RETRYING, original


def delivery_ms(message: Properties, units: Units, number: int = 0) -> int:
    """Return when the delayed message of a unit reaches its destination."""
    timer_ms = message.get(props.TIMER_OUT_MS)
    return int(timer_ms or UNIT.unpack_from(units.data, number * UNIT.size)[2])


@frozen
class Timetable:
    """The delivery times of the messages for one destination, in one block of a delay queue."""

    topic: str
    queue_id: int
    offsets: Sequence[int]
    """The offsets of all messages in the block."""
    entries: Sequence[int]
    """For each message, `delivery time * BLOCK_MESSAGES_MAX + index in offsets`, sorted."""

    def __len__(self) -> int:
        return len(self.entries)

    def __getitem__(self, number: int) -> tuple[int, str, int, int]:
        """Return the (delivery time, topic, queue id, offset) of a message. These are sorted."""
        time_ms, index = divmod(self.entries[number], BLOCK_MESSAGES_MAX)
        return time_ms, self.topic, self.queue_id, self.offsets[index]


@frozen
class _DelayedBlock:
    entries: dict[Destination, array[int]]
    """The `Timetable.entries` of each destination, which take 8 bytes per message."""
    offsets: Sequence[int]
    times_ms: tuple[int, ...]
    """The earliest and the latest delivery time that a recall can name, if there is any."""
    recalls_seen: int

    def __add__(self, other: _DelayedBlock) -> _DelayedBlock:
        entries = dict(self.entries)
        for target, later in other.entries.items():
            shifted = (entry + len(self.offsets) for entry in later)
            entries[target] = array("q", sorted([*entries.get(target, ()), *shifted]))
        return _DelayedBlock(
            entries,
            _compact([*self.offsets, *other.offsets]),
            _extremes(self.times_ms + other.times_ms),
            max(self.recalls_seen, other.recalls_seen),  # Only current blocks are merged.
        )


def _compact(offsets: Sequence[int]) -> Sequence[int]:
    is_consecutive = offsets and offsets[-1] - offsets[0] == len(offsets) - 1
    return range(offsets[0], offsets[-1] + 1) if is_consecutive else array("q", offsets)


def _extremes(times_ms: Sequence[int]) -> tuple[int, ...]:
    return (min(times_ms), max(times_ms)) if times_ms else ()


@frozen
class DelayedCounts:
    """The number of delayed messages by destination topic, and then by original topic."""

    by_topic: dict[str, Counter[str]] = field(factory=dict)
    is_complete: bool = True
    last_due_ms: dict[str, int] = field(factory=dict)
    """The latest delivery time for each destination topic."""

    def of(self, topic: str) -> Counter[str]:
        """Return the messages for a topic. The key is empty for those that are not retries."""
        return self.by_topic.get(topic) or Counter()


@define(eq=False)
class DelayedMessages:
    """Counts the delayed messages that will be delivered."""

    broker: BrokerContext
    summaries: Summaries[_DelayedBlock] = field(init=False)
    _counts: DelayedCounts = field(factory=DelayedCounts, init=False)
    _cached_until_ms: int = field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self.summaries = Summaries(self.broker, self._summarise, self._is_current)

    async def count(self, deadline: float) -> DelayedCounts:
        """Return the counts. No message is read after `deadline`."""
        broker, state, yielder = self.broker, self.broker.state, Yielder()
        if broker.monotonic_ms() < self._cached_until_ms:
            return self._counts
        totals, is_complete, blocks = Counter[Destination](), True, 0
        last_due_ms = Counter[Destination]()
        for stretch in await self._waiting(yielder):
            summaries, end = await self.summaries.of(stretch[:2], stretch, deadline)
            is_complete &= end == stretch.end
            blocks += len(summaries)
            for summary in summaries:
                for target, entries in summary.entries.items():
                    totals[target] += len(entries)
                    due_ms = entries[-1] // BLOCK_MESSAGES_MAX
                    last_due_ms[target] = max(last_due_ms[target], due_ms)
                await yielder.step(len(summary.entries))
        self._counts = counts = DelayedCounts({}, is_complete)
        for target, count in totals.items():
            if _is_still_valid(state, target):
                counts.by_topic.setdefault(target.topic, Counter())[target.origin] += count
                due_ms = counts.last_due_ms.get(target.topic, 0)
                counts.last_due_ms[target.topic] = max(due_ms, last_due_ms[target])
        self._cached_until_ms = broker.monotonic_ms() + blocks // BLOCKS_PER_CACHE_MS
        return counts

    async def timetables(
        self, topics: Collection[str], deadline: float
    ) -> tuple[list[tuple[Destination, Timetable]], bool]:
        """Return the messages that `count` counts for these topics, and whether all were read."""
        lanes = {None, COMMON_LANE, *map(lane_of_topic, topics)}
        timetables, is_complete, yielder = [], True, Yielder()
        for stretch in await self._waiting(yielder, lanes):
            summaries, end = await self.summaries.of(stretch[:2], stretch, deadline)
            is_complete &= end == stretch.end
            for summary in summaries:
                timetables += [
                    (target, Timetable(stretch.topic, stretch.queue_id, summary.offsets, entries))
                    for target, entries in summary.entries.items()
                    if target.topic in topics and _is_still_valid(self.broker.state, target)
                ]
                await yielder.step(len(summary.entries))
        return timetables, is_complete

    async def _waiting(
        self, yielder: Yielder, lanes: Container[int | None] | None = None
    ) -> list[Stretch]:
        """Return the stretches, shortest first, so that a flood does not hide the others."""
        state, stretches = self.broker.state, []
        for topic in sorted(DELAY_TOPICS):
            for queue_id, end in state.queues.ends(topic).items():
                is_wanted = lanes is None or lane_of_queue(topic, queue_id) in lanes
                if is_wanted and (cursor := state.moves.cursor(topic, queue_id)) < end:
                    moved = state.moves.ranges_ahead(topic, queue_id)
                    stretches.append(Stretch(topic, queue_id, cursor, end, moved))
                await yielder.step()
        return sorted(stretches, key=lambda stretch: stretch.end - stretch.first)

    def _summarise(self, units: Units, messages: Sequence[Properties]) -> _DelayedBlock:
        state = self.broker.state
        times_ms = [delivery_ms(message, units, number) for number, message in enumerate(messages)]
        entries = defaultdict[Destination, "array[int]"](lambda: array("q"))
        # Recalls are also looked up fastest in time order.
        for number in sorted(range(len(messages)), key=times_ms.__getitem__):
            if target := destination(state, units.location(number)[0], messages[number]):
                time_ms = max(0, min(times_ms[number], TIME_MS_MAX))
                entries[target].append(time_ms * BLOCK_MESSAGES_MAX + number)
        timers = zip(times_ms, messages, strict=True)
        return _DelayedBlock(
            dict(entries),
            _compact(units.offsets[: len(messages)]),
            _extremes([time_ms for time_ms, message in timers if props.TIMER_OUT_MS in message]),
            state.moves.recalls_count,
        )

    def _is_current(self, block: _DelayedBlock) -> bool:
        moves = self.broker.state.moves
        if not block.times_ms or block.recalls_seen == moves.recalls_count:
            return True
        return moves.recall_hashes_by_minute.latest_between(*block.times_ms) <= block.recalls_seen
