"""Parses and formats timestamps on the command line."""

import time
from datetime import UTC, datetime
from typing import Any

import click

FORMATS = (
    "%Y-%m-%d#%H:%M:%S:%f",  # mqadmin's format
    "%Y-%m-%d#%H:%M:%S",
    "%Y-%m-%d %H:%M:%S",
    "%Y-%m-%d %H:%M:%S,%f",  # the format of this program's tables
    "%Y-%m-%dT%H:%M:%S",
    "%Y-%m-%d %H:%M",
    "%Y-%m-%d",
)

TIMESTAMP_MS_MAX = 2**63 - 1


class Timestamp(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """A timestamp given as milliseconds since 1970, `now`, or a local date and time."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        text = str(value).strip()
        if text == "now":
            return round(time.time() * 1000)
        number = text.removeprefix("-")
        if number.isdecimal() and int(number) <= TIMESTAMP_MS_MAX:
            return int(text)
        for pattern in FORMATS:
            try:
                return round(datetime.strptime(text, pattern).astimezone().timestamp() * 1000)
            except ValueError:
                continue
        self.fail(
            f"{text!r} is not a valid time; use milliseconds since 1970, 'now', or a time such "
            "as '2026-01-31 13:45:00'",
            param,
            ctx,
        )


TIMESTAMP = Timestamp()


def format_timestamp(timestamp_ms: int) -> str:
    """Format a timestamp in the local time zone, or return an empty string if it is not set."""
    if timestamp_ms <= 0:
        return ""
    moment = datetime.fromtimestamp(timestamp_ms / 1000, tz=UTC).astimezone()
    return moment.strftime("%Y-%m-%d %H:%M:%S,") + f"{timestamp_ms % 1000:03d}"
