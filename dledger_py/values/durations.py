"""Parses and formats durations, such as `30s`, `1d12h` or `30 days`."""

import math
import re
from fractions import Fraction
from typing import Final, Literal

from dledger_py.values.numbers import NUMBER, Decimals, cleaned, read_number

Unit = Literal["ms", "s", "m", "h", "d"]

_DAY_MS: Final = 86_400_000
_UNIT_MS: Final = {
    name: length_ms
    for names, length_ms in (
        ("ms msec msecs millis millisecond milliseconds", 1),
        ("s sec secs second seconds", 1000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", _DAY_MS),
        ("w wk wks week weeks", 7 * _DAY_MS),
        ("y yr yrs year years", 365 * _DAY_MS),
    )
    for name in names.split()
}
_UNIT_NAMES: Final = {
    "d": "days",
    "h": "hours",
    "m": "minutes",
    "s": "seconds",
    "ms": "milliseconds",
}
_MONTHS: Final = ("mo", "mon", "month", "months")
_DECIMALS: Final[dict[int, Decimals]] = {1: "never", 1000: "usual"}

_PART: Final = re.compile(rf"({NUMBER}) ?([A-Za-z]+)(?:,? (?:and )?)?")


def parse_duration_s(value: str | float, *, unit: Unit | None = "s") -> float:
    """Return a duration in seconds. It may be negative or, for `inf`, infinite.

    `unit` is the unit of a number without one. If it is None, such a number is rejected.

    **Raises** ValueError if the text is ambiguous or is not a duration.
    """
    text = cleaned(value)
    if text.lower().removeprefix("+") in ("inf", "infinity"):
        return math.inf
    return float(_duration_ms(text, unit) / 1000)


def parse_duration(value: str | float, unit: Unit) -> int:
    """Return a duration as a whole number of `unit`, which is also the unit of a plain number.

    **Raises** ValueError if the text is ambiguous, is not a duration, or leaves a remainder.
    """
    text = cleaned(value)
    count = _duration_ms(text, unit) / _UNIT_MS[unit]
    if count.denominator != 1:
        below, above = math.floor(count), math.ceil(count)
        nearest = " or ".join(f"{whole}{unit}" for whole in (below, above) if whole)
        raise ValueError(f"{text!r} is not a whole number of {_UNIT_NAMES[unit]}; use {nearest}")
    return int(count)


def is_duration_unit(unit: str) -> bool:
    """Return whether a word is a unit of time, including one that the parser explains."""
    return unit.lower() in _UNIT_MS or unit.lower() in _MONTHS


def format_duration(duration: float, unit: Unit = "s") -> str:
    """Format a number of `unit` to the millisecond, such as `1d12h`. The parser reads it back."""
    if math.isinf(duration):
        return str(duration)
    rest_ms = round(abs(duration) * _UNIT_MS[unit])
    text = ""
    for name in _UNIT_NAMES:
        count, rest_ms = divmod(rest_ms, _UNIT_MS[name])
        text += f"{count}{name}" if count else ""
    return f"-{text}" if text and duration < 0 else text or "0s"


def rounded_duration(seconds: float) -> str:
    """Format a measured duration in the largest unit of which it has two, such as `36 hours`."""
    unit = next((unit for unit in "dhm" if seconds * 1000 >= 2 * _UNIT_MS[unit]), "s")
    count = round(max(0, seconds) * 1000 / _UNIT_MS[unit])
    return "1 second" if count == 1 else f"{count} {_UNIT_NAMES[unit]}"


def _duration_ms(text: str, unit: Unit | None) -> Fraction:
    sign = -1 if text.startswith("-") else 1
    rest = text[1:] if text.startswith(("+", "-")) else text
    if re.fullmatch(NUMBER, rest):
        if unit is None:
            raise ValueError(f"{text!r} has no unit; write, for example, {text}h or {text}d")
        return sign * _part_ms(rest, unit, text)
    parts, position = [], 0
    while match := _PART.match(rest, position):
        parts.append((match[1], match[2]))
        position = match.end()
    if not parts or position < len(rest) or not all(is_duration_unit(name) for _, name in parts):
        plain = f"a number of {_UNIT_NAMES[unit]}, or " if unit else ""
        raise ValueError(
            f"{text!r} is not a valid duration; use {plain}a value such as 500ms, 30s, 5m, 2h, 1d "
            "or 1h30m"
        )
    names = [name for _, name in parts]
    if "M" in names and not {"H", "S"} & set(names):
        raise ValueError(
            f"{text!r} is ambiguous, because 'M' can mean minutes or months; write 'm' for "
            "minutes, or use days"
        )
    return sign * sum((_part_ms(number, name, text) for number, name in parts), Fraction())


def _part_ms(number: str, unit: str, text: str) -> Fraction:
    if unit.lower() in _MONTHS:
        raise ValueError(f"{text!r} is ambiguous, because months differ in length; use days")
    unit_ms = _UNIT_MS[unit.lower()]
    return read_number(number, text, _DECIMALS.get(unit_ms, "possible")) * unit_ms
