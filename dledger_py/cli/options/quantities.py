"""The types of options that are counts, sizes or rates.

See also: `durations` and `timestamps` have the types of the other values.
"""

from typing import Any

import click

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
