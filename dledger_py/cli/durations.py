"""Parses durations on the command line, such as `30s`, `1h30m` or a plain number of seconds."""

import math
import re
from typing import Any, Final

import click

_UNITS_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_PART: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d)")


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """An option value that is a duration. The command receives it in seconds."""

    name = "duration"

    def __init__(self, *, min_s: float = 0, max_days: float = math.inf) -> None:
        self._min_s = min_s
        self._max_days = max_days

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        seconds = _parse_seconds(str(value).strip())
        if seconds is None:
            problem = (
                "is not a valid duration; use a number of seconds, or a value such as 500ms, 30s,"
                " 5m, 2h, 1d or 1h30m"
            )
        elif seconds < self._min_s:
            unit = "second" if self._min_s == 1 else "seconds"
            problem = f"is too short; the minimum is {self._min_s:g} {unit}"
        elif seconds > self._max_days * 86_400:
            problem = f"is too long; the maximum is {self._max_days:g} days"
        else:
            return seconds
        self.fail(f"{value!r} {problem}", param, ctx)


def _parse_seconds(text: str) -> float | None:
    """Return the duration in seconds, or None if the text is not a duration."""
    if re.fullmatch(f"(?:{_PART.pattern})+", text):
        return sum(float(number) * _UNITS_MS[unit] for number, unit in _PART.findall(text)) / 1000
    try:
        seconds = float(text)
    except ValueError:
        return None
    return None if math.isnan(seconds) else seconds
