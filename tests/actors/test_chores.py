from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise

import pytest
import trio
from attrs import define, field
from structlog.testing import capture_logs
from trio.testing import wait_all_tasks_blocked

from dledger_py.actors import (
    Chore,
    ChoreTask,
    FailStop,
    FunctionTask,
    Signal,
    Supervisor,
    chore_branch,
)
from dledger_py.actors.crash_series import LONGEST_PAUSE_S, RECOVERY_MAX_S, RECOVERY_S


@define(eq=False)
class Divider(ChoreTask):
    """Crashes when the signal's number is zero."""

    numbers: Signal
    results: list = field(factory=list)

    def subscribe(self):
        self.listen(self.numbers, lambda number: self.results.append(12 // number))

    async def work(self):
        await trio.sleep_forever()


@asynccontextmanager
async def running(*chores, on_crash=lambda: None):
    """Run the chores, and yield a function that returns their tree nodes by name."""
    supervisor = Supervisor("server", [chore_branch("chores", chores, on_crash)], max_restarts=0)
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.serve)
        yield lambda: {node.name: node for node in supervisor.tree().children[0].children}
        nursery.cancel_scope.cancel()


async def test_a_crash_in_a_subscriber_replaces_only_its_own_task(autojump_clock):
    numbers, heard = Signal(), []
    divider = Chore("divider", partial(Divider, numbers))
    other = Chore("other", partial(FunctionTask, trio.sleep_forever))
    numbers.subscribe(heard.append)
    async with running(divider, other) as nodes:
        crashed, bystander = divider.current, other.current
        for number in (4, 0, 3):
            numbers.publish(number)
        await wait_all_tasks_blocked()
        assert "backing off" == nodes()["divider"].state.value
        await trio.sleep(1)
        numbers.publish(2)

        assert [4, 0, 3, 2] == heard
        assert ([3], [6]) == (crashed.results, divider.current.results)
        assert bystander is other.current
        assert [2, 1] == [node.incarnations for node in nodes().values()]
        assert nodes()["divider"].last_error.startswith("ZeroDivisionError")
        assert 2 == len(numbers._subscribers)


async def test_a_chore_that_always_crashes_backs_off_and_is_never_given_up(autojump_clock):
    starts, failing = [], []

    async def crash():
        starts.append(trio.current_time())
        raise RuntimeError("a bug")

    chore = Chore("buggy", partial(FunctionTask, crash))
    async with running(chore, on_crash=lambda: failing.append(chore.is_failing)) as nodes:
        with capture_logs():
            await trio.sleep(3600)
        assert nodes()["buggy"].is_failing

    pauses = [later - earlier for earlier, later in pairwise(starts)]
    assert pytest.approx([0.1, 0.2, 0.4]) == pauses[:3]
    assert pytest.approx([LONGEST_PAUSE_S] * 2) == [pauses[-1], max(pauses)]
    assert [False, False, True, True] == failing[:4]


async def test_a_chore_recovers_once_it_has_stopped_crashing(autojump_clock):
    numbers = Signal()
    chore = Chore("divider", partial(Divider, numbers))
    async with running(chore):
        for _ in range(3):
            numbers.publish(0)
            await trio.sleep(10)
        assert chore.is_failing
        await trio.sleep(RECOVERY_S)
        assert not chore.is_failing

        numbers.publish(0)
        await wait_all_tasks_blocked()
        assert not chore.is_failing


async def test_a_chore_that_fails_again_needs_longer_to_recover(autojump_clock):
    numbers = Signal()
    chore = Chore("divider", partial(Divider, numbers))
    async with running(chore):
        for factor, rest_s in ((1, 0), (4, 0), (16, RECOVERY_MAX_S), (1, 0)):
            for _ in range(3):
                numbers.publish(0)
                await trio.sleep(1)
            await trio.sleep(factor * RECOVERY_S - 2)
            assert chore.is_failing
            await trio.sleep(2)
            assert not chore.is_failing
            await trio.sleep(rest_s)


async def test_an_exception_in_a_call_from_the_core_crashes_the_chore(autojump_clock):
    chore = Chore("idler", partial(FunctionTask, trio.sleep_forever))
    async with running(chore) as nodes:
        assert chore.current is chore.call(lambda task: task, None)
        assert "default" == chore.call(lambda _task: 1 / 0, "default")
        await trio.sleep(1)
        assert 2 == nodes()["idler"].incarnations


async def test_a_task_whose_callback_has_crashed_before_its_start_does_no_work(autojump_clock):
    workers = []

    async def work():
        workers.append(chore.current)

    chore = Chore("worker", partial(FunctionTask, work))
    chore.call(lambda _task: 1 / 0, None)
    async with running(chore):
        await trio.sleep(1)
        assert [chore.current] == workers


async def test_a_fatal_error_in_a_chore_stops_the_tree(autojump_clock):
    async def fail():
        raise FailStop("the log is corrupt")

    branch = chore_branch("chores", [Chore("reader", partial(FunctionTask, fail))])
    with pytest.raises(FailStop, match="the log is corrupt"):
        await Supervisor("server", [branch], max_restarts=0).serve()
