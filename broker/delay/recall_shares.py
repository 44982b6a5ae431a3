"""Shares the reserve of the recall table between topics, on the leader.

The table stores only hashes, so the leader counts what each topic has added since the table reached
one of its limits. A new leader starts counting again. Applying a recall checks only the capacity.
"""

from collections import Counter

from attrs import define, field

from dledger_py.broker.state import recalls
from dledger_py.limits import Usage, has_room


@define(eq=False)
class RecallShares:
    """The recalls that were accepted beyond the limits, and that are still in the table."""

    _by_minute: dict[int, Counter[str]] = field(factory=dict, init=False)
    _recalls: Usage[str] = field(factory=Usage, init=False)
    _minutes: Usage[str] = field(factory=Usage, init=False)
    _cutoff: int = field(default=0, init=False)

    def take(self, table: recalls.Recalls, topic: str, deliver_ms: int, now_ms: int) -> bool:
        """Count a recall, or return False if the topic has used up its share."""
        self._expire((now_ms - recalls.RETENTION_MS) // recalls.MINUTE_MS)
        minute = deliver_ms // recalls.MINUTE_MS
        new_minutes = int(not table.has_minute(minute))
        minutes_fit = not new_minutes or table.minute_count < recalls.MINUTES_MAX
        if minutes_fit and table.count < recalls.RECALLS_MAX:
            return True
        if not has_room(recalls.RECALLS_MAX, total=table.count, used=self._recalls.of(topic)):
            return False
        if not minutes_fit and not has_room(
            recalls.MINUTES_MAX, total=table.minute_count, used=self._minutes.of(topic)
        ):
            return False
        counts = self._by_minute.setdefault(minute, Counter())
        self._minutes.add(topic, topic not in counts)
        self._recalls.add(topic)
        counts[topic] += 1
        return True

    def _expire(self, cutoff: int) -> None:
        if cutoff != self._cutoff:
            self._cutoff = cutoff
            for minute in [minute for minute in self._by_minute if minute < cutoff]:
                for topic, count in self._by_minute.pop(minute).items():
                    self._recalls.add(topic, -count)
                    self._minutes.add(topic, -1)
