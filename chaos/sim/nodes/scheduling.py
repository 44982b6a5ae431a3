"""A deterministic event loop, built from Trio with a seeded task order and a simulated clock.

Invariants:
- Runnable tasks are sorted by age and then shuffled using the seed. The order does not depend on
  memory addresses or hashes, so it is the same in every process.
- Nothing waits in real time. There are no threads or open sockets, so the clock jumps to the next
  deadline whenever no task can run.
- A paused process's tasks do not run. Their wake-ups are deferred until the pause ends, as with
  SIGSTOP and SIGCONT.

Trio has no public API for this (python-trio/trio#2675). Only this module uses Trio's private names,
and only with releases that are known to work.
"""

import gc
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from heapq import heappop, heappush
from random import Random
from typing import Any, NoReturn

import trio
from attrs import define
from trio._core import _run as scheduler

TESTED_TRIO_RELEASES = ("0.35.",)
"""The Trio releases whose private names have been checked."""

assert trio.__version__.startswith(TESTED_TRIO_RELEASES), (
    f"trio {trio.__version__} is untested; check it and add it to TESTED_TRIO_RELEASES"
)


class Tasks:
    """The tasks of one process, which can be paused together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.paused = False
        self.is_dead = False
        self._deferred_tasks: list[trio.lowlevel.Task] = []
        self._calls: list[Callable[[], None]] = []

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        deferred_tasks, self._deferred_tasks = self._deferred_tasks, []
        scheduler.GLOBAL_RUN_CONTEXT.runner.runq.extend(deferred_tasks)
        calls, self._calls = self._calls, []
        for call in calls:
            call()

    def defer(self, task: trio.lowlevel.Task) -> None:
        self._deferred_tasks.append(task)

    def defer_call(self, call: Callable[[], None]) -> None:
        """Defer this call until the pause ends."""
        self._calls.append(call)


TASKS: ContextVar[Tasks] = ContextVar("TASKS")
"""The process to which the current task belongs. Child tasks inherit it."""


class Agenda:
    """The queue of scheduled events that occur outside the simulated processes.

    The clock runs these events between iterations of the event loop. An event that wakes no task
    therefore needs no iteration, and an event that wakes a task needs only one.
    """

    def __init__(self) -> None:
        self.now = 0.0
        # Any: the arguments of the scheduled call.
        self._calls: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0

    def at(self, at_s: float, call: Callable[..., None], *args: Any) -> None:
        self._sequence += 1
        heappush(self._calls, (at_s, self._sequence, call, args))

    def advance(self, runner: scheduler.Runner) -> None:
        """Advance the time until a task can run or a deadline is due."""
        deadline = runner.deadlines.next_deadline()
        calls = self._calls
        while not runner.runq and calls and calls[0][0] <= deadline:
            self.now = max(self.now, calls[0][0])
            while calls and calls[0][0] <= self.now:
                _, _, call, args = heappop(calls)
                call(*args)
            deadline = runner.deadlines.next_deadline()
        if not runner.runq:
            assert deadline < float("inf"), "deadlock: no task can run, and nothing is scheduled"
            self.now = max(self.now, deadline)


@define(eq=False)
class Clock(trio.abc.Clock):
    """A clock that stands still until no task can run, and then jumps to the next event.

    Trio's MockClock needs a further iteration of the event loop for each jump.
    """

    agenda: Agenda

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.agenda.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        if not runner.entry_queue.queue:  # Trio uses this queue while it shuts down.
            self.agenda.advance(runner)
        return 0.0


def run[T](main: Callable[..., Awaitable[T]], *args: Any, seed: str) -> T:
    """Run `main` like `trio.run`, but deterministically, with the agenda as its first argument."""
    agenda = Agenda()
    with _seeded(seed), _pausable(), _rare_collections():
        return trio.run(main, agenda, *args, clock=Clock(agenda))


@contextmanager
def _seeded(seed: str) -> Iterator[None]:
    before = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r.getstate()
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
    scheduler._r.seed(f"{seed}/scheduler")
    try:
        yield
    finally:
        scheduler._ALLOW_DETERMINISTIC_SCHEDULING = before[0]  # type: ignore[misc]
        scheduler._r.setstate(before[1])


@contextmanager
def _pausable() -> Iterator[None]:
    """Remove the tasks of a paused process from the run queue as soon as they are scheduled."""
    reschedule = scheduler.Runner.reschedule

    def reschedule_or_defer(runner: scheduler.Runner, task: trio.lowlevel.Task, *args: Any) -> None:
        reschedule(runner, task, *args)
        tasks = task.context.get(TASKS)
        if tasks is not None and tasks.paused:
            last_task = runner.runq.pop()
            assert last_task is task
            tasks.defer(task)

    scheduler.Runner.reschedule = reschedule_or_defer  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        scheduler.Runner.reschedule = reschedule  # type: ignore[method-assign]


@contextmanager
def _rare_collections() -> Iterator[None]:
    """Collect garbage rarely, because most of a run's objects live until it ends."""
    thresholds = gc.get_threshold()
    gc.set_threshold(200_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def child_tasks(parent: trio.lowlevel.Task) -> list[trio.lowlevel.Task]:
    """Return the tasks in a task's nurseries, oldest first."""
    tasks = (task for nursery in parent.child_nurseries for task in nursery.child_tasks)
    return sorted(tasks, key=lambda task: task._counter)


def raise_in(task: trio.lowlevel.Task, error: Exception) -> bool:
    """Raise an exception where a task waits, in the way that Trio delivers KeyboardInterrupt.

    Return False if the task is about to run, or if its wait cannot be cancelled.
    """
    is_raised = False

    def raise_error() -> NoReturn:
        nonlocal is_raised
        is_raised = True
        raise error

    if task._abort_func is not None:
        task._attempt_abort(raise_error)
    return is_raised


def random_source(seed: str, name: str) -> Random:
    """Return a separate random generator for `name`.

    Drawing an extra number from one generator does not affect the others.
    """
    return Random(f"{seed}/{name}")
