"""Remembers which message groups have been served, so that the groups of a queue take turns.

A key's *place* in the line is the offset of its first waiting message. A key that has been served
goes to the back, behind every message that its queue contained at that time.

Invariant: Turns only affect the order in which a leader selects keys. They are not replicated, so
after a leader change each key starts again at its first waiting message.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from attrs import define, field

from dledger_py.broker.state.pops import GroupQueue

TURN_KEYS_MAX: Final = 1_024
"""While this many keys wait in a queue, its pops do not look for more. They use up its places."""

REMEMBERED_MAX: Final = 100_000
"""The limit on the turns of all queues, which take about 20 MB. At the limit, all are forgotten."""

Place = tuple[int, int]
"""(offset, sequence number of the turn or 0). A lower place is served first."""


def place_of(turns: Mapping[int, Place], key: int, offset: int) -> Place:
    """Return the place of a key whose first waiting message has this offset."""
    return max((offset, 0), turns.get(key, (0, 0)))


@define(eq=False)
class Turns:
    """The latest turn of the keys that pops have served most recently."""

    _by_queue: dict[GroupQueue, dict[int, Place]] = field(factory=dict)
    _count: int = 0
    _sequence_number: int = 0

    def of(self, group_queue: GroupQueue) -> Mapping[int, Place]:
        """Return the place that each key took when it was last served, lowest first."""
        return self._by_queue.get(group_queue, {})

    def record(self, group_queue: GroupQueue, keys: Iterable[int], last_offset: int) -> None:
        """Move the keys to the back of a queue whose last message has this offset."""
        if self._count >= REMEMBERED_MAX:
            self._by_queue, self._count = {}, 0
        turns = self._by_queue.setdefault(group_queue, {})
        self._count -= len(turns)
        for key in keys:
            self._sequence_number += 1
            turns.pop(key, None)
            turns[key] = last_offset, self._sequence_number
        while len(turns) > 2 * TURN_KEYS_MAX:
            del turns[next(iter(turns))]
        self._count += len(turns)
