"""Translates the topics' retention rules into offsets: from where on each queue must be kept.

Invariants: Ages are measured in group time, with the margin of `GroupClock.age_limit_ms`. Chunks
expire in log order, so a wrong timestamp cannot delete the younger messages before it. A size limit
leaves at least that many bytes. The results stay safe while time passes and messages arrive. They
depend on the rules and the consumer offsets, which `TrimMessages` checks again.

See also: `remoting.commands.retention_rules` defines the rules, and `archiver` enforces them.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import Factory, define, evolve, field, frozen

from dledger_py.broker.clients.current_readers import current_readers
from dledger_py.broker.clock.group_clock import SKEW_MAX_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.sizes import LogSizes
from dledger_py.broker.state import names
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.commands.log import QueueStart
from dledger_py.broker.state.needs import consumed_offset
from dledger_py.broker.state.retention_rules import rule_sources
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.broker.store.entry_times import command_after, timestamp_after
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.router import Refused
from dledger_py.storage import Log

SIZE_PRECISION: Final = 64
"""In the log, a size limit is exceeded by at most this fraction of itself, plus one message."""

Offsets = dict[int, int]
"""An offset for some of a topic's queues, by queue id."""

ExpiredPositions = dict[int, tuple[int, int]]
"""For each age in ms, the cutoff time and the end of the log entries that are that old."""


@frozen(kw_only=True)
class TopicCut:
    """What a topic's rule allows to be deleted. The default keeps every message."""

    expired: Offsets = field(factory=dict)
    """The messages below these offsets are deleted, even if the log still has them."""
    unneeded: Offsets = field(factory=dict)
    """The messages below these offsets are deleted once they are not in the log."""
    consumed: tuple[QueueStart, ...] = ()
    """The consumer offsets on which `unneeded` depends."""

    def first_archived(self, queue_id: int) -> int:
        """Return the first offset that the archive must have if the log does not."""
        return max(self.expired.get(queue_id, 0), self.unneeded.get(queue_id, 0))

    def first_readable(self, queue_id: int, first_in_log: int) -> int:
        """Return the offset below which messages are deleted now."""
        return max(self.expired.get(queue_id, 0), min(self.first_archived(queue_id), first_in_log))

    def releases(self, chunk: Chunk) -> bool:
        """Check whether none of a chunk's messages has to stay."""
        return all(span.next_offset <= self.first_archived(span.queue_id) for span in chunk.spans)


@frozen(kw_only=True)
class Cuts:
    """The results for all topics that have a rule, and for their retry topics."""

    rules_version: int
    by_topic: Mapping[str, TopicCut]


@define(eq=False)
class LogAges:
    """Searches the applied entries by time, and caches the first timestamp of each segment.

    Invariants: Entries expire in log order, as segments do in `retention`. A segment is not
    examined until all earlier segments have expired, and a timestamp in the future expires nothing.
    """

    broker: BrokerContext
    _timestamps: dict[int, int] = field(factory=dict, init=False)

    async def expired_position(self, cutoff_ms: int) -> int:
        """Return the end of the entries that were stored at or before `cutoff_ms`, or 0."""
        broker, entry_log = self.broker, self.broker.ledger.log
        last_index, expired = broker.ledger.applied_index, None
        starts = [end for end in (entry_log.start, *entry_log.boundaries) if end.index < last_index]
        cached = self._timestamps
        self._timestamps = {end.index: cached[end.index] for end in starts if end.index in cached}
        for start in starts:
            timestamp_ms = self._timestamps.get(start.index)
            if timestamp_ms is None:
                timestamp_ms = await broker.run_in_thread(timestamp_after, entry_log, start.index)
            if timestamp_ms is None:
                continue
            self._timestamps[start.index] = timestamp_ms
            if timestamp_ms <= cutoff_ms:
                expired = start
            elif timestamp_ms <= broker.now_ms() + SKEW_MAX_MS:
                last_index = start.index
                break
        if expired is None:
            return 0
        end = await broker.run_in_thread(_search, entry_log, expired.index, last_index, cutoff_ms)
        return max(end, expired.position)


