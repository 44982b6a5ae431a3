"""Records the events observed by all clients in a single ordered list."""

import time
from collections.abc import Callable

import trio
from attrs import define, field

from chaos.checkers.history import Acknowledged, Event, History, Received


def now_ns() -> int:
    """Return the current time from the clock that is used to timestamp events."""
    return time.monotonic_ns()


@define(eq=False)
class Recorder:
    """Collects events, and lets a scenario wait for conditions on them."""

    acknowledged: set[str] = field(factory=set)
    received: set[str] = field(factory=set)
    _events: list[Event] = field(factory=list)
    _added: trio.Event = field(factory=trio.Event)

    def add(self, event: Event) -> None:
        self._events.append(event)
        if isinstance(event, Acknowledged):
            self.acknowledged.add(event.value)
        elif isinstance(event, Received):
            self.received.add(event.value)
        self._added.set()
        self._added = trio.Event()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` is true, checking it after each event."""
        while not condition():
            await self._added.wait()

    def history(self) -> History:
        """Return all events recorded so far."""
        return History(tuple(self._events))
