"""Measures what holds a broker group's disk space, while a member's disk or the table is filling.

The leader publishes the result as `DiskMonitor.holdings`, from which `health` derives its advice.

Invariant: The measurement uses the cuts of a trim, so it names exactly what a trim would keep.
"""

from collections import deque
from typing import Final, NamedTuple

import trio
from attrs import Factory, define, evolve, field

from dledger_py.broker.clients.current_readers import current_readers
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.lite_messages import queue_readers
from dledger_py.broker.retention.rules import TopicCut
from dledger_py.broker.retention.scheduled import Scheduled
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.retention.unfinished import Unfinished
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.trims import without_pending
from dledger_py.broker.state.readers import lite_groups
from dledger_py.broker.state.retention_rules import rule_sources
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.monitoring.disk_space import Holder, Holdings
from dledger_py.monitoring.samples import Yielder

INTERVAL_S: Final = 5.0
PAUSE_FACTOR: Final = 10  # A measurement of many topics takes at most a tenth of the time.

HOLDERS_MAX: Final = 5
"""The number of holders that are named. Once they are gone, the next ones take their place."""

SCHEDULED_SHARE_MIN: Final = 0.02
"""The share of the stored bytes from which the delayed messages are worth reading."""


class _Size(NamedTuple):
    """The disk space of some of a topic's messages."""

    total_bytes: int
    log_bytes: int


