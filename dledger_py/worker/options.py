"""Validates the arguments of a worker and its handlers, so that a mistake fails on import."""

import math
import re
from datetime import timedelta
from typing import Final

from dledger_py.client import Sql
from dledger_py.values.durations import parse_duration_s
from dledger_py.values.tag_filters import check_tag_filter

_NAME: Final = re.compile(r"[%|\w-]+", re.ASCII)


def checked_seconds(
    name: str, value: float | str | timedelta, *, least: float = 0, most: float = math.inf
) -> float:
    """Return *value* in seconds, or raise TypeError or ValueError if it is not in the range."""
    seconds: object = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(value, str):
        try:
            seconds = parse_duration_s(value)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {value!r}")
    if not least <= seconds <= most:  # This also rejects NaN.
        expected = f"at least {least:g}" if most == math.inf else f"between {least:g} and {most:g}"
        raise ValueError(f"{name} must be {expected} seconds, got {value}")
    return seconds


def checked_name(kind: str, name: object) -> str:
    """Return the name of a topic or group, or raise TypeError or ValueError if it is invalid."""
    if not isinstance(name, str):
        raise TypeError(f"{kind} must be a str, not {name!r}")
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"invalid {kind} name {name!r}; use only letters, digits and the characters % | - _"
        )
    return name


def parse_tags(tags: object) -> frozenset[str]:
    """Return the tags that a filter selects. The set is empty for `"*"` and for an SQL filter."""
    if isinstance(tags, Sql) or tags == "*":
        return frozenset()
    if isinstance(tags, str):
        check_tag_filter(tags)
        tags = tags.rstrip().removesuffix("||").split("||")
    if not isinstance(tags, list | tuple) or not all(isinstance(tag, str) for tag in tags):
        raise TypeError(f"tags must be a str, a list of str or Sql(...), not {tags!r}")
    selected = frozenset(tag.strip() for tag in tags)
    if not selected or selected & {"", "*"} or any("||" in tag for tag in selected):
        raise ValueError(f"invalid tags {tags!r}; use 'paid || shipped', or '*' for all messages")
    return selected
