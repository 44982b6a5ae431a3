"""Warnings for users whose consumer does not do what they expect.

Each is logged once per consumer, with the reason and what to do. None changes what happens.
"""

import logging

import anyio

from dledger_py.client.consume.tag_filters import SHOWN_MAX, tag_filter_advice

logger = logging.getLogger(__name__)

STALLED_S = 10.0
"""How long a full consumer waits without an acknowledgement before it warns."""

BLOCKED_S = 3.0
"""How late the event loop may be before it is a warning. Heartbeats and locks have some 30 s of
slack."""

UNMATCHED_MAX = 1000
"""How many messages a subscription may reject, without selecting any, before it looks like a
mistake."""


def check_tag_filter(topic: str, expression: str) -> None:
    """Warn if a tag filter probably does not select what was meant."""
    if advice := tag_filter_advice(expression):
        logger.warning(
            "the tag filter %r of topic %r may match nothing, and messages that do not match are"
            " skipped. %s",
            expression[:SHOWN_MAX],
            topic,
            advice,
        )


class Stall:
    """Notices a user who acknowledges nothing."""

    def __init__(self, group: str, concurrency: int) -> None:
        self.completed = 0
        """How many messages were acknowledged or handed back."""
        self._group = group
        self._concurrency = concurrency
        self._seen = -1
        self._since = 0.0
        self._warned = False

    async def wait(self, news: anyio.Event, handed: int, *, held_back: bool = False) -> None:
        """Wait for *news* while *handed* messages are handed out; *held_back*: others wait behind
        them."""
        if not self._warned and (handed >= self._concurrency or held_back):
            now = anyio.current_time()
            if self._seen != self.completed:
                self._seen, self._since = self.completed, now
            with anyio.move_on_after(self._since + STALLED_S - now):
                await news.wait()
                return
            self._warned = True
            logger.warning(
                "%s gets no more messages: %d are handed out, and none was acknowledged for %g s."
                " Each needs ack(), nack() or a block of ack_on_success(). If handlers take that"
                " long, raise concurrency= (%d)",
                self._group,
                handed,
                STALLED_S,
                self._concurrency,
            )
        await news.wait()


class Matches:
    """Notices a subscription that selects nothing."""

    def __init__(self, group: str, topic: str, expression: str) -> None:
        self._what = (group, topic, expression)
        self._passed: int | None = 0

    def found(self) -> None:
        """A message matches."""
        self._passed = None

    def passed_over(self, count: int) -> None:
        """*count* messages do not match."""
        if self._passed is None:
            return
        self._passed += count
        if self._passed >= UNMATCHED_MAX:
            group, topic, expression = self._what
            logger.warning(
                "%s: none of %d messages of %r matches %r. Are the tags (or properties) spelt as"
                " their senders do?",
                group,
                self._passed,
                topic,
                expression,
            )
            self._passed = None


class LoopLag:
    """Notices handlers that block the event loop."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._warned = False

    async def sleep(self, seconds: float) -> None:
        """Sleep, and measure how late the wake-up was."""
        due = anyio.current_time() + seconds
        await anyio.sleep(seconds)
        late_s = anyio.current_time() - due
        if late_s >= BLOCKED_S and not self._warned:
            self._warned = True
            logger.warning(
                "%s: the event loop stood still for %.0f s, so heartbeats and commits are late, and"
                " brokers may take this member for gone. Run blocking code in a thread"
                " (anyio.to_thread.run_sync), or use dledger_py.client.sync",
                self._group,
                late_s,
            )
