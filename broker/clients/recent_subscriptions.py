"""Remembers the subscriptions of consumers that have left, because they may come back.

See also: docs/decisions/worker-consumers.md, and `PopQueues.group_tags`.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.clients.subscriptions import TOPIC_BYTES, TopicFilters
from dledger_py.limits import ReachedLimits, Usage

IN_FORCE_MS: Final = 300_000
"""How long a group's tags stay in force after their last subscriber was seen.

This is enough for a restart. A removed tag can block an ordered message's successors for this long.
"""

BYTES_MAX: Final = 16 * 1024 * 1024


class _Entry(NamedTuple):
    until_ms: int
    owner: str
    size: int


@define(eq=False)
class RecentSubscriptions:
    """The expressions that have lost a subscriber within `IN_FORCE_MS`, in group time."""

    _limits: ReachedLimits
    _now_ms: Callable[[], int]
    _entries: dict[tuple[str, str], dict[str, _Entry]] = field(factory=dict, init=False)
    """The entries by consumer group and topic, and then by expression."""
    _bytes: Usage[str] = field(factory=Usage, init=False)

    def add(self, group: str, topic_filters: TopicFilters, owner: str) -> None:
        """Record that a consumer has stopped using these subscriptions."""
        until_ms = self._now_ms() + IN_FORCE_MS
        for topic, expression in topic_filters.items():
            self.keep(group, topic, expression, until_ms, owner)

    def keep(self, group: str, topic: str, expression: str, until_ms: int, owner: str) -> None:
        """Keep an expression until at least this time, but for at most `IN_FORCE_MS` from now."""
        until_ms = min(until_ms, self._now_ms() + IN_FORCE_MS)
        size = 2 * TOPIC_BYTES + len(group) + len(topic) + len(expression)
        if old := self._entries.get((group, topic), {}).get(expression):
            until_ms = max(until_ms, old.until_ms)
            self._entries[group, topic][expression] = old._replace(until_ms=until_ms)
        elif self._bytes.has_room(BYTES_MAX, owner, size):
            entries = self._entries.setdefault((group, topic), {})
            entries[expression] = _Entry(until_ms, owner, size)
            self._bytes.add(owner, size)
        else:
            self._limits.record("retained_subscription_bytes", owner)

    def of(self, group: str, topic: str) -> dict[str, int]:
        """Return until when each expression is in force. That time may have passed."""
        entries = self._entries.get((group, topic), {})
        return {expression: entry.until_ms for expression, entry in entries.items()}

    def expire(self) -> None:
        """Forget the expressions whose time has passed."""
        now_ms = self._now_ms()
        for pair, entries in list(self._entries.items()):
            for expression, entry in list(entries.items()):
                if entry.until_ms <= now_ms:
                    del entries[expression]
                    self._bytes.add(entry.owner, -entry.size)
            if not entries:
                del self._entries[pair]

    def clear(self) -> None:
        """Forget all expressions."""
        self._entries, self._bytes = {}, Usage()
