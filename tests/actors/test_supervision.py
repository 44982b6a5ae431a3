"""Tests for start order, restart strategies and limits, and graceful and forced shutdown."""

from typing import Any

import pytest
import trio
import trio.testing
from attrs import define
from structlog.testing import capture_logs

from dledger_py.actors import (
    Child,
    ChildSet,
    DynamicSupervisor,
    FailStop,
    Inbox,
    Restart,
    RestartsExhausted,
    Supervisor,
    fail_stop_in,
)
from dledger_py.actors.incarnation import State


@define
class Recorder:
    """An actor that records its slow start and stop, and raises any error that it receives."""

    name: str
    lifecycle: list[str]
    ready_after_s: float = 0.0
    stop_takes_s: float = 0.0

    async def run(self, inbox: Inbox[BaseException]) -> None:
        self.lifecycle.append(f"+{self.name}")
        await trio.sleep(self.ready_after_s)
        try:
            async for error in inbox:
                raise error
            await trio.sleep(self.stop_takes_s)
            self.lifecycle.append(f"-{self.name}")
        except trio.Cancelled:
            self.lifecycle.append(f"!{self.name}")
            raise

    def statistics(self) -> str:
        return f"record of {self.name}"


def recorder(name: str, lifecycle: list[str], **options: Any) -> Child[BaseException]:
    times = {key: options.pop(key) for key in ("ready_after_s", "stop_takes_s") if key in options}
    return Child(name, lambda: Recorder(name, lifecycle, **times), **options)


async def crash_and_complete(
    child: Child[BaseException], error: BaseException | None = None
) -> None:
    child.ref.tell_nowait(error or RuntimeError("boom"))
    await trio.testing.wait_all_tasks_blocked()


async def events_after_crash(victim: str, *, restart_of_c: Restart = Restart.ALWAYS) -> list[str]:
    """Crash `victim` once, and return the starts and stops of the children a, b and c."""
    lifecycle: list[str] = []
    children = {name: recorder(name, lifecycle) for name in "ab"}
    children["c"] = recorder("c", lifecycle, restart=restart_of_c)
    tree = Supervisor("tree", tuple(children.values()))
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        lifecycle.clear()
        await crash_and_complete(children[victim])
        seen = list(lifecycle)
        nursery.cancel_scope.cancel()
    return seen


