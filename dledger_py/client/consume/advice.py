"""Warnings about common mistakes in application code that uses a consumer.

Each warning is logged once per consumer, and gives the cause and the remedy. Warnings never change
the consumer's behaviour.
"""

import anyio

from dledger_py.client.logs import escaping_logger
from dledger_py.client.transport.pending_call import Event
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN

logger = escaping_logger(__name__)

STALL_WARNING_S = 10.0
"""How long a consumer may be blocked at its concurrency limit before a warning is logged."""

LOOP_LAG_WARNING_S = 3.0
"""The event loop lag that triggers a warning.

Heartbeats and queue locks tolerate a delay of about 30 s.
"""

UNMATCHED_MAX = 1000
"""A warning is logged if a filter skips this many messages before matching any."""


class StallDetector:
    """Detects an application that does not acknowledge its messages."""

    def __init__(self, group: str, concurrency: int) -> None:
        self.completed = 0
        """The number of messages that were acknowledged or reported as failed."""
        self._group = group
        self._concurrency = concurrency
        self._last_completed = -1
        self._stalled_since = 0.0
        self._warned = False

    async def wait(self, changed: Event, unacknowledged: int, *, held_back: bool = False) -> None:
        """Wait for *changed*, and warn if the consumer stays blocked for `STALL_WARNING_S`.

        *unacknowledged* is the number of unacknowledged messages. *held_back* indicates whether any
        ordered messages are waiting for those acknowledgements.
        """
        if not self._warned and unacknowledged >= (1 if held_back else self._concurrency):
            now = anyio.current_time()
            if self._last_completed != self.completed:
                self._last_completed, self._stalled_since = self.completed, now
            with anyio.move_on_after(self._stalled_since + STALL_WARNING_S - now):
                await changed.wait()
                return
            self._warned = True
            logger.warning(
                "consumer group %s is stalled: the application has %d messages and has not "
                "acknowledged any for %g s. Call ack() or nack() on each message, or use "
                "ack_on_success(). If your handlers need that long, increase concurrency= (%d)",
                self._group,
                unacknowledged,
                STALL_WARNING_S,
                self._concurrency,
            )
        await changed.wait()


class FilterMonitor:
    """Detects a subscription that matches no messages."""

    def __init__(self, group: str, topic: str, expression: str) -> None:
        self._subscription = (group, topic, expression)
        self._skipped_count: int | None = 0

    def record_match(self) -> None:
        """Record that a message matched."""
        self._skipped_count = None

    def record_skipped(self, count: int) -> None:
        """Record that *count* messages did not match."""
        if self._skipped_count is None or count >= OFFSET_GAP_MIN:  # A gap has no messages.
            return
        self._skipped_count += count
        if self._skipped_count >= UNMATCHED_MAX:
            group, topic, expression = self._subscription
            logger.warning(
                "consumer group %s: none of %d messages in topic %r matched the filter %r. "
                "Check that the filter uses the same tag or property names as the producers",
                group,
                self._skipped_count,
                topic,
                expression,
            )
            self._skipped_count = None


class LoopLag:
    """Detects handlers that block the event loop."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._warned = False

    async def sleep(self, seconds: float) -> None:
        """Sleep, and warn if the wake-up is very late."""
        wake_at = anyio.current_time() + seconds
        await anyio.sleep(seconds)
        late_s = anyio.current_time() - wake_at
        if late_s >= LOOP_LAG_WARNING_S and not self._warned:
            self._warned = True
            logger.warning(
                "consumer group %s: the event loop was blocked for %.0f s. This delays "
                "heartbeats and commits, and brokers may drop the consumer. Run blocking code "
                "in a thread (anyio.to_thread.run_sync), or use dledger_py.client.sync",
                self._group,
                late_s,
            )
