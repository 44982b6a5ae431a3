"""Parses and formats timestamps on the command line."""

import time
from datetime import UTC, datetime

from dledger_py.cli.options.declarations import Parsed
from dledger_py.values.times import parse_time_ms

TIMESTAMP = Parsed("time", lambda text: parse_time_ms(text, now_ms=round(time.time() * 1000)))
"""An option value that is a time. The command receives it in milliseconds since 1970."""


def as_timestamp(moment: datetime) -> int:
    """Return a time in milliseconds since 1970."""
    return round(moment.timestamp() * 1000)


def format_timestamp(timestamp_ms: int | None) -> str:
    """Format a timestamp in the local time zone, or return an empty string if it is not set."""
    if timestamp_ms is None or timestamp_ms <= 0:
        return ""
    moment = datetime.fromtimestamp(timestamp_ms / 1000, tz=UTC).astimezone()
    return moment.strftime("%Y-%m-%d %H:%M:%S,") + f"{timestamp_ms % 1000:03d}"
