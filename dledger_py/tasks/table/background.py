"""A thread that exists only while there is work, so that an idle process keeps nothing open."""

import math
import threading
import time
from collections.abc import Callable
from contextvars import Context
from typing import Final

IDLE_S: Final = 4.0
"""How long an idle thread or connection is kept.

This spans the gap between two sweeps. It is shorter than the 5 s for which PostgreSQL's
`DROP DATABASE` waits, with which a test suite ends.
"""


def start_thread(name: str, function: Callable[[], None]) -> None:
    """Start a thread that neither inherits a request's context nor delays the process's exit."""
    threading.Thread(target=function, name=name, daemon=True, context=Context()).start()


class Background:
    """Calls *step* repeatedly. It returns the seconds until it has more to do, or infinity."""

    def __init__(self, name: str, step: Callable[[], float]) -> None:
        self._name, self._step = name, step
        self._woken = threading.Event()
        self._lock = threading.Lock()
        self._is_running = False
        self._next_step_s = math.inf

    def wake(self, by_s: float = -math.inf) -> None:
        """Make sure that a step starts soon, or by the time *by_s* of the monotonic clock."""
        if (self._woken.is_set() or self._next_step_s <= by_s) and self._is_running:
            return
        with self._lock:
            self._woken.set()
            if not self._is_running:
                start_thread(self._name, self._run)
                self._is_running = True

    def _run(self) -> None:
        while True:
            self._next_step_s = math.inf
            self._woken.clear()
            wait_s = self._step()
            self._next_step_s = time.monotonic() + wait_s
            if self._woken.wait(min(wait_s, IDLE_S)) or wait_s < math.inf:
                continue
            with self._lock:
                if not self._woken.is_set():
                    self._is_running = False
                    return
