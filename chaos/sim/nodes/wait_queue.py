"""Suspends tasks that wait for simulated events, and wakes them if their process dies."""

import outcome
import trio
from attrs import define, field

from chaos.doubles.fault_injection import PowerCut

ANYTHING = -1
"""An event mask that matches every event."""


@define(eq=False)
class WaitingTasks:
    """The waiting tasks of one process, tracked so that all can be woken if the process dies."""

    _tasks: dict[trio.lowlevel.Task, tuple[WaitQueue, int]] = field(factory=dict)

    def add(self, task: trio.lowlevel.Task, queue: WaitQueue) -> None:
        self._tasks[task] = (queue, 0)

    def remove(self, task: trio.lowlevel.Task) -> None:
        self._tasks.pop(task, None)

    def end_all(self) -> None:
        """Wake every task with a PowerCut exception."""
        tasks, self._tasks = self._tasks, {}
        for task, (queue, _) in tasks.items():
            queue.forget(task)
            trio.lowlevel.reschedule(task, outcome.Error(PowerCut()))


@define(eq=False)
class WaitQueue:
    """The tasks that are waiting for one socket, poller or timer to become ready."""

    _tasks: dict[trio.lowlevel.Task, tuple[int, WaitingTasks]] = field(factory=dict)

    def __bool__(self) -> bool:
        return bool(self._tasks)

    async def wait(
        self, waiting_tasks: WaitingTasks, mask: int = ANYTHING, *, cancellable: bool = True
    ) -> None:
        """Wait for one of the events in `mask`. Raise PowerCut if the process dies."""
        task = trio.lowlevel.current_task()
        self._tasks[task] = (mask, waiting_tasks)
        waiting_tasks.add(task, self)

        def abort(_raise: object) -> trio.lowlevel.Abort:
            if not cancellable:
                return trio.lowlevel.Abort.FAILED
            self.forget(task)
            waiting_tasks.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def wake(self, events: int = ANYTHING) -> None:
        for task, (mask, waiting_tasks) in list(self._tasks.items()):
            if mask & events:
                self.forget(task)
                waiting_tasks.remove(task)
                trio.lowlevel.reschedule(task)

    def forget(self, task: trio.lowlevel.Task) -> None:
        self._tasks.pop(task, None)
