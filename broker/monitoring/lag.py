"""Measures the lag of each consumer group in each topic, and detects stuck groups.

A group is stuck if the first unfinished message of one of its queues has been the same for
`metrics.consumer_stuck_s`. A message that waits for its retry counts only if it is ordered. Only
the leader measures lag, so a sum over all members counts each message once.

Invariants: a *survey* (one pass over all consumer groups) reads only from memory, yields to the
event loop regularly, and keeps at most `metrics.names_max` results.
"""

from heapq import heappush, heappushpop
from itertools import islice
from typing import Final, NamedTuple

import trio
from attrs import define, field

from dledger_py.broker.clients.current_readers import current_groups, current_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states import lite_progress
from dledger_py.broker.message_states.positions import pull_offsets
from dledger_py.broker.monitoring.blocked_groups import (
    backlog_offset,
    is_look_ahead_full,
    key_backlogs,
)
from dledger_py.broker.monitoring.blocked_keys import BlockedKeySurvey
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.monitoring.postponed_queues import first_active_offset, is_postponed
from dledger_py.broker.pop.retry_queues import shown_priority
from dledger_py.broker.produce.message_types import PRIORITY, topic_type
from dledger_py.broker.state.pops import PopQueue
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS

OTHER: Final = "(other)"
"""The label for all names beyond `metrics.names_max`. It is not a valid topic or group name."""

CACHE_MS_PER_QUEUE: Final = 0.1
"""How long survey results are cached, in milliseconds per queue surveyed.

This is about twenty times the time needed to measure a queue, so surveys use only a small share of
the event loop's time.
"""

KEYS_PER_QUEUE: Final = 5
"""How many message groups, lite topics or pops take as long to measure as one queue."""

EVENTS_MAX: Final = 20
"""The maximum number of events of each kind in one survey. Later surveys report the rest."""


PRIORITIES_MAX: Final = 16
"""The number of priorities with a series of their own. Higher priorities share the last one.

If a topic has more levels, only those that have been used have a series.
"""


class QueueBacklog(NamedTuple):
    """A queue with unconsumed messages. Sorting puts the longest-stalled queue first."""

    since_ms: int
    """The monotonic time at which the current `active_offset` was first observed."""
    committed_offset: int
    next_offset: int
    """The offset of the first message that has not been delivered."""
    queue_id: int
    active_offset: int
    """The committed offset or, if retries hold that back, the first other unfinished offset."""


@define(eq=False)
class Lag:
    """The lag of one consumer group in one topic."""

    group: str
    topic: str
    ready: int = 0
    in_flight: int = 0
    stuck: bool = False
    queues: tuple[QueueBacklog, ...] = ()
    is_lite: bool = False
    by_priority: dict[int, int] = field(factory=dict)
    """The number of unconsumed messages of each priority, if the topic has priorities."""
    blocked_groups: int = 0
    failing_groups: int = 0
    waiting: int = 0
    """The number of admitted messages that wait behind blocked message groups."""
    full_queues: int = 0
    """The number of queues whose look-ahead is full."""


class _RankedLag(NamedTuple):
    """A heap entry that orders lags by importance. The names break ties."""

    stuck: bool
    unconsumed: int
    group: str
    topic: str
    lag: Lag


