"""The tasks that wait for a message from a pop consumer."""

from collections import deque

from dledger_py.client.transport.pending_call import Event, running_backend


class Receivers:
    """Wakes only as many tasks as are needed, starting with the one that has waited longest."""

    def __init__(self) -> None:
        self.count = 0
        """The number of waiting tasks, including those that have been woken and have not run."""
        self.asleep: deque[Event] = deque()
        self._new_event = running_backend().Event

    def add(self) -> Event:
        """Add a task, and return the event that wakes it."""
        self.count += 1
        self.asleep.append(wakeup := self._new_event())
        return wakeup

    def sleep_again(self) -> Event:
        """Return a new event for a task that was woken in vain. The task keeps its turn."""
        self.asleep.appendleft(wakeup := self._new_event())
        return wakeup

    def remove(self, wakeup: Event) -> None:
        self.count -= 1
        if not wakeup.is_set():
            self.asleep.remove(wakeup)

    def wake(self, count: int) -> None:
        """Wake tasks until *count* of them are awake."""
        while self.asleep and self.count - len(self.asleep) < count:
            self.asleep.popleft().set()
