"""The types of options that are counts, sizes, rates or durations.

See also: `timestamps` has the type of the options that are times.
"""

import math
from typing import Any

import click

from dledger_py.values.durations import parse_duration_s
from dledger_py.values.quantities import COUNT, Quantity


class Integer(click.IntRange):
    """An option value that the command receives as an integer, such as `5k` or `10 MiB`."""

    def __init__(
        self, least: int | None = None, most: int | None = None, quantity: Quantity = COUNT
    ) -> None:
        super().__init__(least, most)
        self._quantity = quantity

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            number = self._quantity.parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        checked: int = super().convert(number, param, ctx)
        return checked

    def _describe_range(self) -> str:
        # Without any limit, click's help would show "x<=None".
        return "" if self.min is None and self.max is None else super()._describe_range()


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """An option value that the command receives in seconds, such as `30s`, `1h30m` or `90`."""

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
