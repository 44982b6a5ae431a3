"""The schedules of periodic jobs. A tick is a whole number of seconds since the Unix epoch."""

import time
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from attrs import frozen

from dledger_py.worker.options import checked_seconds

INTERVAL_S_MAX: Final = 366 * 86400


@frozen
class Interval:
    """Ticks at the multiples of an interval, so that all workers compute the same ones."""

    every_s: int
    zone: tzinfo = UTC

    def __str__(self) -> str:
        return f"every {self.every_s} s"

    def tick_after(self, time_s: float) -> int:
        """Return the first tick that is later than *time_s*."""
        return (int(time_s) // self.every_s + 1) * self.every_s


@frozen
class Cron:
    """Ticks when a cron expression matches the local time, with the rules of Debian's cron."""

    expression: str
    zone: tzinfo

    def __str__(self) -> str:
        return f"{' '.join(self.expression.split())} in {self.zone}"

    def tick_after(self, time_s: float) -> int:
        """Return the first tick that is later than *time_s*. **Raises** ValueError."""
        from cronsim import CronSim, CronSimError

        local = datetime.fromtimestamp(int(time_s), self.zone)
        # In a repeated hour, the second pass of an earlier local time may still be ahead.
        repeated_s = local.replace(fold=1).timestamp() - local.replace(fold=0).timestamp()
        start = local.replace(tzinfo=None) - timedelta(seconds=repeated_s)
        later: list[int] = []
        try:
            for match in CronSim(self.expression, start):
                ticks = self._ticks_at(match)
                later += (tick_s for tick_s in ticks if tick_s > time_s)
                if ticks and ticks[0] > time_s:  # No further match can have an earlier tick.
                    return min(later)
        except CronSimError as error:
            raise ValueError(f"invalid cron expression {self.expression!r}: {error}") from None
        raise ValueError(f"the cron expression {self.expression!r} never matches")

    def _ticks_at(self, match: datetime) -> list[int]:
        """Return the ticks of a local time, which a change of the clocks may skip or repeat.

        cronsim can apply the zone too, but it assumes that clocks move by whole hours.
        """
        ticks = self._passes_of(match)
        if any(field.startswith("*") for field in self.expression.split()[:2]):
            return ticks
        while not ticks:  # A fixed time runs once, at the end of the gap if the clocks skip it.
            match += timedelta(minutes=1)
            ticks = self._passes_of(match)
        return ticks[:1]

    def _passes_of(self, local: datetime) -> list[int]:
        times = {int(local.replace(tzinfo=self.zone, fold=fold).timestamp()) for fold in (0, 1)}
        return sorted(
            time_s
            for time_s in times
            if datetime.fromtimestamp(time_s, self.zone).replace(tzinfo=None) == local
        )


Schedule = Interval | Cron


def parse_schedule(
    cron: str | None, timezone: str | tzinfo | None, every: float | str | timedelta | None
) -> Schedule:
    """Validate the arguments of `Worker.periodic`. **Raises** TypeError or ValueError."""
    if (cron is None) == (every is None):
        raise TypeError('a periodic job needs either cron="0 3 * * *" or every="10m"')
    if every is not None:
        if timezone is not None:
            raise TypeError("timezone= applies only to cron=, and not to every=")
        every_s = checked_seconds("every", every, least=1, most=INTERVAL_S_MAX)
        if every_s != int(every_s):
            raise ValueError(f"every must be a whole number of seconds, got {every}")
        return Interval(int(every_s))
    if not isinstance(cron, str):
        raise TypeError(f"cron must be a str, not {cron!r}")
    if len(cron.split()) != 5:  # Other programs disagree about the meaning of a sixth field.
        raise ValueError(
            f"invalid cron expression {cron!r}: it needs five fields, which are the minute, the "
            "hour, the day, the month and the day of the week"
        )
    schedule = Cron(cron, _parse_zone(timezone))
    schedule.tick_after(time.time())
    return schedule


def _parse_zone(timezone: object) -> tzinfo:
    # A pytz zone keeps its offset when a time is moved past a clock change, so use its name.
    timezone = getattr(timezone, "zone", None) or timezone
    if timezone is None or timezone == "UTC":
        return UTC
    if isinstance(timezone, tzinfo):
        return timezone
    if not isinstance(timezone, str):
        raise TypeError(f"timezone must be a str or a ZoneInfo, not {timezone!r}")
    try:
        return ZoneInfo(timezone)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(
            f"unknown time zone {timezone!r}; use a name such as 'Europe/Berlin', and install the "
            "package tzdata if the system has no time zone database"
        ) from None
