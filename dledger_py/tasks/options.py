"""The options of one job, which `Task.using` validates."""

from datetime import UTC, datetime, timedelta
from typing import Any, Self

from attrs import evolve, frozen

from dledger_py.client.arguments import checked_integer
from dledger_py.tasks.messages import DELAY_MAX, check_key, check_run_after
from dledger_py.tasks.stores import PRIORITIES
from dledger_py.values.unix_times import check_not_timestamp
from dledger_py.worker.options import checked_seconds

type Duration = float | str | timedelta


@frozen(kw_only=True)
class JobOptions:
    """See `Task.using`."""

    session: object | None = None
    delay: timedelta | datetime | None = None
    expires: timedelta | datetime | None = None
    priority: int = 0
    fair_key: str | None = None
    unique_key: str | None = None
    idempotency_key: str | None = None

    def changed(self, **given: Any) -> Self:
        """Return a copy with the options that are not None. **Raises** TypeError or ValueError."""
        options = {name: value for name, value in given.items() if value is not None}
        for name, value in options.items():
            if name.endswith("_key"):
                check_key(name, value)
            elif name in ("delay", "expires"):
                options[name] = _checked_time(name, value)
            elif name == "priority":
                checked_integer(name, value, PRIORITIES[0], PRIORITIES[-1])
        return evolve(self, **options)

    def times(self) -> tuple[datetime, datetime | None, datetime | None]:
        """Return the current time, when the job is due if it has a delay, and when it expires."""
        now = datetime.now(UTC)
        run_after = now + self.delay if isinstance(self.delay, timedelta) else self.delay
        if run_after is not None:
            check_run_after(run_after)
            run_after = run_after.astimezone(UTC) if run_after > now else None
        if isinstance(self.expires, timedelta):
            return now, run_after, (run_after or now) + self.expires
        if self.expires and run_after and self.expires <= run_after:
            raise ValueError(f"the job would expire at {self.expires}, before it is due")
        return now, run_after, self.expires and self.expires.astimezone(UTC)


def _checked_time(name: str, value: Duration | datetime) -> timedelta | datetime:
    if isinstance(value, int | float):
        check_not_timestamp(name, value)
    if not isinstance(value, datetime):
        least_s = 1 if name == "expires" else 0
        most_s = DELAY_MAX.total_seconds()
        return timedelta(seconds=checked_seconds(name, value, least=least_s, most=most_s))
    if value.tzinfo is None:
        raise ValueError(f"{name} {value} has no time zone; use .astimezone() or datetime.now(UTC)")
    return value
