"""Returns a message that this consumer cannot handle, or that its handler wants to receive later.

See also: docs/decisions/worker-consumers.md.
"""

from __future__ import annotations

import random
import time
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from dledger_py.client.messages import Received, as_datetime
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.remoting.commands.pop import POSTPONED
from dledger_py.remoting.wire.properties import FIRST_POP_TIME, LAST_ERROR

if TYPE_CHECKING:
    from dledger_py.client.pop.consumer import PopConsumer

WAIT_S_MAX: Final = 3600.0
"""How long a task may wait for a worker that knows it. This is longer than a deployment."""

DELAY_FRACTION: Final = 0.1
DELAY_S_MIN: Final = 1.0
DELAY_S_MAX: Final = 60.0
"""The delay is a fraction of the time waited, within these limits: about 100 deliveries in all."""

HANDOVER_DELAY_S: Final = 0.3
"""The first delay of an ordered message with another consumer's tag, which blocks its successors.

After a delay of less than 0.2 s, the broker would not let the other consumers go first.
"""

HANDOVERS_MAX: Final = 100  # If more messages keep returning, their spacing limits the load.

SPACING_S: Final = 0.02
"""The average time between the returns of a process's tasks. It limits the load of a flood."""

SPACING_TOTAL_S_MAX: Final = 600.0

POSTPONING_S: Final = 5.0
"""How long after a postponement a consumer's pops set `PopMessage.is_postponing`."""

_SINCE: Final = "unknown since %Y-%m-%d %H:%M:%S UTC"
"""The start of a postponed task's last error, which passes this time on to the next worker."""


class _Spacing:
    """Adds to each delay in proportion to the number of tasks that were postponed just before."""

    _end = 0.0

    def next_s(self) -> float:
        now = time.monotonic()
        self._end = min(max(self._end, now) + SPACING_S, now + SPACING_TOTAL_S_MAX)
        return self._end - now


_spacing = _Spacing()


def return_other_tag(
    consumer: PopConsumer, popped: PoppedMessage, handed_over: deque[str], *, ordered: bool
) -> None:
    """Leave a message for a consumer that subscribes to its tag, or finally reject it.

    *handed_over* has the ids of the ordered messages that the consumer has returned most recently.
    """
    reason = f"the consumer does not subscribe to the tag {popped.message.tag!r}"
    blocks_in_vain = ordered and popped.has_removed_tag
    delay_s = None
    if ordered and popped.message.message_id not in handed_over:
        handed_over.append(popped.message.message_id)
        delay_s = HANDOVER_DELAY_S
    if blocks_in_vain or not postpone_popped(consumer, popped, reason, delay_s):
        consumer._reject(popped.message, reason)


def postpone_popped(
    consumer: PopConsumer, popped: PoppedMessage, reason: str, delay_s: float | None = None
) -> bool:
    """Release a delivered message with a delay, or return False if it has waited long enough."""
    since = _unknown_since(popped.message)
    waited_s = 0.0 if since is None else (popped.message.stored_at - since).total_seconds()
    if waited_s >= WAIT_S_MAX:
        return False
    if delay_s is None:
        delay_s = min(max(DELAY_S_MIN, waited_s * DELAY_FRACTION), DELAY_S_MAX)
        # If all tasks returned together, an idle old worker would receive most of them again.
        delay_s *= random.uniform(0.5, 1.5)
    reason = f"{since or as_datetime(popped.since_ms):{_SINCE}}: {reason}"
    consumer._release(popped.message, delay_s + _spacing.next_s(), reason)
    return True


def release_postponed(
    consumer: PopConsumer, message: Received, after_s: float, reason: str
) -> None:
    """Release a message that this consumer can handle, so its pops need not yield to others."""
    if (popped := consumer._end_delivery(message, "released")) is not None:
        consumer._release_successors(popped)
        stored_reason = f"{POSTPONED}: {reason or 'requested by the handler'}"
        consumer._outcomes.release([popped], after_s, stored_reason)


def _unknown_since(message: Received) -> datetime | None:
    """Return when a worker first postponed *message*, or None if this is the first time."""
    if (error := message.properties.get(LAST_ERROR)) is not None:
        with suppress(ValueError):
            return datetime.strptime(error.partition(": ")[0], _SINCE).replace(tzinfo=UTC)
        return None  # A worker that knows the task has tried it since.
    # Apache's brokers store no errors. A resent dead letter is new, but keeps the property.
    text = message.properties.get(FIRST_POP_TIME, "")
    is_time = text.isascii() and text.isdecimal() and len(text) < 20
    return max(as_datetime(int(text)), message.born_at) if is_time else None
