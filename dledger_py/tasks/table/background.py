"""A thread that exists only while there is work, so that an idle process keeps nothing open.

Invariant: a fork waits for the steps in progress. The application does not know about them, and its
child would inherit their locks, such as those of Python's imports and of SQLite, forever.
"""

import math
import os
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

FORK_WAIT_S: Final = 5.0
"""After this, a fork proceeds anyway, because a step may be waiting for the forking thread."""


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
        self._stepping = threading.Lock()
        _step_locks.append(self._stepping)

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
            with self._stepping:
                wait_s = self._step()
            self._next_step_s = time.monotonic() + wait_s
            if self._woken.wait(min(wait_s, IDLE_S)) or wait_s < math.inf:
                continue
            with self._lock:
                if not self._woken.is_set():
                    self._is_running = False
                    return


_step_locks: list[threading.Lock] = []
_held_for_fork: dict[int, list[threading.Lock]] = {}
"""The locks that each forking thread has acquired."""


def _pause_steps() -> None:
    deadline_s = time.monotonic() + FORK_WAIT_S
    held = _held_for_fork[threading.get_ident()] = []
    held.extend(  # If Ctrl-C interrupts this, the locks that were acquired are still released.
        lock for lock in _step_locks if lock.acquire(timeout=max(0, deadline_s - time.monotonic()))
    )


def _resume_steps() -> None:
    for lock in _held_for_fork.pop(threading.get_ident(), ()):
        lock.release()


if hasattr(os, "register_at_fork"):  # The child has none of the threads, and starts its own.
    os.register_at_fork(
        before=_pause_steps, after_in_parent=_resume_steps, after_in_child=_step_locks.clear
    )
