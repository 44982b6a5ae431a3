"""Parses durations such as `30s`, `1h30m` or a plain number of seconds."""

import math
import re
from typing import Final

_UNITS_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_PART: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d)")


def parse_seconds(text: str) -> float | None:
    """Return the duration in seconds, or None if the text is not a duration."""
    if re.fullmatch(f"(?:{_PART.pattern})+", text):
        return sum(float(number) * _UNITS_MS[unit] for number, unit in _PART.findall(text)) / 1000
    try:
        seconds = float(text)
    except ValueError:
        return None
    return None if math.isnan(seconds) else seconds
