"""Checks the arguments of the client's calls against their types and the brokers' limits.

Each function returns its value, or raises TypeError or ValueError. `subscriptions` checks the
filters, and `produce` checks the arguments of a send.
"""

from datetime import datetime
from math import inf, isnan
from typing import Final, Literal

from dledger_py.client.messages import checked_name
from dledger_py.remoting.commands.system_groups import is_system_group

INT32_MAX: Final = 2**31 - 1
OFFSET_MAX: Final = 2**63 - 1

PREFETCH_BYTES_MAX: Final = 32 * 1024 * 1024
"""A consumer's default limit. It holds 1,000 messages of 1 kB for each of 16 queues."""

CLOCK_MARGIN_S: Final = 60.0
"""How far two clocks may differ without affecting where a consumer starts."""

GROUP_CHARACTERS_MAX = 120
"""The maximum length of a group name.

With a longer name, clients in other languages could not read the group's retry topic.
"""

From = Literal["last", "first"] | datetime
"""Where a consumer group starts reading a queue that has no committed offset."""


def checked_integer(name: str, value: int, lowest: int, highest: int = INT32_MAX) -> int:
    """Check that the argument *name* is an integer from *lowest* to *highest*."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"{name} must be an int, not {value!r}")
    if value < lowest:
        expected = f"be at least {lowest}" if lowest else "not be negative"
        raise ValueError(f"{name} must {expected}, got {value}")
    if value > highest:
        raise ValueError(f"{name} must be at most {highest}, got {value}")
    return value


def checked_offset(offset: int) -> int:
    """Check an offset in a queue."""
    return checked_integer("offset", offset, 0, OFFSET_MAX)


def checked_seconds(name: str, value: float, lowest: float = 0, highest: float = inf) -> float:
    """Check that the argument *name* is a number of seconds from *lowest* to *highest*."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {value!r}")
    if isnan(value):
        raise ValueError(f"{name} must be a number of seconds, not NaN")
    if value < lowest:
        raise ValueError(f"{name} must not be negative, got {value}")
    if value > highest:
        raise ValueError(f"{name} must be at most {highest:g} s, got {value}")
    return value


def checked_timeout(timeout_s: float | None) -> float | None:
    """Check a call's timeout. It may be negative, because it may come from an expired deadline."""
    return None if timeout_s is None else checked_seconds("timeout_s", timeout_s, -inf)


def checked_flag(name: str, value: bool) -> bool:
    """Check that the argument *name* is a bool. A text such as "false" would count as true."""
    if value not in (True, False):
        raise TypeError(f"{name} must be True or False, not {value!r}")
    return value


def checked_group(group: str) -> str:
    """Return *group*, or raise ValueError or TypeError if it is not a valid group name."""
    checked_name("group", group)
    if len(group) > GROUP_CHARACTERS_MAX:
        raise ValueError(
            f"group name {group!r} is too long; use at most {GROUP_CHARACTERS_MAX} characters"
        )
    return group


def checked_position(position: From) -> From:
    """Return *position*, or raise ValueError if it is not a valid start position."""
    if isinstance(position, datetime):
        if position.tzinfo is None:
            raise ValueError(
                f"the time {position} has no time zone; use .astimezone() or datetime.now(UTC)"
            )
    elif position not in ("last", "first"):
        raise ValueError(
            f"the start position must be 'last', 'first' or a datetime, not {position!r}"
        )
    return position


def checked_consumer_group(group: str) -> str:
    """Check the group of a consumer. The brokers keep no messages for a system group."""
    if is_system_group(checked_group(group)):
        raise ValueError(f"group name {group!r} is reserved for RocketMQ's tools; choose another")
    return group


def checked_past(position: From, now_s: float) -> From:
    """Check a position in a topic. A future time would not skip the messages that precede it."""
    checked_position(position)
    if isinstance(position, datetime) and position.timestamp() > now_s + CLOCK_MARGIN_S:
        raise ValueError(f"the time {position} is in the future; pass 'last' for the current end")
    return position