@define(eq=False)
class LagSurvey:
    """Measures the lag of all consumer groups, and keeps the most important results.

    Stuck groups rank first, followed by the groups with the largest lag.
    """

    broker: BrokerContext
    events: Events
    lags: list[Lag] = field(factory=list, init=False)
    _backlogs: dict[tuple[str, str], tuple[QueueBacklog, ...]] = field(factory=dict, init=False)
    _blocked_keys: BlockedKeySurvey = field(factory=BlockedKeySurvey, init=False)
    _reported_groups: dict[str, None] = field(factory=dict, init=False)
    _reported_full: set[tuple[str, str]] = field(factory=set, init=False)
    _cached_until_ms: int = field(default=0, init=False)
    _queues_seen: int = field(default=0, init=False)
    _survey_lock: trio.Lock = field(factory=trio.Lock, init=False)

    async def refresh(self) -> None:
        """Update `lags`, unless the last survey is recent enough to be reused."""
        broker = self.broker
        async with self._survey_lock:
            if not broker.leadership.leads:
                self.lags, self._backlogs, self._reported_groups = [], {}, {}
                self._reported_full, self._blocked_keys = set(), BlockedKeySurvey()
                broker.blocked_keys = self._blocked_keys.finish()
            elif broker.monotonic_ms() >= self._cached_until_ms:
                self._queues_seen = 0
                await self._survey()
                cache_ms = int(self._queues_seen * CACHE_MS_PER_QUEUE)
                self._cached_until_ms = broker.monotonic_ms() + cache_ms

    async def _survey(self) -> None:
        broker, yielder = self.broker, Yielder()
        top_lags: list[_RankedLag] = []
        others: Lag | None = None
        backlogs, stuck_groups = {}, {}
        full: set[tuple[str, str]] = set()
        for group in current_groups(broker):
            await yielder.step()
            for topic in current_topics(broker, group):
                if topic == broker.state.groups.options(group).lite_parent:
                    lag = await self._measure_lite(group, topic)
                    await self._blocked_keys.add_lite_topics(broker, group, topic)
                else:
                    lag = await self._measure(group, topic, yielder)
                if lag.full_queues:
                    full.add((group, topic))
                if lag.queues:
                    backlogs[group, topic] = lag.queues
                if lag.stuck:
                    stuck_groups[group] = topic
                ranked_lag = _RankedLag(lag.stuck, lag.ready + lag.in_flight, group, topic, lag)
                if len(top_lags) < broker.config.metrics.names_max:
                    heappush(top_lags, ranked_lag)
                    continue
                dropped_lag = heappushpop(top_lags, ranked_lag).lag
                others = others or Lag(OTHER, OTHER)
                others.ready += dropped_lag.ready
                others.in_flight += dropped_lag.in_flight
                others.stuck |= dropped_lag.stuck
                others.blocked_groups += dropped_lag.blocked_groups
                others.failing_groups += dropped_lag.failing_groups
                others.waiting += dropped_lag.waiting
                others.full_queues += dropped_lag.full_queues
        self.lags = [entry.lag for entry in top_lags] + ([others] if others else [])
        self._backlogs = backlogs
        broker.blocked_keys = self._blocked_keys.finish()
        self._report(stuck_groups)
        self._report_full(full)

    async def _measure(self, group: str, topic: str, yielder: Yielder) -> Lag:
        broker, state = self.broker, self.broker.state
        now_ms = broker.monotonic_ms()
        old_backlogs = {queue.queue_id: queue for queue in self._backlogs.get((group, topic), ())}
        offsets, ends = state.offsets.of_topic(group, topic), state.queues.ends(topic)
        lag, queues = Lag(group, topic), []
        config, highest = state.topics.get(topic), 0
        lowest = shown_priority(state.topics, topic, 0) or 0
        if config is not None and topic_type(config) == PRIORITY:
            levels = range(config.queues) if config.queues <= PRIORITIES_MAX else sorted(ends)
            lag.by_priority = {lowest + level: 0 for level in levels[:PRIORITIES_MAX]}
            highest = max(lag.by_priority, default=0)
        keyed_queues, checkpoints = [], 0
        for queue_id, end in ends.items():
            unconsumed_before = lag.ready + lag.in_flight
            committed_offset = offsets.get(queue_id, 0)
            offset, next_offset = pull_offsets(broker, (group, topic, queue_id))
            gaps = state.queues.gaps(topic, queue_id)
            if not gaps.count(offset, end):
                continue
            if (pop_queue := state.pops.get((group, topic, queue_id))) is not None:
                next_offset = backlog_offset(pop_queue, broker.now_ms())
                lag.in_flight += pop_queue.in_flight
                if pop_queue.order.by_key:
                    keyed_queues.append((queue_id, pop_queue))
                undelivered_max = max(0, gaps.count(offset, end) - pop_queue.in_flight)
                lag.ready += min(gaps.count(next_offset, end), undelivered_max)
            else:
                lag.in_flight += gaps.count(offset, next_offset)
                lag.ready += gaps.count(next_offset, end)
            if lag.by_priority:
                priority = min(lowest + queue_id, highest)
                lag.by_priority[priority] += lag.ready + lag.in_flight - unconsumed_before
            old_backlog, active_offset = old_backlogs.get(queue_id), committed_offset
            if pop_queue is not None and pop_queue.checkpoints:
                active_offset = first_active_offset(pop_queue, broker.now_ms())
                checkpoints += len(pop_queue.checkpoints)
            since_ms = now_ms
            if old_backlog and old_backlog.active_offset == active_offset:
                since_ms = old_backlog.since_ms if gaps.count(active_offset, end) else now_ms
            if since_ms < now_ms and is_postponed(broker, pop_queue):
                since_ms = now_ms
            if since_ms < now_ms:
                self._blocked_keys.add(broker, (group, topic, queue_id), offset, since_ms)
            queues.append(
                QueueBacklog(since_ms, committed_offset, next_offset, queue_id, active_offset)
            )
        if queues:
            lag.queues = tuple(sorted(queues))
            lag.stuck = (
                now_ms - lag.queues[0].since_ms >= broker.config.metrics.consumer_stuck_s * 1000
            )
        self._queues_seen += max(1, len(ends)) + checkpoints // KEYS_PER_QUEUE
        await yielder.step(2 + len(ends) + checkpoints // KEYS_PER_QUEUE)
        for queue_id, pop_queue in keyed_queues:
            self._count_blocked(lag, queue_id, pop_queue)
            await yielder.step(len(pop_queue.order.by_key))
        return lag

    def _count_blocked(self, lag: Lag, queue_id: int, queue: PopQueue) -> None:
        """Count a queue's blocked message groups. Undelivered messages are not in flight."""
        for backlog in key_backlogs(queue, self.broker.now_ms()):
            undelivered = min(backlog.waiting, lag.in_flight)
            lag.in_flight -= undelivered
            lag.ready += undelivered
            if backlog.delivered:
                lag.blocked_groups += 1
                lag.failing_groups += backlog.failed_attempts > 0
                lag.waiting += backlog.waiting
        lag.full_queues += is_look_ahead_full(self.broker, (lag.group, lag.topic, queue_id), queue)
        self._queues_seen += len(queue.order.by_key) // KEYS_PER_QUEUE

    async def _measure_lite(self, group: str, parent: str) -> Lag:
        """Measure all lite topics as one queue. Those without a subscriber cannot be stuck."""
        broker = self.broker
        topics, in_flight = await lite_progress.count_in_flight(broker.state, [group])
        self._queues_seen += 1 + topics // KEYS_PER_QUEUE
        offset, end = lite_progress.offset_sums(broker.state, group, parent)
        in_flight = min(in_flight, end - offset)
        lag = Lag(group, parent, end - offset - in_flight, in_flight, is_lite=True)
        if offset == end:
            return lag
        now_ms, old_backlogs = broker.monotonic_ms(), self._backlogs.get((group, parent), ())
        since_ms = next(
            (old.since_ms for old in old_backlogs if old.committed_offset == offset), now_ms
        )
        if now_ms - since_ms >= broker.config.metrics.consumer_stuck_s * 1000:
            lag.stuck = await lite_progress.has_subscribed_lag(broker, group, parent)
            self._queues_seen += broker.state.lite_subscriptions.count
            since_ms = since_ms if lag.stuck else now_ms
        lag.queues = (QueueBacklog(since_ms, offset, offset + in_flight, ALL_LITE_TOPICS, offset),)
        return lag

    def _report_full(self, full: set[tuple[str, str]]) -> None:
        self._reported_full &= full
        for group, topic in sorted(full - self._reported_full)[:EVENTS_MAX]:
            self._reported_full.add((group, topic))
            text = (
                f"the look-ahead of consumer group {group} is full in a queue of topic {topic}, "
                "so new message groups wait behind the blocked ones"
            )
            self.events.report("consumer.look_ahead_filled", group, text)

    def _report(self, stuck_groups: dict[str, str]) -> None:
        reported_groups = self._reported_groups
        stuck_s = self.broker.config.metrics.consumer_stuck_s
        for group in islice(
            (name for name in stuck_groups if name not in reported_groups), EVENTS_MAX
        ):
            reported_groups[group] = None
            text = (
                f"consumer group {group} has made no progress in a queue of topic "
                f"{stuck_groups[group]} for {stuck_s} s"
            )
            self.events.report("consumer.stuck", group, text)
        for group in [name for name in reported_groups if name not in stuck_groups][:EVENTS_MAX]:
            del reported_groups[group]
            self.events.report(
                "consumer.resumed", group, f"consumer group {group} is no longer stuck"
            )
