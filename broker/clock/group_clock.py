"""Decides the group time: the time that a member stamps into entries and schedules work by.

The group time is the machine's uptime plus an offset, so setting the wall clock does not move it.
The offset changes only in `review`, and only as far as the wall clocks of a majority require. If a
majority says that it is at least 10:00, and a majority says that it is at most 10:02, any time
between the two is acceptable and the clock is left alone. When all three members respond, both
bounds are the median of their clocks.

Invariants:
- Once the time is agreed, a minority of wrong clocks cannot move it outside the range of the
  correct clocks, whichever members are down.
- A forward step that no majority of several members supports does not make stored data older
  (`age_limit_ms`).
"""

from collections.abc import Sequence
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.clock.saved_time import ClockStep, SavedTime
from dledger_py.runtime.host import Host

NS_PER_MS: Final = 1_000_000

SKEW_MAX_MS: Final = 5_000
"""A wall clock that differs from the group time by more than this is wrong. The value is far above
the error of NTP, and well below the safety margin of a queue lock, which is 30 s."""

GROUP_PATIENCE_MS: Final = 3_000
"""How long a majority must ask for a larger step: one round may combine two brief faults."""

SINGLE_NODE_PATIENCE_MS: Final = 300_000
"""How long a single node ignores a jump of its wall clock. It cannot tell a fault from a
correction, so it assumes that a fault would have been corrected by then."""

STEPS_MAX: Final = 64
"""Unsupported steps that are remembered separately. Older ones are combined."""

_SKEW_MAX_NS: Final = SKEW_MAX_MS * NS_PER_MS
_WALL_SAMPLES: Final = 3  # the process may be descheduled between two system calls


@frozen(kw_only=True)
class ClockReading:
    """The clocks of one member, as offsets from this machine's uptime."""

    wall_min_ns: int
    wall_max_ns: int
    """The wall clock is between these two; the width is the time that it took to read it."""
    agreed_ns: int | None = None
    """The member's group time, if that is agreed."""