async def test_children_start_in_order_and_stop_in_reverse(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    tree = Supervisor(
        "tree", [recorder(n, lifecycle, ready_after_s=1 / len(n)) for n in ("a", "bb", "ccc")]
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        started = list(lifecycle)
        nursery.cancel_scope.cancel()

    assert ["+a", "+bb", "+ccc"] == started
    assert ["-ccc", "-bb", "-a"] == lifecycle[3:]


async def test_the_next_child_waits_until_the_previous_one_is_ready(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    tree = Supervisor(
        "tree", [recorder("slow", lifecycle, ready_after_s=5.0), recorder("next", lifecycle)]
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tree.serve)
        await trio.sleep(4)
        before = list(lifecycle)
        await trio.sleep(2)
        nursery.cancel_scope.cancel()

    assert ["+slow"] == before
    assert ["+slow", "+next"] == lifecycle[:2]


async def test_actor_that_never_reads_its_inbox_reports_readiness_explicitly(
    autojump_clock: Any,
) -> None:
    class Ticker:
        async def run(self, inbox: Inbox[None]) -> None:
            inbox.ready()
            await inbox.wait_closed()

    tree = Supervisor("tree", [Child("ticker", Ticker)])
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        stopping_at = trio.current_time()
        nursery.cancel_scope.cancel()

    assert stopping_at == trio.current_time()


async def test_a_crash_restarts_only_the_child_that_crashed(autojump_clock: Any) -> None:
    assert ["+a"] == await events_after_crash("a")


async def test_a_child_that_is_never_restarted_stays_down(autojump_clock: Any) -> None:
    assert [] == await events_after_crash("c", restart_of_c=Restart.NEVER)


@pytest.mark.parametrize(
    "restart, returning, expected",
    [
        (Restart.ALWAYS, True, 2),
        (Restart.ALWAYS, False, 2),
        (Restart.NEVER, True, 1),
        (Restart.NEVER, False, 1),
    ],
)
async def test_child_is_restarted_according_to_its_restart_policy(
    restart: Restart, returning: bool, expected: int, autojump_clock: Any
) -> None:
    starts: list[None] = []

    class Once:
        async def run(self, inbox: Inbox[Any]) -> None:
            starts.append(None)
            if len(starts) == 1 and returning:
                return
            if len(starts) == 1:
                raise RuntimeError("boom")
            async for _ in inbox:
                pass

    tree = Supervisor("tree", [Child("once", Once, restart=restart)])
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert expected == len(starts)


async def test_too_many_restarts_stop_the_supervisor(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    child, witness = recorder("child", lifecycle), recorder("witness", lifecycle)
    tree = Supervisor("tree", [witness, child], max_restarts=2, period_s=10)

    with pytest.RaisesGroup(RestartsExhausted) as caught:
        async with trio.open_nursery() as nursery:
            await nursery.start(tree.serve)
            for number in range(3):
                await crash_and_complete(child, RuntimeError(str(number)))

    exhausted = caught.value.exceptions[0]
    assert "supervisor 'tree' gave up on child 'child': more than 2 restarts in 10 s" == str(
        exhausted
    )
    assert "RuntimeError('2')" == repr(exhausted.__cause__)
    assert ["+witness", "+child", "+child", "+child", "-witness"] == lifecycle


async def test_restarts_spread_over_time_do_not_exceed_the_limit(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    child = recorder("child", lifecycle)
    tree = Supervisor("tree", [child], max_restarts=2, period_s=10)
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        for _ in range(6):
            await crash_and_complete(child)
            await trio.sleep(6)
        nursery.cancel_scope.cancel()

    assert 6 == tree.statistics().restarts


async def test_child_that_cannot_start_exceeds_the_restart_limit(autojump_clock: Any) -> None:
    def make() -> Recorder:
        raise OSError("port taken")

    with pytest.RaisesGroup(RestartsExhausted) as caught:
        async with trio.open_nursery() as nursery:
            await nursery.start(Supervisor("tree", [Child("server", make)]).serve)

    assert isinstance(caught.value.exceptions[0].__cause__, OSError)


async def test_actor_is_cancelled_after_its_grace_period(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    tree = Supervisor(
        "tree",
        [
            recorder("quick", lifecycle, stop_takes_s=2.0, grace_s=3.0),
            recorder("slow", lifecycle, stop_takes_s=60.0, grace_s=3.0),
        ],
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        stopping_at = trio.current_time()
        nursery.cancel_scope.cancel()

    assert ["!slow", "-quick"] == lifecycle[2:]
    assert 5.0 == pytest.approx(trio.current_time() - stopping_at)


async def test_trees_nest_and_refs_survive_the_restart_of_a_subtree(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    leaf = recorder("leaf", lifecycle)
    inner = Child("inner", lambda: Supervisor("inner", (leaf,), max_restarts=0))
    outer = Supervisor("outer", (inner, recorder("last", lifecycle)))
    async with trio.open_nursery() as nursery:
        await nursery.start(outer.serve)
        # This exceeds the restart limit of `inner`, so `outer` restarts it.
        await crash_and_complete(leaf)
        await crash_and_complete(leaf)
        seen = list(lifecycle)
        nursery.cancel_scope.cancel()

    assert ["+leaf", "+last", "+leaf", "+leaf"] == seen


async def test_nested_supervisor_gets_the_combined_grace_period_of_its_children(
    autojump_clock: Any,
) -> None:
    lifecycle: list[str] = []
    leaf = recorder("leaf", lifecycle, stop_takes_s=30.0, grace_s=40.0)
    inner = Child("inner", lambda: Supervisor("inner", (leaf,)), grace_s=1.0)
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("outer", (inner,)).serve)
        nursery.cancel_scope.cancel()

    assert ["+leaf", "-leaf"] == lifecycle


@pytest.mark.parametrize(
    "wrap",
    [
        lambda stop: stop,
        lambda stop: ExceptionGroup("nursery", [ValueError(), ExceptionGroup("inner", [stop])]),
    ],
    ids=["bare", "in groups"],
)
async def test_fail_stop_propagates_through_every_supervisor(
    wrap: Any, autojump_clock: Any
) -> None:
    lifecycle: list[str] = []
    leaf = recorder("leaf", lifecycle)
    sibling = recorder("sibling", lifecycle, stop_takes_s=60.0, grace_s=100.0)
    inner = Child("inner", lambda: Supervisor("inner", (sibling, leaf)))
    witness = recorder("witness", lifecycle, stop_takes_s=60.0, grace_s=100.0)
    stop = FailStop("segment 0: the disk is gone")
    start = trio.current_time()

    with pytest.RaisesGroup(pytest.RaisesExc(FailStop, check=lambda error: error is stop)):
        async with trio.open_nursery() as nursery:
            await nursery.start(Supervisor("outer", (witness, inner)).serve)
            await crash_and_complete(leaf, wrap(stop))

    assert ["+witness", "+sibling", "+leaf", "!sibling", "!witness"] == lifecycle
    assert start == trio.current_time(), "siblings of a fail-stop are not given time to drain"


@pytest.mark.parametrize("is_recoverable", [False, True])
async def test_no_child_starts_after_a_fail_stop_during_startup(is_recoverable: bool) -> None:
    stop = FailStop("the log is damaged")
    stop.is_recoverable = is_recoverable

    class FailsToStart:
        async def run(self, inbox: Inbox[Any]) -> None:
            raise stop

    lifecycle: list[str] = []
    with capture_logs() as events, pytest.raises(FailStop):
        await Supervisor(
            "tree", [Child("first", FailsToStart), recorder("next", lifecycle)]
        ).serve()

    assert [] == lifecycle
    assert ("warning" if is_recoverable else "error") == events[0]["log_level"]


async def test_fail_stop_during_graceful_shutdown_still_stops_the_process(
    autojump_clock: Any,
) -> None:
    class FailsWhileStopping:
        async def run(self, inbox: Inbox[Any]) -> None:
            async for _ in inbox:
                pass
            raise FailStop("the last batch was lost")

    with pytest.RaisesGroup(FailStop):
        async with trio.open_nursery() as nursery:
            await nursery.start(Supervisor("tree", [Child("writer", FailsWhileStopping)]).serve)
            nursery.cancel_scope.cancel()


def test_fail_stop_is_found_in_nested_exception_groups() -> None:
    stop = FailStop("x")

    assert stop is fail_stop_in(BaseExceptionGroup("", [KeyError(), ExceptionGroup("", [stop])]))
    assert fail_stop_in(ExceptionGroup("", [KeyError()])) is None


async def test_interrupt_is_not_treated_as_a_crash(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    child = recorder("child", lifecycle)
    with pytest.RaisesGroup(KeyboardInterrupt):
        async with trio.open_nursery() as nursery:
            await nursery.start(Supervisor("tree", [child]).serve)
            await crash_and_complete(child, KeyboardInterrupt())

    assert ["+child"] == lifecycle


async def test_shutdown_interrupts_a_hung_startup(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    hanging = recorder("hanging", lifecycle, ready_after_s=1e9, grace_s=1.0)
    with trio.move_on_after(10):
        await Supervisor("tree", [recorder("first", lifecycle), hanging]).serve()

    assert ["+first", "+hanging", "-first"] == lifecycle


async def test_a_dynamic_supervisor_starts_restarts_and_stops_children(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    children, a = ChildSet(), recorder("a", lifecycle)
    children.add(a)
    tree = Supervisor("tree", [Child("peers", lambda: DynamicSupervisor("peers", children))])
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        for _ in range(2):  # The second child replaces the first.
            children.add(recorder("b", lifecycle))
            await trio.testing.wait_all_tasks_blocked()
        await crash_and_complete(a)
        children.remove("b")
        await trio.testing.wait_all_tasks_blocked()
        names = [node.name for node in tree.tree().children[0].children]
        nursery.cancel_scope.cancel()

    assert ["+a", "+b", "-b", "+b", "+a", "-b", "-a"] == lifecycle
    assert ["a"] == names


async def test_a_restarted_dynamic_supervisor_starts_its_children_again(
    autojump_clock: Any,
) -> None:
    lifecycle: list[str] = []
    children, a = ChildSet(), recorder("a", lifecycle)
    children.add(a)
    children.add(recorder("b", lifecycle))
    peers = Child("peers", lambda: DynamicSupervisor("peers", children, max_restarts=0))
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("tree", [peers]).serve)
        await trio.testing.wait_all_tasks_blocked()
        await crash_and_complete(a)
        nursery.cancel_scope.cancel()

    assert ["+a", "+b", "-b", "+a", "+b", "-b", "-a"] == lifecycle


async def test_the_tree_shows_every_child(autojump_clock: Any) -> None:
    lifecycle: list[str] = []
    leaf = recorder("leaf", lifecycle)
    tree = Supervisor("outer", [Child("inner", lambda: Supervisor("inner", (leaf,)))])
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        await crash_and_complete(leaf)
        inner = tree.tree().children[0]
        nursery.cancel_scope.cancel()

    shown = inner.children[0]
    assert ("inner", "leaf") == (inner.name, shown.name)
    assert State.RUNNING is shown.state
    assert 2 == shown.incarnations
    assert 1 == shown.messages_taken
    assert "record of leaf" == shown.statistics
    assert State.STOPPED is tree.tree().children[0].state
