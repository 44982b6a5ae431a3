"""Runs scheduled work while this member is the leader.

Invariants: a scheduler keeps only information that it can derive from the replicated state, so a
new leader continues where the old one stopped. At most one operation per key is in flight.

See also: `delay.deliveries` has the subclass that delivers delayed messages, and `pop.redelivery`
has the subclass that redelivers popped messages. Transaction checks use only `DueList`.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from math import inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.owners import BROKER, Turns
from dledger_py.broker.store.cold_reads import ErrorCallback, Read, ResultCallback
from dledger_py.remoting.router import Refused

IN_FLIGHT_MAX: Final = 8
"""The maximum number of in-flight operations per scheduler. Each one needs a log entry."""

SLEEP_MAX_S: Final = 1.0
"""The longest sleep between checks. Due times are in group time, which may be adjusted."""


@define(eq=False)
class DueList[KeyT]:
    """A priority queue of unique keys, ordered by due time."""

    _due_ms: dict[KeyT, int] = field(factory=dict, init=False)
    _heap: list[tuple[int, KeyT]] = field(factory=list, init=False)
    """The heap of due times.

    Rescheduling a key leaves a stale element in the heap, but the top element is never stale.
    """

    def __len__(self) -> int:
        return len(self._due_ms)

    def __contains__(self, key: KeyT) -> bool:
        return key in self._due_ms

    def add(self, key: KeyT, due_ms: int) -> bool:
        """Add a key, unless it is already due by that time. Return whether the list has changed."""
        if key in self._due_ms and self._due_ms[key] <= due_ms:
            return False
        self._due_ms[key] = due_ms
        heappush(self._heap, (due_ms, key))
        return True

    def first(self) -> tuple[int, KeyT]:
        """Return the earliest due time and its key. The list must not be empty."""
        return self._heap[0]

    def pop_due(self, now_ms: int) -> KeyT | None:
        """Remove and return the first key, if it is due."""
        heap = self._heap
        if not heap or heap[0][0] > now_ms:
            return None
        _due_ms, key = heappop(heap)
        del self._due_ms[key]
        while heap and self._due_ms.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return key

    def clear(self) -> None:
        self._due_ms.clear()
        self._heap.clear()


@define(eq=False)
class DueTurns[KeyT](DueList[KeyT]):
    """A `DueList` in which the owners of overdue keys take turns, however late each of them is."""

    _owner_of: Callable[[KeyT], str]
    _turns: Turns[KeyT] = field(factory=Turns, init=False)
    _overdue_ms: OrderedDict[KeyT, int] = field(factory=OrderedDict, init=False)
    """The due times of the keys that have moved to `_turns`."""

    def __len__(self) -> int:
        return super().__len__() + len(self._overdue_ms)

    def __contains__(self, key: KeyT) -> bool:
        return key in self._overdue_ms or super().__contains__(key)

    def add(self, key: KeyT, due_ms: int) -> bool:
        return key not in self._overdue_ms and super().add(key, due_ms)

    def first(self) -> tuple[int, KeyT]:
        for key, due_ms in self._overdue_ms.items():
            return due_ms, key
        return super().first()

    def pop_due(self, now_ms: int) -> KeyT | None:
        while self._heap and (due_ms := self._heap[0][0]) <= now_ms:
            key = super().pop_due(now_ms)
            assert key is not None
            self._overdue_ms[key] = due_ms
            self._turns.append(self._owner_of(key), key)
        if not self._turns:
            return None
        key = self._turns.popleft()
        del self._overdue_ms[key]
        return key

    def clear(self) -> None:
        super().clear()
        self._turns = Turns()
        self._overdue_ms.clear()


@define(eq=False)
class Scheduler[KeyT](ChoreTask):
    """Sleeps until a key is due, and then starts the work for that key.

    Subclasses implement `all_keys`, `due_ms` and `begin`.
    """

    broker: BrokerContext
    due: DueList[KeyT] = field(factory=DueList, init=False)
    _in_flight: set[KeyT] = field(factory=set, init=False)
    _without_slot: set[KeyT] = field(factory=set, init=False)
    _wakeup: trio.Event = field(factory=trio.Event, init=False)

    def all_keys(self) -> Iterable[KeyT]:
        """Return the keys that may have work, according to the replicated state."""
        raise NotImplementedError

    def due_ms(self, key: KeyT) -> int | None:
        """Return the group time at which the key is next due, or None if it has no work."""
        raise NotImplementedError

    def begin(self, key: KeyT, now_ms: int) -> None:
        """Start the work that is due for a key. Call `finish` when it has completed."""
        raise NotImplementedError

    def subscribe(self) -> None:
        self.listen(self.broker.changes.leading, self.role_changed)
        self.listen(self.broker.changes.clock_stepped, lambda _step_ms: self.role_changed())

    async def work(self) -> None:
        """Run the scheduler. Exceptions from `begin` propagate."""
        self.role_changed()
        while True:
            self.start_due()
            if rest_s := self.rest_s():
                await trio.sleep(rest_s)
                continue
            self._wakeup = trio.Event()
            with trio.move_on_after(self.sleep_s()):
                await self._wakeup.wait()

    def role_changed(self) -> None:
        """Clear the schedule, and rebuild it if this member is the leader."""
        self.due.clear()
        if self.broker.leadership.leads:
            for key in self.all_keys():
                self.schedule(key)

    def schedule(self, key: KeyT, not_before_ms: int = 0) -> None:
        """Schedule a key, or reschedule it if its work is now due earlier."""
        if key in self._in_flight or not self.broker.leadership.leads:
            return
        due_ms = self.due_ms(key)
        if due_ms is not None and self.due.add(key, max(due_ms, not_before_ms)):
            self._wakeup.set()

    def finish(self, key: KeyT, *, not_before_ms: int = 0) -> None:
        """Record that a key's work has completed, and schedule the key again."""
        self._in_flight.discard(key)
        self._without_slot.discard(key)
        self.schedule(key, not_before_ms)
        self._wakeup.set()

    def read(
        self, read: Read, on_result: ResultCallback, on_error: ErrorCallback, owner: str = BROKER
    ) -> None:
        """Like `ColdReads.read`, but an exception in a callback crashes only this task."""

        def deliver(result: object) -> None:
            try:
                on_result(result)
            except Refused as error:
                on_error(error)

        self.broker.cold_reads.read(read, self.guarded(deliver), self.guarded(on_error), owner)

    def free_slot(self, key: KeyT) -> None:
        """Stop counting a key's work towards `IN_FLIGHT_MAX`, because it may wait for long."""
        self._without_slot.add(key)

    def start_due(self) -> None:
        """Start all work that is due, up to the limit on work in flight."""
        now_ms = self.broker.now_ms()
        while self.may_start() and (key := self.pop_next(now_ms)) is not None:
            self._in_flight.add(key)
            self.begin(key, now_ms)

    def pop_next(self, now_ms: int) -> KeyT | None:
        """Remove and return the key to start next, or return None if no key can start now."""
        return self.due.pop_due(now_ms)

    def may_start(self) -> bool:
        """Check whether a key is scheduled and could be started as soon as it is due."""
        leads = self.broker.leadership.leads
        used_slots = len(self._in_flight) - len(self._without_slot)
        return leads and bool(self.due) and used_slots < IN_FLIGHT_MAX

    def rest_s(self) -> float:
        """Return how long to wait after `start_due`, even if more work becomes due meanwhile."""
        return 0

    def sleep_s(self) -> float:
        """Return the maximum time to sleep before the next check."""
        if not self.due:
            return inf  # `schedule` ends the sleep.
        if not self.may_start():
            return SLEEP_MAX_S
        due_ms, _key = self.due.first()
        return min(max(due_ms - self.broker.now_ms(), 0) / 1000, SLEEP_MAX_S)
