"""Counts the messages of all consumer groups in each state, for the metrics."""

from operator import attrgetter
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.clients.current_readers import current_groups
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.monitoring.lag import OTHER
from dledger_py.remoting.commands.message_states import COUNTED_STATES, StateCounts

READING_S: Final = 0.5
"""How long a survey may read messages."""

CACHE_RATIO: Final = 5
"""A result is reused for this many times as long as it took, unless it took under `QUICK_S`."""

QUICK_S: Final = 0.1

_RANK: Final = attrgetter(*(state.key for state in COUNTED_STATES))


@define(eq=False)
class StateSurvey:
    """Keeps the counts of the `metrics.names_max` busiest pairs of a group and a topic.

    A survey that is cancelled continues at the next call, so even a slow one ends eventually.
    """

    counter: MessageCounter
    rows: list[tuple[str, StateCounts]] = field(factory=list, init=False)
    """The consumer groups and their counts. A last row has the sums of all other pairs."""
    is_complete: bool = field(default=False, init=False)
    _remaining: list[str] = field(factory=list, init=False)
    _counted: list[tuple[str, StateCounts]] = field(factory=list, init=False)
    _has_read_all: bool = field(default=True, init=False)
    _term: int = field(default=0, init=False)
    _cached_until: float = field(default=-float("inf"), init=False)
    _lock: trio.Lock = field(factory=trio.Lock, init=False)

    async def refresh(self) -> None:
        """Update `rows`, unless the last survey is recent enough to be reused."""
        broker = self.counter.broker
        if self._term != (term := broker.view().term):
            self._term, self.rows, self.is_complete, self._remaining = term, [], False, []
        elif trio.current_time() < self._cached_until:
            return
        async with self._lock:
            started = trio.current_time()
            if not self._remaining:
                self._remaining, self._counted = current_groups(broker), []
                self._has_read_all = True
            count, remaining = await self.counter.start(READING_S), self._remaining
            while remaining:
                counts = await count.of_group(remaining[-1])
                group = remaining.pop()
                self._counted += [(group, row) for row in counts.topics]
                self._has_read_all &= counts.is_complete
                await count.yielder.step(1 + len(counts.topics))
            self._publish(broker.config.metrics.names_max)
            if (took_s := trio.current_time() - started) > QUICK_S:
                self._cached_until = trio.current_time() + CACHE_RATIO * took_s

    def _publish(self, rows_max: int) -> None:
        rows, self._counted = self._counted, []
        if len(rows) > rows_max:
            rows.sort(key=lambda row: _RANK(row[1]), reverse=True)
            others = StateCounts.sum_of((counts for _group, counts in rows[rows_max:]), OTHER)
            rows[rows_max:] = [(OTHER, others)]
        self.rows, self.is_complete = rows, self._has_read_all
