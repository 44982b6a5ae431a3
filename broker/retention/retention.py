"""Trims the oldest messages from the log. The leader decides, and all members apply the decision.

The leader periodically checks the age and size of its log. Entries may be deleted if they are older
than `retention_hours` or if the log is larger than `retention_bytes`. Only whole segment files are
deleted. `archiver` first copies the messages that must stay. The decision is an ordinary log entry
(`TrimMessages`) that gives the new first offset of each queue. Each member deletes the entries as
soon as it has a snapshot that does not need them (`Ledger.trim`).

Invariants:

- At most `LAGGING_MEMBER_BYTES_MAX` of extra log is kept for a lagging voter or learner. Beyond
  that, or if a majority has less than twice `disk_floor_bytes` free, the leader logs a warning and
  trims the log anyway. When the member reconnects, it receives a copy of the log and the state.
- A check starts as soon as a segment can be deleted for the size limit. The log therefore exceeds
  `retention_bytes` by at most one segment, plus what is written until the trim is complete.
- Delayed, half and popped messages are retained until they have been delivered, resolved or
  acknowledged. They move to the archive, and only popped messages of lite topics hold the log, for
  at most `LITE_MARGIN` of `retention_bytes`.
- Ages are measured in group time. A forward clock step counts towards a message's age only if a
  majority confirms the step (`GroupClock.age_limit_ms`), so one member's wall clock cannot make
  messages expire.
- Chunks are merged and compacted by a separate task, so a slow read does not delay a trim, and a
  delayed trim does not keep the rewriter from freeing rows of the archive's table.
- Segments expire in log order. A segment with old timestamps is kept until all earlier segments
  have expired.

See also: `consume.pull_handler` handles reads at the start of the log, and
`ledger.persistence.snapshotter` deletes the files.
"""

from collections.abc import Mapping
from math import inf
from typing import Final

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import ChoreTask
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.clients.group_use import record_all_use
from dledger_py.broker.clock.group_clock import SKEW_MAX_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.archiver import Archiver, TableFull, TrimDelayed
from dledger_py.broker.retention.holders import Holders
from dledger_py.broker.retention.rules import Rules
from dledger_py.broker.retention.unfinished import Unfinished
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.retention.unread_topics import UnreadTopicSurvey
from dledger_py.broker.state.feature_level import LITE_ARCHIVE
from dledger_py.broker.store.entry_times import timestamp_after
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX
from dledger_py.storage import Log
from dledger_py.storage.formats import End

log = structlog.get_logger()

CHECK_INTERVAL_S: Final = 10.0
"""The interval between checks, as in RocketMQ."""

LAGGING_MEMBER_BYTES_MAX: Final = 1 << 30
"""How far the log may grow beyond its retention limits to let a lagging member catch up."""

LITE_MARGIN: Final = 0.25
"""How far popped lite messages may hold the log beyond `retention_bytes`, as a share of it. This
applies only without `keep_unfinished`, because they otherwise move to the archive.
"""


@frozen(kw_only=True)
class RetentionLimits:
    """The maximum age and size of the log. 0 means no limit."""

    age_ms: int
    bytes: int


def choose_trim_point(
    boundaries: tuple[End, ...],
    end_position: int,
    timestamps: Mapping[int, int],
    limits: RetentionLimits,
    now_ms: int,
) -> End | None:
    """Return the latest boundary at which the log may be trimmed, or None if nothing has expired.

    `timestamps` maps a boundary's index to the timestamp of the first entry after that boundary. It
    contains only the boundaries that have been looked up. All entries before a boundary are older
    than the boundary's timestamp. If a timestamp is in the future, it came from a wrong clock, so
    the next boundary is used instead.
    """
    trim_point = None
    expired_so_far = limits.age_ms > 0
    for boundary in boundaries:
        is_too_large = limits.bytes > 0 and end_position - boundary.position >= limits.bytes
        timestamp_ms = timestamps.get(boundary.index)
        is_too_old = False
        if timestamp_ms is not None and timestamp_ms <= now_ms + SKEW_MAX_MS:
            is_too_old = expired_so_far = expired_so_far and now_ms - timestamp_ms >= limits.age_ms
        if is_too_large or is_too_old:
            trim_point = boundary
    return trim_point


def last_safe_boundary(
    boundaries: tuple[End, ...], trim_point: End, needed_index: int
) -> End | None:
    """Return the latest boundary that keeps every entry still needed by a member.

    The boundary is at or before `trim_point`. The result is None if there is no such boundary.
    `needed_index` is the last index on the member that is furthest behind.
    """
    candidates = [
        boundary for boundary in boundaries if boundary.index <= min(trim_point.index, needed_index)
    ]
    return candidates[-1] if candidates else None


