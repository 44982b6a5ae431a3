"""The types of options that are counts, sizes, rates or durations.

See also: `timestamps` has the type of the options that are times.
"""

import math
from functools import partial
from typing import Any

import click

from dledger_py.cli.options.declarations import Parsed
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


class Duration(Parsed):
    """An option value that the command receives in seconds, such as `30s`, `1h30m` or `90`."""

    def __init__(self, *, min_s: float = 0, max_days: float = math.inf) -> None:
        super().__init__("duration", partial(_parse_duration, min_s=min_s, max_days=max_days))


def _parse_duration(text: str, *, min_s: float, max_days: float) -> float:
    seconds = parse_duration_s(text)
    if seconds < min_s:
        unit = "second" if min_s == 1 else "seconds"
        raise ValueError(f"{text!r} is too short; the minimum is {min_s:g} {unit}")
    if seconds > max_days * 86_400:
        raise ValueError(f"{text!r} is too long; the maximum is {max_days:g} days")
    return seconds
