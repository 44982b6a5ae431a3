"""Tells a Unix time from a number of seconds. Every send imports this, but not `durations`."""

from typing import Final

TIMESTAMP_S_MIN: Final = 1_000_000_000
"""A number of seconds from here on is a Unix time since 2001, rather than 31 years or more."""


def check_not_timestamp(name: str, seconds: float) -> None:
    """**Raises** ValueError if the duration in an argument is obviously a Unix time."""
    if seconds >= TIMESTAMP_S_MIN:
        raise ValueError(
            f"{name}={seconds} looks like a timestamp, but a number is a duration in seconds; pass "
            "datetime.fromtimestamp(seconds, UTC), or a timedelta"
        )