@define(eq=False)
class Retention(ChoreTask):
    """Periodically applies the retention limits while this member is the leader."""

    broker: BrokerContext
    losses: UnreadLosses
    rules: Rules = field(init=False)
    unfinished: Unfinished = field(init=False)
    rewriter: Rewriter = field(init=False)
    holders: Holders = field(init=False)
    _archiver: Archiver = field(init=False)
    _unread_topics: UnreadTopicSurvey = field(init=False)
    due_position: float = field(default=inf, init=False)
    """The log position at which the size limit needs a check. Call `check_soon` when it is applied.
    """
    _trimmed_position: int = field(default=0, init=False)
    _is_delayed: bool = field(default=False, init=False)
    """Whether the archive prevented the last trim. Only the periodic checks try again."""
    _checking: trio.Lock = field(factory=trio.Lock, init=False)
    _timestamps: dict[int, int] = field(factory=dict, init=False)
    _check_requested: trio.Event = field(factory=trio.Event, init=False)
    _checked: trio.Event = field(factory=trio.Event, init=False)

    def __attrs_post_init__(self) -> None:
        # A predecessor may have reported a delay, which this task must clear.
        self._is_delayed = self.broker.archive.health.trimming_delay is not None
        self.rules = Rules(self.broker)
        self.unfinished = Unfinished(self.broker, self.rules)
        self.rewriter = Rewriter(self.broker)
        self.holders = Holders(self.broker, self.unfinished)
        self._archiver = Archiver(self.broker, self.unfinished, self.losses)
        self._unread_topics = UnreadTopicSurvey(self.broker)

    def subscribe(self) -> None:
        self.listen(self.broker.changes.settings, self.watch_size)

    async def work(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._rewrite_after_checks)
            nursery.start_soon(self.holders.run)
            await self._check_repeatedly()

    async def _check_repeatedly(self) -> None:
        while True:
            self.watch_size()
            with trio.move_on_after(CHECK_INTERVAL_S):
                await self._check_requested.wait()
            self._check_requested = trio.Event()
            if not self.broker.leadership.leads:
                self._set_delay(None)
                continue
            previous_position = self._trimmed_position
            await self.check()
            if previous_position < self._trimmed_position and self._is_over_size_limit():
                self.check_soon()  # The log has grown by another segment meanwhile.
            self._checked.set()

    async def _rewrite_after_checks(self) -> None:
        table, rewriter = self.broker.state.archive, self.rewriter
        while True:
            await self._checked.wait()
            self._checked, has_work = trio.Event(), bool(table.chunks)
            while has_work and self.broker.leadership.leads:
                has_work = await rewriter.run()
                level = self.broker.state.feature_level
                if rewriter.needed_rows and table.has_room(rewriter.needed_rows, level):
                    rewriter.needed_rows = 0
                    self.check_soon()

    def watch_size(self) -> None:
        """Set `due_position`. Call this when the settings change."""
        config, end = self.broker.config, self.broker.ledger.committed_position
        if not config.retention_bytes or self._is_delayed:
            self.due_position = inf
        elif not end:  # The ledger has applied nothing, so the log may not be open yet.
            self.due_position = config.retention_bytes
        elif (due := self._size_limit_position()) > end:
            self.due_position = due
        else:  # Something holds the log, or this member is not the leader.
            self.due_position = end + config.ledger.segment_size_bytes // 4

    def _is_over_size_limit(self) -> bool:
        broker = self.broker
        return bool(broker.config.retention_bytes) and (
            self._size_limit_position() <= broker.ledger.committed_position
        )

    def _size_limit_position(self) -> int:
        """Return the end position of the log at which its oldest segment exceeds the size limit."""
        config, entry_log = self.broker.config, self.broker.ledger.log
        start = max(self._trimmed_position, entry_log.start.position)
        ends = (end.position for end in entry_log.boundaries if end.position > start)
        return next(ends, start + config.ledger.segment_size_bytes) + config.retention_bytes

    def check_soon(self) -> None:
        """Run the next check immediately instead of waiting for the interval."""
        self.due_position = inf
        self._check_requested.set()

    async def check(self) -> End | None:
        """Apply the retention limits, and return the position up to which the log was trimmed."""
        entry_log = self.broker.ledger.log
        boundaries = entry_log.boundaries
        await self._read_timestamps(entry_log, boundaries)
        return await self._trim_within_limits(boundaries, self._timestamps)

    async def _trim_within_limits(
        self, boundaries: tuple[End, ...], timestamps: Mapping[int, int]
    ) -> End | None:
        """Enforce the topics' rules, and trim the log at the latest boundary that is allowed."""
        async with self._checking:
            try:
                await record_all_use(self.broker)
                await self._unread_topics.run_if_due()
                await self._archiver.expire()
                trim_point = self._choose(boundaries, timestamps)
                if trim_point is not None:
                    await self._archiver.trim(trim_point)
            except (StoreFailed, TrimDelayed) as error:
                log.warning("retention.put_off", reason=str(error))
                self._set_delay(error)
                return None
            except LedgerError as error:
                log.info("retention.put_off", reason=str(error))  # The next check tries again.
                return None
            self._set_delay(None)
            if trim_point is not None:
                self._trimmed_position = max(self._trimmed_position, trim_point.position)
                log.info("retention.trimmed", index=trim_point.index, position=trim_point.position)
            return trim_point

    def _choose(self, boundaries: tuple[End, ...], timestamps: Mapping[int, int]) -> End | None:
        entry_log, applied_index = self.broker.ledger.log, self.broker.ledger.applied_index
        # The consume queues know nothing of later entries, so their messages could not be kept.
        boundaries = tuple(end for end in boundaries if end.index <= applied_index)
        trim_point = choose_trim_point(
            boundaries, entry_log.end_position, timestamps, self.limits, self.broker.now_ms()
        )
        if trim_point is not None:
            trim_point = self._keep_needed_messages(boundaries, trim_point)
        if trim_point is not None:
            trim_point = self._limit_for_lagging_members(entry_log, boundaries, trim_point)
        return trim_point

    def _set_delay(self, cause: Exception | None) -> None:
        if cause is not None:
            self.broker.archive.health.trimming_delay = str(cause)
        elif self._is_delayed:
            self.broker.archive.health.trimming_delay = None
            self.broker.archive.health.succeeded("store")  # After a purge, no chunk is needed.
        self._is_delayed = cause is not None
        self.rewriter.needed_rows = cause.needed_rows if isinstance(cause, TableFull) else 0

    async def _read_timestamps(self, entry_log: Log, boundaries: tuple[End, ...]) -> None:
        if not self.limits.age_ms:
            return
        cached_timestamps = self._timestamps
        self._timestamps = {
            end.index: cached_timestamps[end.index]
            for end in boundaries
            if end.index in cached_timestamps
        }
        for boundary in boundaries:
            if boundary.index in cached_timestamps:
                continue
            timestamp_ms = await self.broker.run_in_thread(
                timestamp_after, entry_log, boundary.index
            )
            if timestamp_ms is None:
                return  # This is the end of the log, so the remaining boundaries have no entries.
            self._timestamps[boundary.index] = timestamp_ms
            if -SKEW_MAX_MS <= self.broker.now_ms() - timestamp_ms < self.limits.age_ms:
                return

    def _keep_needed_messages(self, boundaries: tuple[End, ...], trim_point: End) -> End | None:
        needed_position = self._first_popped_lite_position()
        if needed_position is None or needed_position >= trim_point.position:
            return trim_point
        log.info("retention.waits_for_messages", needs_from=needed_position)
        candidates = [boundary for boundary in boundaries if boundary.position <= needed_position]
        return candidates[-1] if candidates else None

    def _first_popped_lite_position(self) -> int | None:
        """Return the position of the first message that must stay in the log, or None."""
        broker, limit_bytes = self.broker, self.broker.config.retention_bytes
        if broker.keeps_unfinished and broker.state.feature_level.has(LITE_ARCHIVE):
            return None
        now_ms, positions = broker.now_ms(), []
        for (_group, topic, queue_id), queue in broker.state.pops.queues():
            is_lite = topic.startswith(QUEUE_NAME_PREFIX)
            offset = queue.first_needed_offset(now_ms) if is_lite else None
            if offset is not None and (
                at := broker.lite_index.position_in_log(topic, queue_id, offset)
            ):
                positions.append(broker.state.log_losses.in_log(at))
        if not positions:
            return None
        lowest = broker.ledger.log.end_position - int(limit_bytes * (1 + LITE_MARGIN))
        return max(min(positions), lowest if limit_bytes else 0)

    @property
    def limits(self) -> RetentionLimits:
        """The retention limits that currently apply."""
        settings = self.broker.settings
        age_ms = settings.limit("retention_hours") * 3_600_000
        return RetentionLimits(
            age_ms=age_ms and self.broker.clock.age_limit_ms(age_ms),
            bytes=settings.limit("retention_bytes"),
        )

    def _limit_for_lagging_members(
        self, entry_log: Log, boundaries: tuple[End, ...], trim_point: End
    ) -> End | None:
        name, needed_index = self.broker.ledger.furthest_behind()
        if needed_index >= trim_point.index:
            return trim_point
        disk, kept_bytes = self.broker.disk, trim_point.position - entry_log.start.position
        is_short = disk.own_space() is not None and disk.majority_room_bytes() < disk.floor_bytes
        if is_short or kept_bytes > LAGGING_MEMBER_BYTES_MAX:
            log.warning("retention.passed_a_member", member=name, needs_from=needed_index + 1)
            return trim_point
        log.info("retention.waits_for_a_member", member=name, needs_from=needed_index + 1)
        return last_safe_boundary(boundaries, trim_point, needed_index)
