"""Runs work when it is due, as long as this member leads.

Invariants: a scheduler remembers only what it can derive from the replicated state, so a new leader
continues where the old one stopped. Work on one key is in flight once at a time.

See also: what is scheduled: delayed messages (`delay.deliveries`), popped messages whose invisible
time ends (`pop.redelivery`), checks of transactions (`transaction.check_back`).
"""

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final, Generic, TypeVar

import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext

IN_FLIGHT_MAX: Final = 8
"""Keys of one scheduler whose work has begun and not finished: a log entry each."""

SLEEP_MAX_S: Final = 1.0
"""Longest sleep between checks: the group time decides what is due, and it may be corrected."""

KeyT = TypeVar("KeyT")


@define(eq=False)
class DueList(Generic[KeyT]):
    """Keys in the order of their due times, each key once."""

    _due_ms: dict[KeyT, int] = field(factory=dict, init=False)
    _heap: list[tuple[int, KeyT]] = field(factory=list, init=False)
    """Behind its first element it may hold times that were replaced by sooner ones."""

    def __len__(self) -> int:
        return len(self._due_ms)

    def __contains__(self, key: KeyT) -> bool:
        return key in self._due_ms

    def add(self, key: KeyT, due_ms: int) -> None:
        """List the key; of two times for one key the sooner counts."""
        if key not in self._due_ms or due_ms < self._due_ms[key]:
            self._due_ms[key] = due_ms
            heappush(self._heap, (due_ms, key))

    def first(self) -> tuple[int, KeyT]:
        """The soonest time and its key. The list must not be empty."""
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
class Scheduler(SupervisedTask, Generic[KeyT]):
    """Sleeps until a key is due, then begins its work. A subclass defines the first three
    methods."""

    broker: BrokerContext
    due: DueList[KeyT] = field(factory=DueList, init=False)
    _in_flight: set[KeyT] = field(factory=set, init=False)
    _woken: trio.Event = field(factory=trio.Event, init=False)

    def all_keys(self) -> Iterable[KeyT]:
        """The keys that may have work, according to the replicated state."""
        raise NotImplementedError

    def due_ms(self, key: KeyT) -> int | None:
        """When the key's next work is due, in group time; None if it has none."""
        raise NotImplementedError

    def begin(self, key: KeyT, now_ms: int) -> None:
        """Begin the work that is due, and call `finish` when it is over."""
        raise NotImplementedError

    async def work(self) -> None:
        """**Raises** what `begin` raises."""
        self.role_changed()
        while True:
            self.start_due()
            self._woken = trio.Event()
            with trio.move_on_after(self.sleep_s()):
                await self._woken.wait()

    def role_changed(self) -> None:
        """Start anew: list what is due, if this member leads."""
        self.due.clear()
        if self.broker.leadership.leads:
            for key in self.all_keys():
                self.schedule(key)

    def schedule(self, key: KeyT, not_before_ms: int = 0) -> None:
        """Look up when the key is due: it may be sooner than before."""
        if key in self._in_flight or not self.broker.leadership.leads:
            return
        due_ms = self.due_ms(key)
        if due_ms is not None:
            self.due.add(key, max(due_ms, not_before_ms))
            self._woken.set()

    def finish(self, key: KeyT, *, not_before_ms: int = 0) -> None:
        """The key's work is over: schedule its next."""
        self._in_flight.discard(key)
        self.schedule(key, not_before_ms)
        self._woken.set()

    def start_due(self) -> None:
        """Begin the work that is due."""
        now_ms = self.broker.now_ms()
        while self.may_start() and (key := self.due.pop_due(now_ms)) is not None:
            self._in_flight.add(key)
            self.begin(key, now_ms)

    def may_start(self) -> bool:
        """Whether there is a first key, and only its time keeps it from starting."""
        leads = self.broker.leadership.leads
        return leads and bool(self.due) and len(self._in_flight) < IN_FLIGHT_MAX

    def sleep_s(self) -> float:
        """How long to sleep at most."""
        if not self.may_start():
            return SLEEP_MAX_S
        due_ms, _key = self.due.first()
        return min(max(due_ms - self.broker.now_ms(), 0) / 1000, SLEEP_MAX_S)
