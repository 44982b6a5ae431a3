"""Parses and formats retention rules and attributes as operators write them, such as `7d, 20GiB`.

Invariant: parsing a formatted value gives exactly that value, so a form can show it for editing.

See also: `dledger_py.values` reads the sizes, durations and counts in them.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from itertools import pairwise
from typing import Final

from dledger_py.remoting.commands import attribute_names as keys
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.values import quantities, sizes
from dledger_py.values.counts import parse_count
from dledger_py.values.durations import (
    format_duration,
    is_duration_unit,
    parse_duration,
    parse_duration_s,
)
from dledger_py.values.numbers import NUMBER, NUMBER_MAX, cleaned

# Programs import these two names from this module.
parse_size: Final = sizes.parse_size
rounded_size: Final = sizes.format_size

NO_RULE: Final = "default"
UNTIL_CONSUMED: Final = "until consumed"

_RULE_PART: Final = re.compile(
    rf"(?P<consumed>(?:until[ -])?consumed)|{NUMBER} ?(?P<unit>[a-z]+)|[^ ,]+", re.IGNORECASE
)
_RULE_EXAMPLES: Final = "'7d', '20GiB', '7d, 20GiB', 'until consumed, 30d', 'forever' or 'default'"

_CHANGE_SEPARATOR: Final = re.compile(r"(?<![0-9]),|,(?![0-9])")  # Not the comma in `5,000`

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
    keys.RESERVE_TIME: quantities.HOURS.parse,
    keys.LITE_EXPIRATION: partial(parse_duration, unit="m"),
}
_FORMATTERS: Final[Mapping[str, Callable[[int], str]]] = {
    **dict.fromkeys(_SIZES, sizes.format_size),
    keys.RESERVE_TIME: partial(format_duration, unit="h"),
    keys.LITE_EXPIRATION: partial(format_duration, unit="m"),
}


def parse_retention(text: str) -> RetentionRule | None:
    """Parse a rule such as `7d`, `7d, 20GiB`, `until consumed, 30d` or `forever`.

    The result is None for `default`, which means that the broker's settings apply. An age is
    rounded up to whole hours.

    **Raises** ValueError if the text is not a valid rule.
    """
    try:
        return _parse_rule(cleaned(text))
    except ValueError as error:
        raise ValueError(f"{text[:60]!r} is not a valid retention rule; {error}") from error


def format_retention(rule: RetentionRule | None) -> str:
    """Format a rule for `parse_retention`. A compacted topic has the rule `compacted`."""
    if rule is None:
        return NO_RULE
    if rule.compacted or rule.forever:
        return "compacted" if rule.compacted else "forever"
    parts = [UNTIL_CONSUMED] if rule.until_consumed else []
    if hours := rule.age_hours:
        parts.append(f"{hours}h" if hours % 24 else f"{hours // 24}d")
    if rule.size_bytes:
        parts.append(format_size(rule.size_bytes))
    return ", ".join(parts)


def format_size(size_bytes: int) -> str:
    """Return the exact form of a size as one word, which needs no quotes in a shell."""
    return sizes.format_size(size_bytes, exact=True).replace(" ", "")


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


def plain_attribute_changes(text: str) -> str:
    """Convert the values in `+key=value,-key` to what brokers accept, such as `168` for `7d`.

    **Raises** ValueError if a value is ambiguous or invalid.
    """
    changes = []
    for change in _CHANGE_SEPARATOR.split(text):
        key, equals, value = change.partition("=")
        try:
            changes.append(key + equals + (value and parse_attribute(key.strip(" +"), value)))
        except ValueError as error:
            raise ValueError(f"{key.strip(' +')}: {error}") from error
    return ",".join(changes)


def describe_attributes(changes: str) -> list[str]:
    """Describe the changes from `plain_attribute_changes`, such as `reserve.time = 168 (7d)`."""
    descriptions = []
    for change in filter(None, map(str.strip, changes.split(","))):
        key, _, value = map(str.strip, change[1:].partition("="))
        descriptions.append(
            f"{key} = {format_attribute(key, value)}" if value else f"{key} removed"
        )
    return descriptions


def _parse_rule(text: str) -> RetentionRule | None:
    if text.lower() == NO_RULE:
        return None
    if text.lower() == "forever":
        return RetentionRule(forever=True)
    ages: list[re.Match[str]] = []
    limits, until_consumed = [], False
    for part in _RULE_PART.finditer(text):
        if part["consumed"]:
            until_consumed = True
        elif not part["unit"]:
            raise ValueError(f"{part[0]!r} is not a number with a unit, as in {_RULE_EXAMPLES}")
        elif _may_be_megabytes(part, ages[-1]["unit"] if ages else None):
            raise ValueError(
                f"{part[0]!r} is ambiguous, because {part['unit']!r} can mean megabytes, minutes "
                f"or months; write {part[0].upper()}B for a size, or use hours or days"
            )
        elif is_duration_unit(part["unit"]):
            ages.append(part)
        else:
            limits.append(parse_size(part[0]))
    if not ages and not limits:
        bound = "it needs an upper bound, as in 'until consumed, 30d'"
        raise ValueError(bound if until_consumed else f"use a rule such as {_RULE_EXAMPLES}")
    age_hours = quantities.HOURS.parse(" ".join(age[0] for age in ages)) if ages else None
    # The parts of one age, as in `1d12h`, go from larger to smaller units.
    units_s = [parse_duration_s(f"1{age['unit'].lower()}") for age in ages]
    if len(limits) > 1 or any(first <= second for first, second in pairwise(units_s)):
        raise ValueError("a rule has at most one age and one size")
    if age_hours is not None and not 1 <= age_hours <= NUMBER_MAX:
        raise ValueError("the age is too long" if age_hours else "the age must be at least 1h")
    return RetentionRule(
        age_hours=age_hours, size_bytes=limits[0] if limits else None, until_consumed=until_consumed
    )


def _may_be_megabytes(part: re.Match[str], previous_unit: str | None) -> bool:
    """Recognise the size in `500M` or `7d, 500m`, but not the minutes in `90m` or `1H30M`."""
    if part["unit"] == "M" and previous_unit != "H":
        return True
    is_later_minutes = part["unit"].lower() == "m" and previous_unit is not None
    return is_later_minutes and parse_duration_s(part[0].lower()) >= 3600
