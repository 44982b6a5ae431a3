"""Trims the oldest messages from the log. The leader decides, and all members apply the decision.

The leader periodically checks the age and size of its log. Entries may be deleted if they are older
than `retention_hours` or if the log is larger than `retention_bytes`. Only whole segment files are
deleted. The decision is an ordinary log entry (`TrimLog`) that gives the new first offset of each
queue. Each member deletes the entries as soon as it has a snapshot that does not need them
(`Ledger.trim`).

Invariants:

- At most `LAGGING_MEMBER_BYTES_MAX` of extra log is kept for a lagging voter or learner. Beyond
  that, the leader logs a warning and trims the log anyway. When the member reconnects, it receives
  a copy of the log and the state.
- A delayed message is retained until it is copied to the end of the log, which happens at least
  twice a day. A half message is retained until its transaction ends, which takes at most
  `transaction_hours_max`. A popped message is retained until it is acknowledged or redelivered.
- Ages are measured in group time. A forward clock step counts towards a message's age only if a
  majority confirms the step (`GroupClock.age_limit_ms`), so one member's wall clock cannot make
  messages expire.
- Segments expire in log order. A segment with old timestamps is kept until all earlier segments
  have expired.

See also: `consume.pull_handler` handles reads at the start of the log, and `ledger.snapshotter`
deletes the files.
"""

from collections.abc import Mapping
from typing import Final, Protocol

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import SupervisedTask
from dledger_py.broker.clock.group_clock import SKEW_MAX_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.retention.unread_losses import Losses, UnreadLosses
from dledger_py.broker.state.commands.log import QueueStart, TrimLog
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.entry_times import EntrySource, timestamp_after
from dledger_py.ledger.errors import LedgerError
from dledger_py.storage.formats import End

log = structlog.get_logger()

CHECK_INTERVAL_S: Final = 10.0
"""The interval between checks, as in RocketMQ."""

LAGGING_MEMBER_BYTES_MAX: Final = 1 << 30
"""How far the log may grow beyond its retention limits to let a lagging member catch up."""

QUEUES_MAX: Final = 100
"""The number of queues per `TrimLog` command. Each needs a binary search on the event loop."""


class Boundaries(EntrySource, Protocol):
    """The view of the log that retention needs: its entries, and the points where it can be cut."""

    @property
    def boundaries(self) -> tuple[End, ...]: ...
    @property
    def start(self) -> End: ...
    @property
    def end_position(self) -> int: ...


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
class Retention(SupervisedTask):
    """Periodically applies the retention limits while this member is the leader."""

    broker: BrokerContext
    deliveries: Deliveries
    redelivery: Redelivery
    losses: UnreadLosses
    _timestamps: dict[int, int] = field(factory=dict, init=False)
    _check_requested: trio.Event = field(factory=trio.Event, init=False)

    async def work(self) -> None:
        while True:
            with trio.move_on_after(CHECK_INTERVAL_S):
                await self._check_requested.wait()
            self._check_requested = trio.Event()
            if self.broker.leadership.leads:
                await self.check()

    def check_soon(self) -> None:
        """Run the next check immediately instead of waiting for the interval."""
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
        """Trim the log at the latest boundary that the limits allow, if there is one."""
        entry_log = self.broker.ledger.log
        now_ms = self.broker.now_ms()
        trim_point = choose_trim_point(
            boundaries, entry_log.end_position, timestamps, self.limits, now_ms
        )
        if trim_point is not None:
            trim_point = self._keep_needed_messages(boundaries, trim_point)
        if trim_point is not None:
            trim_point = self._limit_for_lagging_members(entry_log, boundaries, trim_point)
        if trim_point is None:
            return None
        try:
            await self._trim(trim_point)
        except LedgerError as error:
            log.info("retention.put_off", reason=str(error))  # The next check tries again.
            return None
        log.info("retention.trimmed", index=trim_point.index, position=trim_point.position)
        return trim_point

    async def _read_timestamps(self, entry_log: Boundaries, boundaries: tuple[End, ...]) -> None:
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
        needed_position = self._first_needed_position()
        if needed_position is None or needed_position >= trim_point.position:
            return trim_point
        log.info("retention.waits_for_messages", needs_from=needed_position)
        candidates = [boundary for boundary in boundaries if boundary.position <= needed_position]
        return candidates[-1] if candidates else None

    def _first_needed_position(self) -> int | None:
        """Return the position of the first message that must be kept, or None if there is none.

        A message must be kept until it has been delivered or acknowledged, or its transaction has
        ended.
        """
        positions = (
            self.deliveries.first_needed_position(),
            self.redelivery.first_needed_position(),
            self.broker.state.transactions.lowest_position(),
        )
        return min((position for position in positions if position is not None), default=None)

    @property
    def limits(self) -> RetentionLimits:
        """The currently configured retention limits."""
        config = self.broker.config
        age_ms = config.retention_hours * 3_600_000
        return RetentionLimits(
            age_ms=age_ms and self.broker.clock.age_limit_ms(age_ms), bytes=config.retention_bytes
        )

    def _limit_for_lagging_members(
        self, entry_log: Boundaries, boundaries: tuple[End, ...], trim_point: End
    ) -> End | None:
        name, needed_index = self.broker.ledger.furthest_behind()
        if needed_index >= trim_point.index:
            return trim_point
        if trim_point.position - entry_log.start.position > LAGGING_MEMBER_BYTES_MAX:
            log.warning("retention.passed_a_member", member=name, needs_from=needed_index + 1)
            return trim_point
        log.info("retention.waits_for_a_member", member=name, needs_from=needed_index + 1)
        return last_safe_boundary(boundaries, trim_point, needed_index)

    async def _trim(self, trim_point: End) -> None:
        """Commit the new first offsets of the queues. The last command also drops the entries."""
        readers, losses = await self.losses.find_readers(), Losses()
        lite_losses = await self.losses.count_lite(trim_point.position)
        starts: list[QueueStart] = []

        async def commit(index: int) -> None:
            batch_losses = self.losses.count(readers, starts)
            if any(start[0] == LITE_INDEX for start in starts):
                batch_losses.update(lite_losses)
            await self._commit(index, trim_point, starts)
            losses.update(batch_losses)
            starts.clear()

        try:
            for number, (topic, queue_id) in enumerate(self.broker.state.queues.all(), 1):
                first = self.broker.queues.first_at(topic, queue_id, trim_point.position)
                if first > self.broker.state.queues.min_offset(topic, queue_id):
                    starts.append((topic, queue_id, first))
                if number % QUEUES_MAX == 0:
                    # Commit before yielding, because another task may delete and re-create a topic.
                    if starts:
                        await commit(0)
                    await trio.lowlevel.checkpoint()
            await commit(trim_point.index)
        finally:
            self.losses.report(losses)

    async def _commit(self, index: int, trim_point: End, starts: list[QueueStart]) -> None:
        command = TrimLog(
            stamped_ms=self.broker.now_ms(),
            index=index,
            position=trim_point.position,
            queues=tuple(starts),
        )
        await self.broker.proposer.commit(command)
