"""Converts between a consumer group's retry policy, which is stored as JSON, and a line of text.

See also: `dledger_py.remoting.retry_policies` validates a policy and computes its delays.
"""

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from dledger_py.readers.json_text import parse_json
from dledger_py.remoting.retry_policies import (
    DEFAULT_EXPONENTIAL,
    SKIPPED_DELAYS,
    ExponentialPolicy,
    stored_policy,
)
from dledger_py.values.counts import parse_count
from dledger_py.values.durations import format_duration, parse_duration_s

DEFAULT: Final = "default"

_EXPONENTIAL: Final = re.compile(r"(.+?) to (.+?)(?:,? factor (.+))?")
_LIST_SEPARATOR: Final = re.compile(r"(?<![0-9]),|,(?![0-9]+ ?[A-Za-z])")  # Not the comma in `1,5s`


def format_policy(policy: Mapping[str, Any]) -> str:
    """Return the delays of a stored policy, such as `10s, 1m, 5m` or `5s to 2h, factor 2`."""
    delays = stored_policy(policy)
    if delays is None:
        return DEFAULT  # Brokers use their delay levels for an empty or invalid policy.
    if isinstance(delays, ExponentialPolicy):
        first, last = (format_duration(ms, "ms") for ms in (delays.initial_ms, delays.longest_ms))
        return f"{first} to {last}, factor {delays.multiplier}"
    return ", ".join(format_duration(delay_ms, "ms") for delay_ms in delays.used_delays_ms)


def parse_policy(text: str) -> Any:
    """Return the policy for a text like those of `format_policy`, or for RocketMQ's JSON.

    **Raises** ValueError if the text is neither.
    """
    text = text.strip()
    if text.lower() in ("", DEFAULT):
        return {"type": "CUSTOMIZED"}
    if text.startswith("{"):
        try:
            return parse_json(text)
        except ValueError as error:
            raise ValueError(f"{text[:60]!r} is not valid JSON: {error}") from None
    if match := _EXPONENTIAL.fullmatch(text):
        options = {
            "initial": _delay_ms(match[1]),
            "max": _delay_ms(match[2]),
            "multiplier": parse_count(match[3] or DEFAULT_EXPONENTIAL.multiplier, least=1),
        }
        return {"type": "EXPONENTIAL", "exponentialRetryPolicy": options}
    delays_ms = [_delay_ms(part) for part in _LIST_SEPARATOR.split(text)]
    stored_ms = delays_ms[:1] * SKIPPED_DELAYS + delays_ms
    return {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": stored_ms}}


def _delay_ms(text: str) -> int:
    delay_s = parse_duration_s(text, unit=None)
    if not 0 <= delay_s < math.inf:
        raise ValueError(f"{text.strip()!r} is not a possible delay")
    return round(delay_s * 1000)
