"""Subclasses of the broker's components that let a test move the clock.

Each embedded broker gets these subclasses from `components`, and `Clock` controls them.

See also: docs/decisions/injected-environment.md.
"""

import math
import time
from functools import partial
from pathlib import Path
from typing import Final, Self, cast

from attrs import define, field, frozen

from dledger_py.broker.app import Broker
from dledger_py.broker.components import Components
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.delay.requested_delays import INTEGER_PATTERN
from dledger_py.broker.leadership.scheduler import Scheduler
from dledger_py.broker.pop.lite_cleanup import SUBSCRIPTION_TIMEOUT_MS, LiteCleanup
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.pop.selected import QueueBlocked, QueueQuery, SelectedMessages
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.broker.produce.message_encoding import MessageEncoder
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.transaction.check_back import CheckBack
from dledger_py.embedded.errors import ClusterError
from dledger_py.remoting.wire import properties as props
from dledger_py.storage.files import RealFiles, replace_file
from dledger_py.storage.formats import End

OFFSET_FILE: Final = "clock-offset"


@define(eq=False)
class ClockOffset:
    """How far the brokers' wall clock is ahead of the machine's clock."""

    ms: int = 0
    advanced_at_s: float = -math.inf
    """When the offset last grew, on the machine's monotonic clock."""
    directory: Path | None = None
    """Where the offset is saved, so that a restart does not set the clock back."""

    @classmethod
    def load(cls, directory: Path) -> Self:
        """Return the offset that is saved in a data directory, or 0 if there is none.

        **Raises** ClusterError if the file cannot be read.
        """
        path = directory / OFFSET_FILE
        try:
            return cls(int(path.read_text()) if path.exists() else 0, directory=directory)
        except (OSError, ValueError) as error:
            raise ClusterError(f"cannot read the clock's offset from {path}: {error}") from error

    def advance(self, step_ms: int) -> None:
        """Move the brokers' wall clock forward. **Raises** ClusterError if saving fails."""
        if self.directory is not None:
            content = b"%d\n" % (self.ms + step_ms)
            try:
                replace_file(RealFiles(), str(self.directory), OFFSET_FILE, content)
            except OSError as error:
                raise ClusterError(f"cannot save the clock's offset: {error}") from error
        self.ms += step_ms
        self.advanced_at_s = time.monotonic()


@define(eq=False)
class ShiftingEncoder(MessageEncoder):
    """Adds the clock offset to delivery times, because clients use the machine's clock."""

    offset: ClockOffset = field(kw_only=True)

    def _normalise_delivery_time(self, properties: dict[str, str], *, is_resent: bool) -> bool:
        changed = super()._normalise_delivery_time(properties, is_resent=is_resent)
        time_text = properties.get(props.TIMER_DELIVER_MS, "")
        if not self.offset.ms or not INTEGER_PATTERN.fullmatch(time_text):
            return changed
        properties[props.TIMER_DELIVER_MS] = str(int(time_text) + self.offset.ms)
        return True


@define(eq=False)
class PausableSelection(PopSelection):
    """Withholds messages from idle consumer groups while the clock moves."""

    _paused: set[str] = field(factory=set, init=False)

    def pause(self, groups: set[str]) -> None:
        """Pause the given consumer groups, and resume all others."""
        resumed, self._paused = self._paused - groups, groups
        if resumed:
            self.broker.held_pops.polls.wake_all()

    def select(
        self, query: QueueQuery, limit: int, bytes_max: int
    ) -> SelectedMessages | QueueBlocked | None:
        group, _topic, _queue_id = query.group_queue
        return None if group in self._paused else super().select(query, limit, bytes_max)


class SteppedScheduler[KeyT](Scheduler[KeyT]):
    """Lets the clock start any work that is due and detect when that work has finished."""

    finished = 0
    """The number of work items that have finished."""

    def finish(self, key: KeyT, *, not_before_ms: int = 0) -> None:
        self.finished += 1
        super().finish(key, not_before_ms=not_before_ms)

    def clock_moved(self) -> None:
        """Start the work that has become due, and recompute how long to sleep."""
        self.start_due()
        self._wakeup.set()

    def has_work(self, now_ms: int) -> bool:
        """Return whether any work is in progress or due by `now_ms`."""
        return bool(self._in_flight) or (bool(self.due) and self.due.first()[0] <= now_ms)


