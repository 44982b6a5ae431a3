"""Parses durations on the command line, such as `30s`, `1h30m` or a plain number of seconds."""

import math
from typing import Any

import click

from dledger_py.values.durations import parse_duration_s


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """An option value that is a duration. The command receives it in seconds."""

    name = "duration"

    def __init__(self, *, min_s: float = 0, max_days: float = math.inf) -> None:
        self._min_s = min_s
        self._max_days = max_days

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        try:
            seconds = parse_duration_s(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if seconds < self._min_s:
            unit = "second" if self._min_s == 1 else "seconds"
            problem = f"is too short; the minimum is {self._min_s:g} {unit}"
        elif seconds > self._max_days * 86_400:
            problem = f"is too long; the maximum is {self._max_days:g} days"
        else:
            return seconds
        self.fail(f"{value!r} {problem}", param, ctx)
