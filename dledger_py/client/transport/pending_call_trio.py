"""The Trio implementation of `pending_call`. No other client module imports Trio."""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Any

import outcome
import trio
from trio.lowlevel import current_task, reschedule, wait_task_rescheduled

from dledger_py.remoting.wire.frame import Frame

Event = trio.Event
CancelScope = trio.CancelScope
create_task_group = trio.open_nursery


def clock() -> Callable[[], float]:
    """Return the current run's clock function, which may belong to a mock clock."""
    return trio.lowlevel.current_clock().current_time


def scheduler() -> Callable[[Callable[[], object]], object]:
    """Return the current run's function that schedules a callback from any thread."""
    return trio.lowlevel.current_trio_token().run_sync_soon


class Call:
    """A `PendingCall` that is based on Trio's low-level task scheduling."""

    __slots__ = ("_task", "deadline", "due", "sent_at")

    def __init__(self, sent_at: float, due: float, deadline: float = inf) -> None:
        self.sent_at = sent_at
        self.due = due
        self.deadline = deadline
        self._task: trio.lowlevel.Task | None = None

    def wait(self) -> Awaitable[Frame]:
        self._task = current_task()
        return wait_task_rescheduled(self._abort)  # noqa: ASYNC105 - the caller awaits it

    def set_response(self, frame: Frame) -> None:
        self._wake(outcome.Value(frame))

    def fail(self, error: Exception) -> None:
        self._wake(outcome.Error(error))

    def _wake(self, result: outcome.Outcome[Any]) -> None:
        task = self._task
        if task is not None:
            self._task = None
            reschedule(task, result)

    def _abort(self, raise_cancel: Callable[[], Any]) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED
