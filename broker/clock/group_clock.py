"""Computes the group time, which a member uses to timestamp entries and to schedule work.

The group time is the machine's uptime plus an offset, so it is unaffected by changes to the wall
clock. The offset changes only in `synchronise`, and only by as much as is needed to agree with the
wall clocks of a majority.

For example, suppose that a majority of the clocks read 10:00 or later, and a majority read 10:02 or
earlier. Any group time in that range is acceptable, and is not adjusted. When all three members
respond, both bounds are the median of their clocks.

Invariants:
- Once a member has synchronised with a majority, a minority of wrong clocks cannot move the
  member's time outside the range of the correct clocks, regardless of which members are down.
- A forward step is *confirmed* if a majority agrees with it. A single-member group never confirms a
  step. An unconfirmed step does not increase the age of stored data (see `age_limit_ms`).
"""

from collections.abc import Sequence
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.clock.saved_time import ClockStep, SavedTime
from dledger_py.runtime.host import Host

NS_PER_MS: Final = 1_000_000

SKEW_MAX_MS: Final = 5_000
"""The largest acceptable difference between a wall clock and the group time. The value is far above
typical NTP error, and well below the 30 s safety margin of a queue lock.
"""

GROUP_STEP_DELAY_MS: Final = 3_000
"""How long a large skew from the majority's clocks must persist before the group time is stepped.

A single round of readings is not enough, because two clocks may briefly be wrong at the same time.
"""

SINGLE_NODE_STEP_DELAY_MS: Final = 300_000
"""How long a single node ignores a jump in its wall clock. The node cannot distinguish a fault from
a correction, so it assumes that a fault would have been fixed within this time.
"""

STEPS_MAX: Final = 64
"""The maximum number of unconfirmed steps to record separately. Older steps are merged."""

_SKEW_MAX_NS: Final = SKEW_MAX_MS * NS_PER_MS
_WALL_SAMPLES: Final = 3  # The process may be descheduled between two system calls.
_PRECISE_NS: Final = 100_000  # A sample that takes less time than this was not interrupted.


@frozen(kw_only=True)
class ClockReading:
    """The clocks of one member, expressed as offsets from this machine's uptime."""

    wall_min_ns: int
    wall_max_ns: int
    """The lower and upper bounds of the wall clock. They differ by the duration of the read."""
    agreed_ns: int | None = None
    """The member's group time, or None if the member has not yet synchronised with a majority."""


@define(eq=False)
class GroupClock:
    """One member's copy of the group time. Its initial value is the member's wall clock."""

    host: Host
    follows_machine_clock: bool = False
    """Whether a jump of the wall clocks is accepted without the usual delay."""
    initialised: bool = field(default=False, init=False)
    """Whether the initial time has been set. A leader does not serve clients until then."""
    agreed: bool = field(default=False, init=False)
    """Whether this clock has ever been synchronised with the wall clocks of a majority."""
    _offset_ns: int = field(init=False)
    _restored: bool = field(default=False, init=False)
    _majority_offset_ns: int | None = field(default=None, init=False)
    """The lower bound on the majority's wall-clock offset, from the latest round."""
    _skewed_since_ns: int | None = field(default=None, init=False)
    _corrected_at_ms: int = field(init=False)
    """The time at which the clock was initialised or last stepped backwards."""
    _steps: list[ClockStep] = field(factory=list, init=False)

    def __attrs_post_init__(self) -> None:
        self._offset_ns = self.read_wall().wall_min_ns
        self._corrected_at_ms = self.now_ms()

    def now_ms(self) -> int:
        """Return the group time in milliseconds since 1970."""
        return (self.host.uptime_ns() + self._offset_ns) // NS_PER_MS

    def now_ns(self) -> int:
        """Return the group time in nanoseconds since 1970."""
        return self.host.uptime_ns() + self._offset_ns

    def read_wall(self) -> ClockReading:
        """Read this member's wall clock."""
        readings = []
        for _ in range(_WALL_SAMPLES):
            before_ns, wall_ns = self.host.uptime_ns(), self.host.now_ns()
            after_ns = self.host.uptime_ns()
            readings.append(
                ClockReading(wall_min_ns=wall_ns - after_ns, wall_max_ns=wall_ns - before_ns)
            )
            if after_ns - before_ns < _PRECISE_NS:
                return readings[-1]
        return min(readings, key=lambda reading: reading.wall_max_ns - reading.wall_min_ns)

    def skew_ms(self, reading: ClockReading | None = None) -> int:
        """Return the minimum amount by which a wall clock is ahead of the group time.

        The result is negative if the clock is behind. By default, this member's clock is read.
        """
        reading = reading or self.read_wall()
        nearest_ns = _clamp(self._offset_ns, reading.wall_min_ns, reading.wall_max_ns)
        return round((nearest_ns - self._offset_ns) / NS_PER_MS)

    def is_wrong(self, reading: ClockReading | None = None) -> bool:
        """Check whether a wall clock (by default this member's) is too far from the group time."""
        return abs(self.skew_ms(reading)) > SKEW_MAX_MS

    def age_limit_ms(self, age_ms: int) -> int:
        """Return `age_ms` plus a safety margin for clock error.

        Code that deletes data by age uses this limit instead of `age_ms`. The margin has two parts.
        The first is how far the group time is ahead of the majority's wall clocks. The second is
        the sum of the unconfirmed steps in the last `age_ms`.
        """
        now_ms = self.now_ms()
        if self._majority_offset_ns is None:
            return now_ms + age_ms
        limit_ms = age_ms + max(0, self._offset_ns - self._majority_offset_ns) // NS_PER_MS
        for step in reversed(self._steps):
            if step.to_ms > now_ms - limit_ms:
                limit_ms += step.size_ms
        return limit_ms

    def clamp_timestamp(self, timestamp_ms: int) -> int:
        """Return `timestamp_ms`. If it is in the future, return the time of the last correction.

        A timestamp can be in the future only if it was taken before the clock was corrected. A task
        scheduled from such a timestamp would be delayed by the full size of the correction, and
        would block later tasks.
        """
        return (
            timestamp_ms if timestamp_ms <= self.now_ms() + SKEW_MAX_MS else self._corrected_at_ms
        )

    def synchronise(self, readings: Sequence[ClockReading], voters: int) -> int:
        """Adjust the group time to match the voters' wall clocks, as read in this round.

        Return the size of the step in milliseconds, which is usually 0.
        """
        quorum = voters // 2 + 1
        if len(readings) < quorum:
            self._skewed_since_ns = None
            return 0
        lower_ns = sorted(reading.wall_min_ns for reading in readings)[-quorum]
        upper_ns = sorted(reading.wall_max_ns for reading in readings)[quorum - 1]
        self._majority_offset_ns = lower_ns
        # If the clock was initialised without a majority, it may already have been used to
        # timestamp entries, so the step does not count as confirmed.
        confirmed = voters > 1 and (self.agreed or not self.initialised)
        target_ns = _clamp(self._offset_ns, lower_ns, upper_ns)
        if voters > 1 and not self.agreed:
            target_ns = _clamp(
                self._initial_offset_ns(readings, lower_ns, upper_ns), lower_ns, upper_ns
            )
        elif self._should_step(target_ns - self._offset_ns, voters):
            self.agreed = True
        else:
            target_ns = self._offset_ns
        step_ms = self._move_to(target_ns, confirmed=confirmed)
        if not self.initialised or step_ms < -SKEW_MAX_MS:
            self._corrected_at_ms = self.now_ms()
        self.initialised = True
        return step_ms

    def initialise_without_majority(self) -> None:
        """Initialise the clock from the local wall clock or the restored time, whichever is later.

        Age-based expiry is suspended until a majority of the clocks have been read.
        """
        self._move_to(max(self._offset_ns, self.read_wall().wall_min_ns), confirmed=False)
        self._corrected_at_ms, self.initialised = self.now_ms(), True

    def restore(self, saved: SavedTime) -> None:
        """Restore the time saved by the previous process. Call this before `synchronise`."""
        self._restored, self._steps = True, list(saved.steps)
        uptime_ns = self.host.uptime_ns()
        saved_offset_ns = (saved.time_ms - saved.uptime_ms) * NS_PER_MS
        is_same_boot = saved.boot_id != "" and saved.boot_id == self.host.boot_id()
        # After a reboot, equal offsets mean that the wall clock has started from the same time.
        has_rebooted = "" not in (saved.boot_id, self.host.boot_id()) and not is_same_boot
        if not has_rebooted and abs(saved_offset_ns - self._offset_ns) <= _SKEW_MAX_NS:
            self.agreed = saved.agreed  # The wall clock and the uptime are consistent.
        elif is_same_boot and uptime_ns >= saved.uptime_ms * NS_PER_MS:
            self._offset_ns, self.agreed = saved_offset_ns, saved.agreed
        else:  # The length of the downtime is unknown.
            self._offset_ns = saved.time_ms * NS_PER_MS - uptime_ns

    def saved_state(self) -> SavedTime:
        """Return the state that the next process passes to `restore`."""
        return SavedTime(
            time_ms=self.now_ms(),
            uptime_ms=self.host.uptime_ns() // NS_PER_MS,
            boot_id=self.host.boot_id(),
            agreed=self.agreed,
            steps=tuple(self._steps),
        )

    def _initial_offset_ns(
        self, readings: Sequence[ClockReading], lower_ns: int, upper_ns: int
    ) -> int:
        """Return the offset to use while this member has not yet synchronised with a majority."""
        if upper_ns - lower_ns <= _SKEW_MAX_NS:
            self.agreed = True
            return self.read_wall().wall_min_ns
        for reading in readings:
            if reading.agreed_ns is not None:
                self.agreed = True
                return reading.agreed_ns
        if self.initialised:
            return self._offset_ns
        # The wall clocks disagree. Using the slower one ensures that no message is delivered early.
        # However, messages timestamped by a slow clock would expire early, so use the slower clock
        # only if it is consistent with the restored time.
        is_plausible = self._restored and lower_ns >= self._offset_ns - _SKEW_MAX_NS
        return lower_ns if is_plausible else upper_ns

    def _should_step(self, step_ns: int, voters: int) -> bool:
        """Decide whether to apply a proposed clock step."""
        is_catching_up = step_ns > 0 and not self.agreed
        is_trusted = self.follows_machine_clock or abs(step_ns) <= _SKEW_MAX_NS
        if is_trusted or is_catching_up or self._undoes_recent_step(step_ns):
            self._skewed_since_ns = None
            return True
        uptime_ns = self.host.uptime_ns()
        if self._skewed_since_ns is None:
            self._skewed_since_ns = uptime_ns
        delay_ms = GROUP_STEP_DELAY_MS if voters > 1 else SINGLE_NODE_STEP_DELAY_MS
        if uptime_ns - self._skewed_since_ns < delay_ms * NS_PER_MS:
            return False
        self._skewed_since_ns = None
        return True

    def _undoes_recent_step(self, step_ns: int) -> bool:
        """Check whether the step reverses a recent unconfirmed step.

        This happens when NTP corrects the wall clock after a boot with a wrong hardware clock.
        """
        if not self._steps or self.now_ms() - self._steps[-1].to_ms > SINGLE_NODE_STEP_DELAY_MS:
            return False
        return 0 < -step_ns <= self._steps[-1].size_ms * NS_PER_MS + _SKEW_MAX_NS

    def _move_to(self, offset_ns: int, *, confirmed: bool) -> int:
        step_ms = round((offset_ns - self._offset_ns) / NS_PER_MS)
        self._offset_ns = offset_ns
        if step_ms > SKEW_MAX_MS and not confirmed:
            self._record_step(step_ms)
        elif step_ms < -SKEW_MAX_MS:
            self._undo_steps()
        return step_ms

    def _record_step(self, size_ms: int) -> None:
        self._steps.append(ClockStep(to_ms=self.now_ms(), size_ms=size_ms))
        if len(self._steps) > STEPS_MAX:
            first, second = self._steps[:2]
            self._steps[:2] = [
                ClockStep(to_ms=second.to_ms, size_ms=first.size_ms + second.size_ms)
            ]

    def _undo_steps(self) -> None:
        """Subtract a backward step from the recorded forward steps."""
        now_ms = self.now_ms()
        self._steps = [
            ClockStep(to_ms=min(step.to_ms, now_ms), size_ms=size_ms)
            for step in self._steps
            if (size_ms := step.size_ms - max(0, step.to_ms - now_ms)) > 0
        ]


def _clamp(value: int, lowest: int, highest: int) -> int:
    return max(lowest, min(value, highest))