class SteppedDeliveries(SteppedScheduler[tuple[str, int]], Deliveries):
    """Delivers delayed messages under virtual time."""


class SteppedRedelivery(SteppedScheduler[tuple[str, str, int]], Redelivery):
    """Redelivers popped messages under virtual time."""


class SteppedCheckBack(CheckBack):
    """Reports when the next transaction check is due, so that the clock can stop there."""

    def next_check_ms(self) -> int | None:
        """Return the earliest time at which a transaction check could have an effect.

        Return None if no check is pending. The result assumes that no more producers will connect.
        """
        pending, times = list(self.broker.state.transactions.newest_first()), self.times
        if not pending or not self._due or self.broker.disk.refuses_sends:
            return None
        first_ms = self._due.first()[0]
        for position, half in pending:
            details = self._metadata.get(position)
            if (
                details is None
                or self._producers(details)
                or self._is_expired(position, half, first_ms)
            ):
                return first_ms
        return min(half.stamped_ms for _position, half in pending) + times.age_max_ms


class MarkedRetention(Retention):
    """A `Retention` that can trim part of a segment, because tests never fill a whole segment."""

    async def trim_with_marks(self, marks: dict[End, int]) -> End | None:
        """Apply the retention limits, and return the new start position of the log.

        `marks` maps earlier log end positions to their timestamps.
        """
        log = self.broker.ledger.log
        segment_ends = log.boundaries
        await self._read_timestamps(log, segment_ends)
        timestamps = self._timestamps | {mark.index: stamp_ms for mark, stamp_ms in marks.items()}
        ends = (*segment_ends, *(mark for mark in marks if mark.index > log.start.index))
        return await self._trim_within_limits(
            tuple(sorted(ends, key=lambda end: end.index)), timestamps
        )

    async def trim_at(self, end: End) -> None:
        """Trim the log up to `end`, regardless of the retention limits."""
        if end.index > self.broker.ledger.log.start.index:
            await self._archiver.trim(end)


def log_end(broker: BrokerContext) -> End:
    """Return the end of the applied entries, which is a point where the log can be trimmed."""
    return End(broker.ledger.applied_index, 0, broker.ledger.committed_position, 0)


@define(eq=False)
class RealTimeLiteCleanup(LiteCleanup):
    """Keeps the state of lite consumers after the clock has moved, because they use real time.

    Their subscriptions and popped messages would otherwise look abandoned.
    """

    offset: ClockOffset = field(kw_only=True)

    async def expire_subscriptions(self) -> None:
        if self._clients_have_caught_up():
            await super().expire_subscriptions()

    async def _drop_abandoned_pops(self) -> None:
        if self._clients_have_caught_up():
            await super()._drop_abandoned_pops()

    def _clients_have_caught_up(self) -> bool:
        return time.monotonic() - self.offset.advanced_at_s > SUBSCRIPTION_TIMEOUT_MS / 1000


def components(offset: ClockOffset) -> Components:
    """Return the components of a broker whose wall clock is ahead by `offset`."""
    return Components(
        message_encoder=partial(ShiftingEncoder, offset=offset),
        pop_selection=PausableSelection,
        deliveries=SteppedDeliveries,
        redelivery=SteppedRedelivery,
        check_back=SteppedCheckBack,
        retention=MarkedRetention,
        lite_cleanup=partial(RealTimeLiteCleanup, offset=offset),
    )


@frozen
class TimeControls:
    """The components of an embedded broker, typed as the subclasses in this module."""

    selection: PausableSelection
    schedulers: tuple[SteppedDeliveries, SteppedRedelivery]
    check_back: SteppedCheckBack
    retention: MarkedRetention


def time_controls(broker: Broker) -> TimeControls:
    """Return the components through which the clock controls an embedded broker."""
    parts = broker.parts
    return TimeControls(
        cast(PausableSelection, parts.pop_queues.selection),
        (
            cast(SteppedDeliveries, parts.deliveries.current),
            cast(SteppedRedelivery, parts.redelivery.current),
        ),
        cast(SteppedCheckBack, parts.check_back.current),
        cast(MarkedRetention, parts.retention.current),
    )