@define(eq=False)
class GroupClock:
    """One member's copy of the group time. It starts at the member's wall clock."""

    host: Host
    chosen: bool = field(default=False, init=False)
    """Whether the time may be used. A leader is not ready before."""
    agreed: bool = field(default=False, init=False)
    """Whether the wall clocks of a majority have agreed on this time at some point."""
    _offset_ns: int = field(init=False)
    _restored: bool = field(default=False, init=False)
    _reached_ns: int | None = field(default=None, init=False)
    """The offset that a majority's wall clocks had reached in the last review."""
    _disputed_since_ns: int | None = field(default=None, init=False)
    _corrected_at_ms: int = field(init=False)
    """When the time was chosen, or last stepped back."""
    _steps: list[ClockStep] = field(factory=list, init=False)

    def __attrs_post_init__(self) -> None:
        self._offset_ns = self.read_wall().wall_min_ns
        self._corrected_at_ms = self.now_ms()

    def now_ms(self) -> int:
        """The group time, in milliseconds since 1970."""
        return (self.host.uptime_ns() + self._offset_ns) // NS_PER_MS

    def now_ns(self) -> int:
        """The group time, in nanoseconds since 1970."""
        return self.host.uptime_ns() + self._offset_ns

    def read_wall(self) -> ClockReading:
        """Read this member's own wall clock."""
        readings = []
        for _ in range(_WALL_SAMPLES):
            before_ns, wall_ns = self.host.uptime_ns(), self.host.now_ns()
            after_ns = self.host.uptime_ns()
            readings.append(
                ClockReading(wall_min_ns=wall_ns - after_ns, wall_max_ns=wall_ns - before_ns)
            )
        return min(readings, key=lambda reading: reading.wall_max_ns - reading.wall_min_ns)

    def skew_ms(self, reading: ClockReading | None = None) -> int:
        """How far a wall clock, by default this member's, is at least ahead of the group time.
        The value is negative if the clock is behind."""
        reading = reading or self.read_wall()
        nearest_ns = _clamp(self._offset_ns, reading.wall_min_ns, reading.wall_max_ns)
        return round((nearest_ns - self._offset_ns) / NS_PER_MS)

    def is_wrong(self, reading: ClockReading | None = None) -> bool:
        """Whether a wall clock, by default this member's, is too far from the group time."""
        return abs(self.skew_ms(reading)) > SKEW_MAX_MS

    def age_limit_ms(self, age_ms: int) -> int:
        """How far in the past a stamp must be to prove that its data is at least this old.

        Decisions that destroy data use this in place of the age. It is larger than the age by the
        time that a majority has not reached yet, and by the unsupported steps within the age.
        """
        now_ms = self.now_ms()
        if self._reached_ns is None:
            return now_ms + age_ms
        limit_ms = age_ms + max(0, self._offset_ns - self._reached_ns) // NS_PER_MS
        for step in reversed(self._steps):
            if step.to_ms > now_ms - limit_ms:
                limit_ms += step.size_ms
        return limit_ms

    def not_in_future(self, stamp_ms: int) -> int:
        """The stamp, or, if it is in the future, the latest time at which it can have been made.

        Such a stamp is from before the time was corrected. Work that waits for it would wait for
        the whole size of the correction, and hold up what is queued after it.
        """
        return stamp_ms if stamp_ms <= self.now_ms() + SKEW_MAX_MS else self._corrected_at_ms

    def review(self, readings: Sequence[ClockReading], voters: int) -> int:
        """Adjust the time to the wall clocks of those voters that responded in one round.

        Returns the size of the step in milliseconds, which is usually 0.
        """
        quorum = voters // 2 + 1
        if len(readings) < quorum:
            self._disputed_since_ns = None
            return 0
        lower_ns = sorted(reading.wall_min_ns for reading in readings)[-quorum]
        upper_ns = sorted(reading.wall_max_ns for reading in readings)[quorum - 1]
        self._reached_ns = lower_ns
        # Entries may have been stamped with a time that was never agreed.
        supported = voters > 1 and (self.agreed or not self.chosen)
        target_ns = _clamp(self._offset_ns, lower_ns, upper_ns)
        if voters > 1 and not self.agreed:
            target_ns = _clamp(self._propose(readings, lower_ns, upper_ns), lower_ns, upper_ns)
        elif self._accepts(target_ns - self._offset_ns, voters):
            self.agreed = True
        else:
            target_ns = self._offset_ns
        step_ms = self._move_to(target_ns, supported=supported)
        if not self.chosen or step_ms < -SKEW_MAX_MS:
            self._corrected_at_ms = self.now_ms()
        self.chosen = True
        return step_ms

    def choose_without_majority(self) -> None:
        """Use this member's own clock, but not a time before the restored one. Nothing expires by
        age until a majority has been read."""
        self._move_to(max(self._offset_ns, self.read_wall().wall_min_ns), supported=False)
        self._corrected_at_ms, self.chosen = self.now_ms(), True

    def restore(self, saved: SavedTime) -> None:
        """Continue from the time that the previous process saved. Call it before any review."""
        self._restored, self._steps = True, list(saved.steps)
        uptime_ns = self.host.uptime_ns()
        saved_offset_ns = (saved.time_ms - saved.uptime_ms) * NS_PER_MS
        is_same_boot = saved.boot_id != "" and saved.boot_id == self.host.boot_id()
        if abs(saved_offset_ns - self._offset_ns) <= _SKEW_MAX_NS:
            self.agreed = saved.agreed  # the wall clock and the uptime confirm each other
        elif is_same_boot and uptime_ns >= saved.uptime_ms * NS_PER_MS:
            self._offset_ns, self.agreed = saved_offset_ns, saved.agreed
        else:  # the length of the downtime is unknown
            self._offset_ns = saved.time_ms * NS_PER_MS - uptime_ns

    def to_save(self) -> SavedTime:
        """What the next process needs for `restore`."""
        return SavedTime(
            time_ms=self.now_ms(),
            uptime_ms=self.host.uptime_ns() // NS_PER_MS,
            boot_id=self.host.boot_id(),
            agreed=self.agreed,
            steps=tuple(self._steps),
        )

    def _propose(self, readings: Sequence[ClockReading], lower_ns: int, upper_ns: int) -> int:
        """The offset for a member of a group whose time is not agreed yet."""
        if upper_ns - lower_ns <= _SKEW_MAX_NS:
            self.agreed = True
            return self.read_wall().wall_min_ns
        for reading in readings:
            if reading.agreed_ns is not None:
                self.agreed = True
                return reading.agreed_ns
        if self.chosen:
            return self._offset_ns
        # The clocks contradict each other. The earlier one delivers nothing early, but its stamps
        # would make messages look expired unless the history shows that it is possible.
        is_possible = self._restored and lower_ns >= self._offset_ns - _SKEW_MAX_NS
        return lower_ns if is_possible else upper_ns

    def _accepts(self, step_ns: int, voters: int) -> bool:
        """Whether to take a step that the wall clocks ask for."""
        catches_up = step_ns > 0 and not self.agreed
        if abs(step_ns) <= _SKEW_MAX_NS or catches_up or self._undoes_recent_step(step_ns):
            self._disputed_since_ns = None
            return True
        uptime_ns = self.host.uptime_ns()
        if self._disputed_since_ns is None:
            self._disputed_since_ns = uptime_ns
        patience_ms = GROUP_PATIENCE_MS if voters > 1 else SINGLE_NODE_PATIENCE_MS
        if uptime_ns - self._disputed_since_ns < patience_ms * NS_PER_MS:
            return False
        self._disputed_since_ns = None
        return True

    def _undoes_recent_step(self, step_ns: int) -> bool:
        """Whether the wall clock was corrected soon after this member had to believe it, as NTP
        does after a boot with a wrong hardware clock."""
        if not self._steps or self.now_ms() - self._steps[-1].to_ms > SINGLE_NODE_PATIENCE_MS:
            return False
        return 0 < -step_ns <= self._steps[-1].size_ms * NS_PER_MS + _SKEW_MAX_NS

    def _move_to(self, offset_ns: int, *, supported: bool) -> int:
        step_ms = round((offset_ns - self._offset_ns) / NS_PER_MS)
        self._offset_ns = offset_ns
        if step_ms > SKEW_MAX_MS and not supported:
            self._remember_step(step_ms)
        elif step_ms < -SKEW_MAX_MS:
            self._undo_steps()
        return step_ms

    def _remember_step(self, size_ms: int) -> None:
        self._steps.append(ClockStep(to_ms=self.now_ms(), size_ms=size_ms))
        if len(self._steps) > STEPS_MAX:
            first, second = self._steps[:2]
            self._steps[:2] = [
                ClockStep(to_ms=second.to_ms, size_ms=first.size_ms + second.size_ms)
            ]

    def _undo_steps(self) -> None:
        """The time went back: forget the part of each forward step that is in the future again."""
        now_ms = self.now_ms()
        self._steps = [
            ClockStep(to_ms=min(step.to_ms, now_ms), size_ms=size_ms)
            for step in self._steps
            if (size_ms := step.size_ms - max(0, step.to_ms - now_ms)) > 0
        ]


def _clamp(value: int, lowest: int, highest: int) -> int:
    return max(lowest, min(value, highest))
