"""Returns a task that this worker does not know, so that a newer worker can receive it.

The module is not part of the public API. See docs/decisions/worker-consumers.md.
"""

import random
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from dledger_py.client import sync
from dledger_py.client.messages import Received, as_datetime
from dledger_py.client.pop.consumer import RELEASE_DELAY_S, PopConsumer
from dledger_py.remoting.wire.properties import FIRST_POP_TIME, LAST_ERROR

WAIT_S_MAX: Final = 3600.0
"""How long a task may wait for a worker that knows it. This is longer than a deployment."""

DELAY_FRACTION: Final = 0.1
DELAY_S_MAX: Final = 60.0
"""The delay is a fraction of the time waited, up to this limit: about 100 deliveries in all."""

SPACING_S: Final = 0.02
"""The average time between the returns of a process's tasks. They precede new tasks, so a flood of
them would otherwise keep the worker from reaching the tasks that it knows.
"""

SPACING_TOTAL_S_MAX: Final = 600.0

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


def postpone(message: Received, reason: str) -> bool:
    """Release a popped *message* with a delay, or return False if it has waited long enough."""
    consumer = message._checked_source()
    if isinstance(consumer, sync._ThreadedSource):
        return bool(consumer.thread.call(postpone, consumer.message, reason))
    assert isinstance(consumer, PopConsumer)
    since = _unknown_since(message)
    waited_s = 0.0 if since is None else (message.stored_at - since).total_seconds()
    if waited_s >= WAIT_S_MAX:
        return False
    if since is None and (popped := consumer._in_progress.get(id(message))):
        since = as_datetime(popped.since_ms)
    delay_s = min(max(RELEASE_DELAY_S, waited_s * DELAY_FRACTION), DELAY_S_MAX)
    # If all tasks returned together, an idle old worker would receive most of them again.
    delay_s = delay_s * random.uniform(0.5, 1.5) + _spacing.next_s()
    consumer.release(message, delay_s, f"{since or message.stored_at:{_SINCE}}: {reason}")
    return True


def _unknown_since(message: Received) -> datetime | None:
    """Return when a worker first postponed *message*, or None if this is the first time."""
    if (error := message.properties.get(LAST_ERROR)) is not None:
        with suppress(ValueError):
            return datetime.strptime(error.partition(": ")[0], _SINCE).replace(tzinfo=UTC)
        return None  # A worker that knows the task has tried it since.
    # Older brokers store no errors. A resent dead letter is a new message, but keeps the property.
    text = message.properties.get(FIRST_POP_TIME, "")
    is_time = text.isascii() and text.isdecimal() and len(text) < 20
    return max(as_datetime(int(text)), message.born_at) if is_time else None
