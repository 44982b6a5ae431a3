"""Parses and formats timestamps on the command line."""

import time
from datetime import UTC, datetime
from typing import Any

import click

from dledger_py.values.numbers import NUMBER_MAX
from dledger_py.values.times import parse_time_ms

TIMESTAMP_MS_MAX = NUMBER_MAX


class Timestamp(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """An option value that is a time. The command receives it in milliseconds since 1970."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        try:
            return parse_time_ms(value, now_ms=round(time.time() * 1000))
        except ValueError as error:
            self.fail(str(error), param, ctx)


TIMESTAMP = Timestamp()


def as_timestamp(moment: datetime) -> int:
    """Return a time in milliseconds since 1970."""
    return round(moment.timestamp() * 1000)


def format_timestamp(timestamp_ms: int) -> str:
    """Format a timestamp in the local time zone, or return an empty string if it is not set."""
    if timestamp_ms <= 0:
        return ""
    moment = datetime.fromtimestamp(timestamp_ms / 1000, tz=UTC).astimezone()
    return moment.strftime("%Y-%m-%d %H:%M:%S,") + f"{timestamp_ms % 1000:03d}"
