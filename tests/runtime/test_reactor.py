"""The reactor's callbacks behave as if their task had made the calls, with or without `install`."""

import socket
from collections.abc import Iterator
from contextvars import ContextVar

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dledger_py.runtime import reactor
from dledger_py.runtime.host import RealHost

pytestmark = pytest.mark.parametrize("installed", [True, False], ids=["installed", "plain"])

OWNER: ContextVar[str] = ContextVar("owner", default="")


def run(installed: bool, main) -> None:
    async def with_reactor() -> None:
        assert not installed or reactor.install(), "the reactor does not fit this version of Trio"
        with trio.fail_after(20):
            await main()

    trio.run(with_reactor)


@pytest.fixture
def readable() -> Iterator[socket.socket]:
    """A socket from which the bytes `abc` can be read."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.send(b"abc")
        yield ours


def test_callback_runs_as_its_task_until_it_returns_false(installed, readable):
    calls = []

    def read() -> bool:
        calls.append((readable.recv(1), OWNER.get(), trio.lowlevel.current_task()))
        return len(calls) < 2

    async def main() -> None:
        OWNER.set("reader")
        await reactor.while_readable(RealHost(), readable, read)
        task = trio.lowlevel.current_task()
        assert [(b"a", "reader", task), (b"b", "reader", task)] == calls

    run(installed, main)


def test_installed_reactor_does_not_wake_the_task(installed, readable):
    steps = []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task) -> None:
            steps.append(task)

    async def main() -> None:
        trio.lowlevel.add_instrument(Steps())
        await reactor.while_readable(RealHost(), readable, lambda: readable.recv(1) != b"c")
        assert (1 if installed else 3) == steps.count(trio.lowlevel.current_task())

    run(installed, main)


def test_exception_is_raised_in_the_task(installed, readable):
    def fail():
        raise LookupError

    async def main() -> None:
        with pytest.raises(LookupError):
            await reactor.while_readable(RealHost(), readable, fail)
        with pytest.raises(LookupError):
            await reactor.repeat(0, fail)

    run(installed, main)


def test_exception_survives_a_cancellation_by_the_same_callback(installed, readable):
    async def main() -> None:
        def cancel_and_fail():
            scope.cancel()
            raise LookupError

        with pytest.raises(LookupError), trio.CancelScope() as scope:
            await reactor.while_readable(RealHost(), readable, cancel_and_fail)

    run(installed, main)


def test_callback_is_not_called_after_another_one_has_cancelled_its_task(installed, readable):
    calls = []

    async def main() -> None:
        def cancel_all() -> bool:
            calls.append("read")
            nursery.cancel_scope.cancel()
            return True

        with readable.dup() as other:
            async with trio.open_nursery() as nursery:
                for sock in (readable, other):
                    nursery.start_soon(reactor.while_readable, RealHost(), sock, cancel_all)

    run(installed, main)

    assert ["read"] == calls


def test_socket_can_move_between_trio_and_the_reactor(installed, readable):
    async def main() -> None:
        for _ in range(2):
            await trio.lowlevel.wait_readable(readable)
            await reactor.while_readable(RealHost(), readable, lambda: not readable.recv(1))
        await trio.lowlevel.wait_readable(readable)
        assert b"c" == readable.recv(1)

    run(installed, main)


def test_busy_socket_starves_no_task_timer_thread_or_deadline(installed, readable):
    async def main() -> None:
        woken, scope, calls = trio.Event(), trio.CancelScope(), []

        def read() -> bool:  # The socket stays readable.
            calls.append(None)
            if len(calls) == 3:
                woken.set()
            return True

        async with trio.open_nursery() as nursery:
            nursery.start_soon(reactor.while_readable, RealHost(), readable, read)
            await woken.wait()
            assert len(calls) <= 4
            await reactor.sleep(0)
            await trio.to_thread.run_sync(int)
            with scope:
                nursery.start_soon(reactor.repeat, 0, lambda: setattr(scope, "deadline", 0) or 1e99)
                await trio.sleep_forever()
            nursery.cancel_scope.cancel()

    run(installed, main)


def test_timer_is_called_at_each_deadline_that_it_returns(installed):
    lateness_s = []

    async def main() -> None:
        deadlines = [trio.current_time() + step * 1e-4 for step in (3, 2, 1)]

        def call() -> float | None:
            lateness_s.append(trio.current_time() - deadlines.pop())
            return deadlines[-1] if deadlines else None

        await reactor.repeat(deadlines[-1], call)

    run(installed, main)

    assert 3 == len(lateness_s)
    assert min(lateness_s) > -1e-5


def test_signal_causes_one_later_call_however_often_it_is_set(installed):
    signal, calls, steps = reactor.Signal(), [], []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task) -> None:
            steps.append(task)

    async def main() -> None:
        async def serve() -> None:
            OWNER.set("server")
            await signal.serve(lambda: calls.append(OWNER.get()))

        signal.set()  # This is not lost, although no task is serving the signal yet.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            await wait_all_tasks_blocked()
            trio.lowlevel.add_instrument(Steps())
            signal.set()
            signal.set()
            assert ["server"] == calls
            await wait_all_tasks_blocked()
            assert ["server", "server"] == calls
            assert (not installed) == any(task in nursery.child_tasks for task in steps)
            nursery.cancel_scope.cancel()
        signal.set()
        await wait_all_tasks_blocked()
        assert 2 == len(calls)

    run(installed, main)


def test_signal_that_sets_itself_starves_no_task_or_socket(installed, readable):
    signal, calls = reactor.Signal(), []

    def call() -> None:
        calls.append(None)
        signal.set()

    async def main() -> None:
        signal.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(signal.serve, call)
            await reactor.while_readable(RealHost(), readable, lambda: readable.recv(1) != b"c")
            nursery.cancel_scope.cancel()

    run(installed, main)

    assert 0 < len(calls) <= 10
