"""Shares the reserve of the recall table between topics, on the leader.

The table stores only hashes, so the leader counts what each topic has added since the table reached
one of its limits. A new leader starts counting again. Applying a recall checks only the capacity.
"""

from collections import Counter

from attrs import define, field

from dledger_py.broker.state import recalls
from dledger_py.broker.state.tables import Tables
from dledger_py.limits import Usage


@define(eq=False)
class RecallShares:
    """The recalls that were accepted beyond the limits, and that are still in the table."""

    _by_minute: dict[int, Counter[str]] = field(factory=dict, init=False)
    _recalls: Usage[str] = field(factory=Usage, init=False)
    _minutes: Usage[str] = field(factory=Usage, init=False)
    _cutoff: int = field(default=0, init=False)

    def take(self, state: Tables, topic: str, deliver_ms: int, now_ms: int) -> bool:
        """Count a recall, or return False if the topic has used up its share."""
        self._expire((now_ms - recalls.RETENTION_MS) // recalls.MINUTE_MS)
        table = state.moves.recall_hashes_by_minute
        minute = deliver_ms // recalls.MINUTE_MS
        new_minutes = int(not table.has_minute(minute))
        minutes_fit = not new_minutes or table.minute_count < recalls.MINUTES_MAX
        if minutes_fit and table.count < recalls.RECALLS_MAX:
            return True
        if not state.topic_has_room(recalls.RECALLS_MAX, table.count, topic, self._recalls):
            return False
        if not minutes_fit and not state.topic_has_room(
            recalls.MINUTES_MAX, table.minute_count, topic, self._minutes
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
