"""Parses a message's requested delay, which is a delay level, a duration or a delivery time.

The following properties specify the delay, in order of precedence:

- `DELAY` is a delay level.
- `TIMER_DELAY_SEC` and `TIMER_DELAY_MS` are durations relative to the current time.
- `TIMER_DELIVER_MS` is a time in milliseconds since the Unix epoch.

A message whose delivery time has passed is delivered immediately. Times have millisecond precision
and can be up to a century ahead, whereas RocketMQ has one-second precision and a limit of three
days.

Source: docs/internals/protocol/transactions-delays-pop.md; RocketMQ's `HookUtils.java`.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct

from dledger_py.broker.errors import IllegalMessage, IllegalOperation
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import (
    COMMON_LANE,
    DELAY_MAX_MS,
    LEVELS_MS,
    DelayQueue,
    queue_for_level,
    queue_for_time,
)
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.wire import properties as props

TIMER_PROPERTIES: Final = (
    (props.TIMER_DELAY_SEC, 1000, False),
    (props.TIMER_DELAY_MS, 1, False),
    (props.TIMER_DELIVER_MS, 1, True),
)
"""Each row is (property name, unit in milliseconds, whether the time is absolute)."""

INTEGER_PATTERN = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)
_LEVEL_PATTERN = re.compile(r"[+]?[0-9]{1,9}", re.ASCII)


class Delay(Struct, frozen=True, kw_only=True):
    """Describes where and how long a delayed message waits."""

    waiting: DelayQueue
    added: Mapping[str, str]
    """The extra message properties that record the requested delay."""
    deliver_ms: int | None
    """The explicit delivery time, if any. A message without one cannot be recalled."""


def parse_delay(
    properties: Mapping[str, str],
    now_ms: int,
    levels_ms: Sequence[int] = LEVELS_MS,
    lane: int = COMMON_LANE,
) -> Delay | None:
    """Return the delay that the properties request, or None for immediate delivery.

    `levels_ms` contains the duration of each delay level, and `lane` is the destination topic's
    lane of the timing wheel.

    **Raises** `IllegalMessage` if a timer property is not an integer or is too far in the future.
    """
    level = parse_delay_level(properties)
    if level:
        added_properties = {props.DELAY: str(len(levels_ms))} if level > len(levels_ms) else {}
        level = min(level, len(levels_ms))
        custom_ms = custom_level_delay_ms(level, levels_ms)
        if not custom_ms:
            return Delay(
                waiting=queue_for_level(level, now_ms), added=added_properties, deliver_ms=None
            )
        deliver_ms = now_ms + custom_ms
        added_properties[props.TIMER_OUT_MS] = str(deliver_ms)
        return Delay(
            waiting=queue_for_time(deliver_ms, now_ms, lane),
            added=added_properties,
            deliver_ms=deliver_ms,
        )
    for key, unit_ms, is_absolute in TIMER_PROPERTIES:
        text = properties.get(key)
        if text is None:
            continue
        if not INTEGER_PATTERN.fullmatch(text):
            raise IllegalMessage(f"property {key} must be an integer, got {text[:40]!r}")
        deliver_ms = int(text) * unit_ms + (0 if is_absolute else now_ms)
        if deliver_ms - now_ms > DELAY_MAX_MS:
            raise IllegalMessage(
                f"property {key} is {text}, but a message can be delayed by at most "
                f"{DELAY_MAX_MS} ms"
            )
        if deliver_ms <= now_ms:
            return None
        return Delay(
            waiting=queue_for_time(deliver_ms, now_ms, lane),
            added={props.TIMER_OUT_MS: str(deliver_ms)},
            deliver_ms=deliver_ms,
        )
    return None


def custom_level_delay_ms(level: int, levels_ms: Sequence[int]) -> int:
    """Return a level's delay in milliseconds if it differs from RocketMQ's default, or else 0.

    All messages in a level's queue must have the same delay, on every member and across restarts.
    Messages with a customised level therefore wait in the timer wheel instead.
    """
    delay_ms = levels_ms[level - 1]
    return 0 if delay_ms in LEVELS_MS[level - 1 : level] else delay_ms


def parse_delay_for_topic(
    topic: str, properties: Mapping[str, str], now_ms: int, levels_ms: Sequence[int], lane: int
) -> Delay | None:
    """Like `parse_delay`, but take the destination topic into account.

    Dead letters are never delayed, and retries are delayed only by delay levels.

    **Raises** `IllegalMessage` if the requested delay is invalid.
    """
    if names.is_dead_letter_topic(topic):
        return None
    if names.is_retry_topic(topic):
        # A retry is already past its original delivery time, so only the delay level applies.
        properties = {k: v for k, v in properties.items() if not k.startswith("TIMER_")}
    return parse_delay(properties, now_ms, levels_ms, lane)


def convert_start_deliver_time(properties: dict[str, str]) -> bool:
    """Convert Alibaba Cloud's delivery time property to its RocketMQ equivalent.

    Return whether the properties were changed.
    """
    time_text = properties.get(props.START_DELIVER_TIME, "0")
    if time_text == "0" or props.TIMER_DELIVER_MS in properties:
        return False
    properties[props.TIMER_DELIVER_MS] = properties.pop(props.START_DELIVER_TIME)
    return True


def parse_delay_level(properties: Mapping[str, str]) -> int:
    """Return the requested delay level, or 0 if the property is missing or is not a number."""
    text = properties.get(props.DELAY)
    return int(text) if text and _LEVEL_PATTERN.fullmatch(text) else 0


def decode_handle(text: str) -> RecallHandle:
    """Decode a recall handle. **Raises** `IllegalOperation` if the text is not a valid handle."""
    try:
        return RecallHandle.decode(text)
    except ValueError as error:
        raise IllegalOperation(str(error)) from None
