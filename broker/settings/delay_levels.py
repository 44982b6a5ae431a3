"""Parses the `delay_levels` setting, such as `1s 5s 10s 30s 1m`. The first duration is level 1.

**Source**: RocketMQ's `ScheduleMessageService.java` (parseDelayLevel).
"""

import re
from functools import lru_cache
from typing import Final

DEFAULT: Final = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"

UNITS_MS: Final = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}

LEVELS_MAX: Final = 100
DURATION_MS_MAX: Final = 366 * UNITS_MS["d"]

_LEVEL: Final = re.compile(r"(\d{1,9})([smhd])", re.ASCII)


@lru_cache(maxsize=16)  # Sends read this setting, and it rarely changes.
def parse_levels(text: str) -> tuple[int, ...]:
    """Return the duration of each level in ms. **Raises** ValueError if `text` is invalid."""
    words = text.split()
    if not 1 <= len(words) <= LEVELS_MAX:
        raise ValueError(
            f"delay_levels must have 1 to {LEVELS_MAX} levels, got {len(words)}; for example, "
            f"use {DEFAULT!r}"
        )
    return tuple(map(_duration_ms, words))


def _duration_ms(word: str) -> int:
    match = _LEVEL.fullmatch(word)
    duration_ms = int(match[1]) * UNITS_MS[match[2]] if match else 0
    if not 0 < duration_ms <= DURATION_MS_MAX:
        raise ValueError(
            f"delay_levels: invalid duration {word!r} (expected 1 second to 366 days); use a "
            "number followed by s, m, h or d, such as '30s'"
        )
    return duration_ms
