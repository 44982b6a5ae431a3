"""Tests for supervised tasks."""

import trio
import trio.testing
from attrs import define, field

from dledger_py.actors import Child, SharedNursery, SupervisedTask, Supervisor


@define(eq=False)
class Task(SupervisedTask):
    """A task that crashes a given number of times and then waits."""

    crashes: int
    runs: int = 0
    waits: trio.Event = field(factory=trio.Event)
    ended: str = ""

    async def work(self) -> None:
        self.runs += 1
        if self.runs <= self.crashes:
            raise ValueError("crash")
        self.waits.set()
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            self.ended = "cancelled"
            raise


async def test_task_is_restarted_after_a_crash_and_cancelled_at_shutdown() -> None:
    task = Task(crashes=1)
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("s", (Child("task", lambda: task),)).serve)
        await task.waits.wait()
        nursery.cancel_scope.cancel()

    assert (2, "cancelled") == (task.runs, task.ended)


async def test_finished_task_waits_for_shutdown() -> None:
    class Short(SupervisedTask):
        runs = 0

        async def work(self) -> None:
            self.runs += 1

    task = Short()
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("s", (Child("task", lambda: task),)).serve)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert 1 == task.runs


async def test_a_shared_nursery_accepts_tasks_for_as_long_as_it_is_offered() -> None:
    shared, started = SharedNursery(), 0

    async def own(task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        with trio.CancelScope() as scope:
            async with shared.open():
                task_status.started(scope)
                await trio.sleep_forever()

    for steps in 10 * list(range(5)):  # Trio runs the tasks of one step in a random order.
        async with trio.open_nursery() as nursery:
            scope = await nursery.start(own)
            scope.cancel()
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            if shared.current is not None:
                shared.current.start_soon(trio.lowlevel.checkpoint)
                started += 1
        assert shared.current is None

    assert started >= 10