def _search(entry_log: Log, after_index: int, last_index: int, cutoff_ms: int) -> int:
    """Return the end of the last expired command in a range of entries, or 0. This blocks."""
    position = 0
    while after_index < last_index:
        middle = (after_index + last_index) // 2
        command = command_after(entry_log, middle)
        if command is not None and command.stamped_ms <= cutoff_ms:
            position, after_index = command.end_position, middle + 1
        else:
            last_index = middle
    return position


@define(eq=False)
class Rules:
    """Evaluates retention rules against this member's state. All methods yield regularly."""

    broker: BrokerContext
    sizes: LogSizes = field(default=Factory(lambda self: LogSizes(self.broker), takes_self=True))
    ages: LogAges = field(default=Factory(lambda self: LogAges(self.broker), takes_self=True))

    async def cuts(self) -> Cuts:
        """Evaluate the rules of all topics."""
        state, yielder = self.broker.state, Yielder()
        version, rules = state.archive.rules_version, state.retention_rules()
        positions: ExpiredPositions = {}
        by_topic = {}
        for topic, rule in rules.items():
            by_topic[topic] = await self.cut(topic, rule, positions)
            await yielder.step(10)
        for topic in list(filter(names.is_retry_topic, state.queues.by_topic)):
            if cut := await self.cut_retries(topic, rules, positions):
                by_topic[topic] = cut
            await yielder.step(10)
        return Cuts(rules_version=version, by_topic=by_topic)

    async def cut(self, topic: str, rule: RetentionRule, positions: ExpiredPositions) -> TopicCut:
        """Evaluate one rule. `positions` caches the searches of the log between calls."""
        expired = await self._over_limits(topic, rule, positions)
        if not rule.until_consumed or not (groups := current_readers(self.broker, topic)):
            return TopicCut(expired=expired)
        return evolve(self.until_consumed(topic, groups), expired=expired)

    async def cut_retries(
        self, topic: str, rules: Mapping[str, RetentionRule], positions: ExpiredPositions
    ) -> TopicCut | None:
        """Keep a group's unconsumed retries within the widest limits of the topics that it reads.

        The limits never shorten the time for which the log keeps the retries. If none of these
        topics has a rule, return None, unless messages may have been set aside. They count as in
        flight, so they are kept until they are consumed.
        """
        group, sources = names.group_of_retry_topic(topic), rule_sources(self.broker.state, topic)
        if not (inherited := [rules[source] for source in sources if source in rules]):
            is_kept = self._may_have_messages_set_aside(topic)
            return self.until_consumed(topic, [group]) if is_kept else None
        limits = RetentionRule(
            age_hours=_widest([rule.age_hours for rule in inherited]),
            size_bytes=_widest([rule.size_bytes for rule in inherited]),
        )
        over_limits = await self._over_limits(topic, limits, positions)
        cut = self.until_consumed(topic, [group])
        return evolve(cut, unneeded=highest(cut.unneeded, over_limits))

    def _may_have_messages_set_aside(self, topic: str) -> bool:
        """Check whether this is the pop retry topic of a group that has several tags in force."""
        parts = names.split_pop_retry_topic(topic)
        return parts is not None and len(self.broker.state.group_tags.of(*parts)) > 1

    def until_consumed(self, topic: str, groups: Sequence[str]) -> TopicCut:
        """Return the cut that keeps what any of these groups has not consumed."""
        state, offsets, guard = self.broker.state, {}, []
        for queue_id, end in state.queues.ends(topic).items():
            lowest = min(state.offsets.get(group, topic, queue_id) or 0 for group in groups)
            offsets[queue_id] = lowest = min(lowest, end)
            guard.append(
                (topic, queue_id, min(lowest, consumed_offset(state, topic, queue_id) or 0))
            )
        return TopicCut(unneeded=offsets, consumed=tuple(guard))

    async def _over_limits(
        self, topic: str, rule: RetentionRule, positions: ExpiredPositions
    ) -> Offsets:
        too_old = await self._too_old(topic, rule.age_ms, positions) if rule.age_ms else {}
        too_large = await self._too_large(topic, rule.size_bytes) if rule.size_bytes else {}
        return highest(too_old, too_large)

    async def _too_old(self, topic: str, age_ms: int, positions: ExpiredPositions) -> Offsets:
        broker = self.broker
        if age_ms not in positions:
            cutoff_ms = broker.now_ms() - broker.clock.age_limit_ms(age_ms)
            positions[age_ms] = cutoff_ms, await self.ages.expired_position(cutoff_ms)
        cutoff_ms, position = positions[age_ms]
        chunks, expired_count = broker.state.archive.of_topic(topic), 0
        for count, chunk in enumerate(chunks, 1):
            if chunk.newest_ms <= cutoff_ms:
                expired_count = count
            elif chunk.newest_ms <= broker.now_ms() + SKEW_MAX_MS:
                partly = await self._expired_part(chunk, cutoff_ms)
                return highest(ends_of(chunks[:expired_count]), partly)
        in_log = await self.offsets_at(topic, position) if position else {}
        return highest(ends_of(chunks[:expired_count]), in_log)

    async def _expired_part(self, chunk: Chunk, cutoff_ms: int) -> Offsets:
        """Search the first chunk that has young messages for the first of them in each queue."""
        broker, topic = self.broker, chunk.topic
        offsets: Offsets = {}
        for span in chunk.spans if chunk.oldest_ms <= cutoff_ms else ():
            queue_id = span.queue_id
            first = max(span.first_offset, broker.state.archive.expired_offset(topic, queue_id))
            with suppress(Refused):  # The messages stay until their chunk can be read.
                first_ms = await broker.stored_times.of(topic, queue_id, first)
                if first < span.next_offset and first_ms is not None and first_ms <= cutoff_ms:
                    young = await broker.stored_times.search(
                        topic, queue_id, cutoff_ms + 1, Boundary.LOWER
                    )
                    offsets[queue_id] = min(young, span.next_offset)
            await trio.lowlevel.checkpoint()
        return offsets

    async def _too_large(self, topic: str, limit_bytes: int) -> Offsets:
        broker = self.broker
        low, high = broker.ledger.log.start.position, broker.ledger.committed_position
        ends, chunks = broker.state.queues.ends(topic), broker.state.archive.of_topic(topic)
        kept_bytes = await self.log_bytes(topic, {}, ends)
        if kept_bytes < limit_bytes:
            count, yielder = len(chunks), Yielder()
            while count and kept_bytes < limit_bytes:
                count -= 1
                kept_bytes += sum(span.size_bytes for span in chunks[count].spans)
                await yielder.step()
            return ends_of(chunks[:count])
        offsets: Offsets = {}
        while high - low > max(1, limit_bytes // SIZE_PRECISION):
            middle = (low + high) // 2
            candidate = await self.offsets_at(topic, middle)
            if await self.log_bytes(topic, candidate, ends) >= limit_bytes:
                low, offsets = middle, candidate
            else:
                high = middle
        return highest(ends_of(chunks), offsets)

    async def log_bytes(self, topic: str, starts: Offsets, ends: Offsets) -> int:
        """Return the size of a topic's messages in the log, between these offsets."""
        total = 0
        for queue_id, end in ends.items():
            total += await self.sizes.size_bytes(topic, queue_id, (starts.get(queue_id, 0), end))
        return total

    async def offsets_at(self, topic: str, position: int) -> Offsets:
        """Return each queue's first offset in the log at or after a log position."""
        offsets, yielder = {}, Yielder()
        position = self.broker.state.log_losses.position_of(position)
        for queue_id in self.broker.state.queues.queue_ids(topic):
            offsets[queue_id] = self.broker.queues.first_at(topic, queue_id, position)
            await yielder.step(20)  # A binary search reads about twenty units.
        return offsets


def ends_of(chunks: Sequence[Chunk]) -> Offsets:
    """Return the offset after each queue's last message in these chunks."""
    spans = sorted(span for chunk in chunks for span in chunk.spans)
    return {span.queue_id: span.next_offset for span in spans}


def highest(left: Offsets, right: Offsets) -> Offsets:
    """Return the higher offset of each queue."""
    return {key: max(left.get(key, 0), right.get(key, 0)) for key in left | right}


def _widest(limits: Sequence[int | None]) -> int | None:
    return None if None in limits else max(filter(None, limits))
