"""Converts the values of attributes between what people write and what brokers store."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from dledger_py.remoting.commands import attribute_names as keys
from dledger_py.values.counts import parse_count
from dledger_py.values.durations import format_duration, parse_duration
from dledger_py.values.numbers import NUMBER_MAX
from dledger_py.values.quantities import HOURS
from dledger_py.values.sizes import format_size, parse_size

# The broker checks the ranges.
any_count: Final = partial(parse_count, least=-NUMBER_MAX)
any_size: Final = partial(parse_size, least=-NUMBER_MAX)

_COUNTS: Final = (
    *(keys.QUOTA_MESSAGES_ATTRIBUTE, keys.PRIORITY_FACTOR),
    *(keys.LITE_CLIENT_QUOTA, keys.LITE_CLIENT_EVENTS_MAX),
)
_SIZES: Final = (keys.RESERVE_BYTES, keys.QUOTA_BYTES_ATTRIBUTE)

_PARSERS: Final[Mapping[str, Callable[[str], int]]] = {
    **dict.fromkeys(_COUNTS, any_count),
    **dict.fromkeys(_SIZES, any_size),
    keys.RESERVE_TIME: HOURS.parse,
    keys.LITE_EXPIRATION: partial(parse_duration, unit="m"),
}
_FORMATTERS: Final[Mapping[str, Callable[[int], str]]] = {
    **dict.fromkeys(_SIZES, format_size),
    keys.RESERVE_TIME: partial(format_duration, unit="h"),
    keys.LITE_EXPIRATION: partial(format_duration, unit="m"),
}


def parse_attribute(key: str, text: str) -> str:
    """Return the value to store, such as `720` for a `reserve.time` of `30d`.

    **Raises** ValueError if the text is ambiguous or invalid.
    """
    if parse := _PARSERS.get(key):
        return str(parse(text))
    if "," in text or not text.isprintable():  # Requests separate attributes with commas.
        raise ValueError(f"{text[:60]!r} is not printable text without commas")
    return text


def format_attribute(key: str, value: str) -> str:
    """Return a stored value together with its meaning, such as `720 (30d)`."""
    if key in _FORMATTERS and value.isdecimal() and int(value):
        return f"{value} ({_FORMATTERS[key](int(value))})"
    return value
