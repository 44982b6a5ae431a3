"""Chooses the parser and the formatter for a setting or an attribute that is stored as an integer.

A plain integer always keeps its value. The owner of the setting checks its range.
"""

import math
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from attrs import frozen

from dledger_py.values.counts import format_count, parse_count
from dledger_py.values.durations import Unit, format_duration, parse_duration, parse_duration_s
from dledger_py.values.numbers import NUMBER_MAX, cleaned
from dledger_py.values.sizes import format_size, parse_size

_PER_SECOND: Final = re.compile(r" ?(/ ?(s|sec|second)|per second)$", re.IGNORECASE)


@frozen
class Quantity:
    """One kind of value, with the unit in which it is stored."""

    parse: Callable[[str], int]
    """Converts a text to the stored unit. **Raises** ValueError if it is ambiguous or invalid."""
    format: Callable[[int], str]


def _duration(unit: Unit) -> Quantity:
    return Quantity(partial(parse_duration, unit=unit), partial(format_duration, unit=unit))


def _per_second(quantity: Quantity) -> Quantity:
    return Quantity(
        lambda text: quantity.parse(_PER_SECOND.sub("", cleaned(text))),
        lambda rate: f"{quantity.format(rate)}/s",
    )


def _parse_hours(text: str) -> int:
    """Round up, because settings in hours say how long data is kept at least."""
    hours = parse_duration_s(text, unit="h") / 3600
    if 0 < abs(hours) < 1:  # `6m` probably means six months, and would delete nearly everything.
        advice = "'m' means minutes, so write months as days" if "m" in text else "use 1h or more"
        raise ValueError(f"{cleaned(text)!r} is less than an hour; {advice}")
    if math.isinf(hours):
        raise ValueError(f"{cleaned(text)!r} is too long")
    return parse_duration(text, "h") if hours >= 2**53 else math.ceil(hours)


COUNT: Final = Quantity(partial(parse_count, least=-NUMBER_MAX), format_count)
SIZE: Final = Quantity(partial(parse_size, least=-NUMBER_MAX), partial(format_size, exact=True))
COUNT_RATE: Final = _per_second(COUNT)
SIZE_RATE: Final = _per_second(SIZE)
MILLISECONDS: Final = _duration("ms")
SECONDS: Final = _duration("s")
HOURS: Final = Quantity(_parse_hours, partial(format_duration, unit="h"))

ROCKETMQ_SETTINGS: Final[Mapping[str, Quantity]] = {
    "defaultTopicQueueNums": COUNT,
    "diskFloorBytes": SIZE,
    "fileReservedTime": HOURS,
    "maxMessageSize": SIZE,
    "retentionBytes": SIZE,
    "transactionCheckInterval": MILLISECONDS,
    "transactionCheckMax": COUNT,
    "transactionTimeOut": MILLISECONDS,
}
"""The numeric settings that `updateBrokerConfig` changes, whose names do not give their units."""


def quantity_of(setting: str) -> Quantity:
    """Return the kind of an integer setting from the unit in its name, as in `tick_ms`."""
    words = setting.split("_")
    if words[-2:] == ["per", "s"]:
        return SIZE_RATE if "bytes" in words else COUNT_RATE
    units = {"bytes": SIZE, "ms": MILLISECONDS, "s": SECONDS, "hours": HOURS}
    return next((units[word] for word in words if word in units), COUNT)