@define(eq=False)
class Holders:
    """Attributes the complete segments of the log, and the archive, to topics and groups."""

    broker: BrokerContext
    unfinished: Unfinished
    _scheduled: Scheduled = field(
        default=Factory(lambda self: Scheduled(self.broker), takes_self=True), init=False
    )
    _archive_sizes: deque[int] = field(factory=lambda: deque(maxlen=3), init=False)
    """The archive's size at the last measurements. A dropped chunk's file remains for that long."""

    async def run(self) -> None:
        """Keep `DiskMonitor.holdings` up to date while this member leads and space is short."""
        disk = self.broker.disk
        while True:
            await disk.wait_short()
            started_s = trio.current_time()
            if self.broker.leadership.leads:
                disk.holdings = await self.measure()
                await trio.sleep(max(INTERVAL_S, PAUSE_FACTOR * (trio.current_time() - started_s)))

    async def measure(self) -> Holdings:
        """Return what holds the space now."""
        broker, state, entry_log = self.broker, self.broker.state, self.broker.ledger.log
        start, end = entry_log.start.position, broker.ledger.committed_position
        ends = (boundary.position for boundary in entry_log.boundaries)
        position = max((at for at in ends if at <= end), default=start)
        cuts, yielder = await self.unfinished.cuts_for_trim(), Yielder()
        sizes, released_bytes = dict[str, _Size](), 0
        for topic in sorted(state.queues.by_topic):
            cut = cuts.by_topic.get(topic) or TopicCut(unneeded=state.queues.ends(topic))
            size = await self._size(topic, cut, position)
            sizes[topic] = size = (
                self._unread_lite_part(size) if topic == names.LITE_INDEX else size
            )
            chunks = state.archive.of_topic(topic)
            archived_bytes = sum(chunk.disk_bytes for chunk in chunks)
            released_bytes += archived_bytes - (size.total_bytes - size.log_bytes)
            await yielder.step(10 + len(chunks))
        held_bytes = sum(size.total_bytes for size in sizes.values())
        held_log_bytes = sum(size.log_bytes for size in sizes.values())
        delayed = [sizes.pop(topic) for topic in sorted(DELAY_TOPICS) if topic in sizes]
        holders = await self._of_delayed(
            _Size(
                sum(size.total_bytes for size in delayed), sum(size.log_bytes for size in delayed)
            )
        )
        holders += self._of_lite_parents(sizes.pop(names.LITE_INDEX, _Size(0, 0)))
        for topic in sorted(sizes, key=sizes.__getitem__, reverse=True)[:HOLDERS_MAX]:
            if sizes[topic].total_bytes:
                holders.append(await self._of_topic(topic, sizes[topic], position))
        holders.sort(key=lambda holder: -holder.size_bytes)
        self._archive_sizes.append(state.archive.disk_bytes)
        if broker.archive.dropped_s:
            released_bytes += max(self._archive_sizes) - state.archive.disk_bytes
        return Holdings(
            holders=tuple(holders[:HOLDERS_MAX]),
            held_bytes=held_bytes,
            spare_bytes=max(0, position - start - held_log_bytes),
            released_bytes=max(0, released_bytes),
            log_bytes=end - start,
            active_segment_bytes=end - position,
            segment_bytes=broker.config.ledger.segment_size_bytes,
            limit_bytes=broker.config.retention_bytes,
            keeps_unfinished=broker.keeps_unfinished,
        )

    async def _size(self, topic: str, cut: TopicCut, position: int) -> _Size:
        """Return what would stay on the disk if the log were trimmed at this position."""
        broker, state, rules = self.broker, self.broker.state, self.unfinished.rules
        chunks = state.archive.of_topic(topic)
        releasable = tuple(chunk.id for chunk in chunks if cut.releases(chunk))
        released = set(without_pending(state, releasable, broker.now_ms()))
        archived_bytes = sum(chunk.disk_bytes for chunk in chunks if chunk.id not in released)
        is_local = topic in DELAY_TOPICS or names.is_retry_topic(topic)
        if broker.archive.has_bucket and not is_local and not broker.archive.health.trimming_delay:
            return _Size(archived_bytes, 0)
        log_bytes = 0
        for queue_id, end in (await rules.offsets_at(topic, position)).items():
            kept = [(cut.first_archived(queue_id), end)]
            if topic in DELAY_TOPICS:
                kept = state.moves.waiting(topic, queue_id, (0, end))
            for within in kept:
                log_bytes += await rules.sizes.size_bytes(topic, queue_id, within)
        return _Size(archived_bytes + log_bytes, log_bytes)

    async def _of_topic(self, topic: str, size: _Size, position: int) -> Holder:
        broker, state = self.broker, self.broker.state
        holder = Holder(
            kind="backlog", size_bytes=size.total_bytes, log_bytes=size.log_bytes, topic=topic
        )
        if names.is_retry_topic(topic):
            return self._as_retries(holder, next(iter(rule_sources(state, topic)), topic))
        rule, readers = state.retention_rule(topic), queue_readers(broker, topic)
        if rule is not None and not (rule.until_consumed and readers):
            stored_bytes = await self.unfinished.rules.log_bytes(
                topic, {}, state.queues.ends(topic)
            )
            spans = (span for chunk in state.archive.of_topic(topic) for span in chunk.spans)
            stored_bytes += sum(span.size_bytes for span in spans)
            return evolve(holder, kind="rule", rule=rule.attributes(), stored_bytes=stored_bytes)
        # A group that is only a little behind holds little, so its messages must not be purged.
        behind = []
        for group in readers:
            cut = self.unfinished.rules.until_consumed(topic, [group])
            if 2 * (await self._size(topic, cut, position)).total_bytes >= size.total_bytes:
                behind.append(group)
        if names.is_dead_letter_topic(topic) and rule is None:
            return evolve(holder, kind="dead letters", groups=tuple(behind))
        if topic == names.CHECKS_EXHAUSTED_TOPIC:
            return evolve(holder, kind="transactions")
        if topic in names.BROKER_ONLY_TOPICS:
            return evolve(holder, kind="internal")
        return evolve(
            holder, groups=tuple(behind or readers), kind="backlog" if readers else "unread"
        )

    def _lite_lags(self) -> dict[str, tuple[int, str]]:
        """Return each parent's highest lag, and its lite group, which is empty if it has none."""
        lite_topics, groups = self.broker.state.lite_topics, lite_groups(self.broker.state)
        return {
            parent: max((lite_topics.lag(name, parent), name) for name in groups.get(parent, [""]))
            for parent in lite_topics.parents
        }

    def _unread_lite_part(self, size: _Size) -> _Size:
        """Estimate from the lags what a trim would keep, because the index has no single cut."""
        broker, lag = self.broker, sum(lag for lag, _group in self._lite_lags().values())
        first, end = broker.queues.log_bounds(names.LITE_INDEX, 0)
        archived = stored_messages(broker, names.LITE_INDEX, 0, (0, first))
        logged = stored_messages(broker, names.LITE_INDEX, 0, (first, end))
        archived_bytes = (
            (size.total_bytes - size.log_bytes) * min(lag, archived) // max(1, archived)
        )
        log_bytes = size.log_bytes * min(max(0, lag - archived), logged) // max(1, logged)
        return _Size(archived_bytes + log_bytes, log_bytes)

    def _of_lite_parents(self, size: _Size) -> list[Holder]:
        """Divide the space of the lite messages between the parents, in proportion to the lags."""
        lags = self._lite_lags()
        total = sum(lag for lag, _group in lags.values())
        return [
            Holder(
                kind="backlog" if group else "unread",
                size_bytes=size.total_bytes * lag // total,
                log_bytes=size.log_bytes * lag // total,
                topic=parent,
                groups=(group,) if group else (),
            )
            for parent, (lag, group) in lags.items()
            if lag and size.total_bytes
        ]

    async def _of_delayed(self, size: _Size) -> list[Holder]:
        if size.total_bytes <= SCHEDULED_SHARE_MIN * self.broker.disk.stored_bytes():
            return []
        holders = []
        for (topic, origin), share in (await self._scheduled.shares(size.total_bytes)).items():
            holder = Holder(
                kind="scheduled",
                size_bytes=int(size.total_bytes * share),
                log_bytes=int(size.log_bytes * share),
                topic=topic,
                groups=tuple(current_readers(self.broker, topic)[:1]),
            )
            is_retry = names.is_retry_topic(topic)
            holders.append(self._as_retries(holder, origin or topic) if is_retry else holder)
        return holders

    @staticmethod
    def _as_retries(holder: Holder, source: str) -> Holder:
        """Attribute retries to the topic whose purge drops them."""
        group = names.group_of_retry_topic(holder.topic)
        return evolve(holder, kind="backlog", topic=source, groups=(group,))
