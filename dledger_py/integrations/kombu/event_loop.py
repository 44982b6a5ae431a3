"""Delivers a connection's messages in Kombu's event loop, which Celery's prefork pool needs.

Without the event loop, Celery uses a pool whose processes share one lock. That pool stops for ever
if a process dies with the lock, as an idle one does when it is killed or the pool shrinks.
"""

import os
import socket
import weakref
from collections.abc import Callable
from contextlib import suppress
from threading import Event
from typing import Any, Final

CHECK_S: Final = 0.25
"""How often to try a delivery, because Celery does not report every way of freeing a slot."""


class Arrival(Event):
    """An event that also wakes an event loop, once it has a reader."""

    reader: LoopReader | None = None

    def set(self) -> None:
        """Report, from any thread, that a channel may have a message to deliver."""
        super().set()
        if (reader := self.reader) is not None:
            reader.wake()


class LoopReader:
    """Calls *deliver_one* in the event loop *hub* after each wake-up, until it returns False."""

    def __init__(self, hub: Any, deliver_one: Callable[[], bool]) -> None:
        self._hub = hub
        self._deliver_one = deliver_one
        self._pid, self._is_scheduled = os.getpid(), False
        self._receiver, self._sender = socket.socketpair()
        for end in (self._receiver, self._sender):
            end.setblocking(False)
            weakref.finalize(self, end.close)  # Another thread may be in `wake` during `stop`.
        hub.add_reader(self._receiver, self._on_readable)
        # The timer must not deliver, because Celery also runs timers while its pool shuts down.
        self._timer = hub.call_repeatedly(CHECK_S, self.wake)
        self.wake()

    def wake(self) -> None:
        """Schedule a delivery. This is thread-safe."""
        if not self._is_scheduled:
            self._is_scheduled = True
            with suppress(OSError):  # The process is exiting.
                self._sender.send(b"\0")

    def stop(self) -> None:
        """Leave the event loop. A forked child shares its parent's poller, and leaves it alone."""
        self._timer.cancel()
        if self._pid == os.getpid() and self._receiver.fileno() in self._hub.readers:
            self._hub.remove(self._receiver)

    def _on_readable(self) -> None:
        if self._deliver_one():
            return  # The loop handles results and a shutdown, and finds the socket still readable.
        with suppress(BlockingIOError):
            self._receiver.recv(1)
        self._is_scheduled = False
        if self._deliver_one():  # Its message has arrived while a delivery was still scheduled.
            self.wake()
