"""The delay that a message asks for: a delay level, a span of time, or a delivery time.

The first of these properties with a value decides: `DELAY`, a level; `TIMER_DELAY_SEC`,
`TIMER_DELAY_MS`, a span from now on; `TIMER_DELIVER_MS`, a time in ms since 1970. A message whose
time has passed is delivered at once.

Unlike RocketMQ, times are exact to the millisecond (there: to the second), and may be a century
ahead (there: three days).

**Source**: docs/development/protocol/transactions-delays-pop.md; RocketMQ's `HookUtils.java`,
`RecallMessageHandle.java`.
"""

import base64
import binascii
import re
from collections.abc import Mapping, Sequence
from typing import Final

from attrs import frozen

from dledger_py.broker.errors import IllegalMessage, IllegalOperation
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import (
    FURTHEST_MS,
    LEVELS_MS,
    WaitingQueue,
    at_level,
    until,
)
from dledger_py.remoting.wire import properties as props

DELAYS: Final = (
    (props.TIMER_DELAY_SEC, 1000, False),
    (props.TIMER_DELAY_MS, 1, False),
    (props.TIMER_DELIVER_MS, 1, True),
)
"""(property, milliseconds of its unit, whether it is a time rather than a span)."""

NUMBER = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)
_LEVEL = re.compile(r"[+]?[0-9]{1,9}", re.ASCII)

HANDLE_VERSION: Final = "v1"
HANDLE_CHARACTERS_MAX: Final = 2048


@frozen(kw_only=True)
class Delay:
    """How a delayed message waits."""

    waiting: WaitingQueue
    added: Mapping[str, str]
    """Properties that record what it asked for."""
    deliver_ms: int | None
    """Its delivery time, if it has one of its own; such a message can be recalled."""


def delay_of(
    properties: Mapping[str, str], now_ms: int, levels_ms: Sequence[int] = LEVELS_MS
) -> Delay | None:
    """None for a message that is delivered at once. `levels_ms` says how long each level waits.
    **Raises** `IllegalMessage`."""
    level = level_of(properties)
    if level:
        added = {props.DELAY: str(len(levels_ms))} if level > len(levels_ms) else {}
        level = min(level, len(levels_ms))
        own_ms = pause_of_its_own(level, levels_ms)
        if not own_ms:
            return Delay(waiting=at_level(level, now_ms), added=added, deliver_ms=None)
        deliver_ms = now_ms + own_ms
        added[props.TIMER_OUT_MS] = str(deliver_ms)
        return Delay(waiting=until(deliver_ms, now_ms), added=added, deliver_ms=deliver_ms)
    for key, unit_ms, is_time in DELAYS:
        text = properties.get(key)
        if text is None:
            continue
        if not NUMBER.fullmatch(text):
            raise IllegalMessage(f"property {key} is {text[:40]!r}, a whole number is expected")
        deliver_ms = int(text) * unit_ms + (0 if is_time else now_ms)
        if deliver_ms - now_ms > FURTHEST_MS:
            raise IllegalMessage(
                f"property {key} is {text}: at most {FURTHEST_MS} ms ahead are possible"
            )
        if deliver_ms <= now_ms:
            return None
        return Delay(
            waiting=until(deliver_ms, now_ms),
            added={props.TIMER_OUT_MS: str(deliver_ms)},
            deliver_ms=deliver_ms,
        )
    return None


def pause_of_its_own(level: int, levels_ms: Sequence[int]) -> int:
    """How long a level waits, in ms, if an operator has changed it; 0 if it waits as in RocketMQ.

    All messages in the queue of a level wait equally long, on every member and after every restart.
    So a message of a changed level waits in the timer wheel instead.
    """
    pause_ms = levels_ms[level - 1]
    return 0 if pause_ms in LEVELS_MS[level - 1 : level] else pause_ms


def delay_for(
    topic: str, properties: Mapping[str, str], now_ms: int, levels_ms: Sequence[int] = LEVELS_MS
) -> Delay | None:
    """As `delay_of`, for a message to this topic: dead letters are not delayed, and retries only by
    levels. **Raises** `IllegalMessage`."""
    if names.is_dead_letter_topic(topic):
        return None
    if names.is_retry_topic(topic):
        # Its own delivery time passed before the first delivery; a retry is delayed by its level
        # alone.
        properties = {k: v for k, v in properties.items() if not k.startswith("TIMER_")}
    return delay_of(properties, now_ms, levels_ms)


def adopt_start_time(properties: dict[str, str]) -> bool:
    """Turn the delivery time of Alibaba Cloud's clients into RocketMQ's; whether there was one."""
    time_text = properties.get(props.START_DELIVER_TIME, "0")
    if time_text == "0" or props.TIMER_DELIVER_MS in properties:
        return False
    properties[props.TIMER_DELIVER_MS] = properties.pop(props.START_DELIVER_TIME)
    return True


def level_of(properties: Mapping[str, str]) -> int:
    """The delay level that a message asks for; 0 for none, or if the property is no number."""
    text = properties.get(props.DELAY, "")
    return int(text) if _LEVEL.fullmatch(text) else 0


@frozen(kw_only=True)
class RecallHandle:
    """What the producer of a timed message gets to recall it by."""

    topic: str
    broker_name: str
    deliver_ms: int
    unique_id: str

    def encode(self) -> str:
        """Five words in Base64."""
        words = (
            HANDLE_VERSION,
            self.topic,
            self.broker_name,
            str(self.deliver_ms),
            self.unique_id,
        )
        return base64.urlsafe_b64encode(" ".join(words).encode()).decode()


def decode_handle(text: str) -> RecallHandle:
    """The inverse of `encode`; ignores what follows the fifth word. **Raises**
    `IllegalOperation`."""
    if len(text) > HANDLE_CHARACTERS_MAX:
        raise IllegalOperation(f"a recall handle of {len(text)} characters is none of ours")
    try:
        words = base64.b64decode(text.encode(), altchars=b"-_", validate=True).decode().split(" ")
    except (binascii.Error, ValueError) as error:
        raise IllegalOperation(f"recall handle {text[:60]!r}: {error}") from error
    if len(words) < 5 or words[0] != HANDLE_VERSION or not NUMBER.fullmatch(words[3]):
        raise IllegalOperation(f"recall handle {text[:60]!r} is none of ours")
    return RecallHandle(
        topic=words[1], broker_name=words[2], deliver_ms=int(words[3]), unique_id=words[4]
    )
