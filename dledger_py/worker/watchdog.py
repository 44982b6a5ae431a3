"""Ends a process whose event loop is frozen past the time limit of a running handler.

A frozen event loop cannot enforce a time limit, and neither can a Python thread if the handler
holds the GIL. The timer of `faulthandler` runs in a C thread, which prints the tracebacks of all
threads and exits with status 1.

Invariants:

* While handlers run, the timer is set for the shortest of their time limits.
* Setting the timer starts a thread, so it is not done for each call. Between calls, the timer stays
  set until the next `reset`, or until a handler with a different limit starts.
"""

import faulthandler
import math
from typing import Final

from attrs import define, field

from dledger_py.worker.handlers import Handler

FREEZE_MARGIN_S: Final = 5.0
"""The time that is added to a limit. It covers the interval between resets, and a busy machine."""

_LIMIT_S_MAX: Final = 30 * 86_400.0
"""Longer limits are not enforced, because they would overflow the timer on Windows."""

_STDERR: Final = 2  # The application may have replaced `sys.stderr` with a non-file object.


@define(eq=False)
class Watchdog:
    """The process's timer. Only the event loop calls the methods."""

    _running: dict[Handler, float] = field(factory=dict, init=False)
    """The time limit of each handler that has a call in progress."""
    _limit_s: float = field(default=math.inf, init=False)
    _is_final: bool = field(default=False, init=False)

    def add(self, handler: Handler) -> None:
        """Note that *handler* has calls in progress."""
        self._running[handler] = handler.timeout_s or math.inf
        if min(self._running.values()) != self._limit_s:
            self.reset()

    def remove(self, handler: Handler) -> None:
        """Note that *handler* has no more calls in progress."""
        del self._running[handler]
        if self._running and min(self._running.values()) != self._limit_s:
            self.reset()

    def reset(self) -> None:
        """Restart the timer. Call this periodically, to show that the event loop is running."""
        if self._is_final:
            return
        was_set = self._limit_s <= _LIMIT_S_MAX
        self._limit_s = min(self._running.values(), default=math.inf)
        if self._limit_s <= _LIMIT_S_MAX:
            timeout_s = self._limit_s + FREEZE_MARGIN_S
            faulthandler.dump_traceback_later(timeout_s, exit=True, file=_STDERR)
        elif was_set:
            faulthandler.cancel_dump_traceback_later()

    def end_process(self, after_s: float) -> None:
        """Set the timer for the last time, so that the process ends whatever its threads do."""
        if not self._is_final:
            self._is_final = True
            faulthandler.dump_traceback_later(after_s, exit=True, file=_STDERR)
