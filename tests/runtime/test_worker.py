"""The event loop waits for a worker thread, but only for a limited time."""

import threading

import pytest
import trio

from dledger_py.runtime import reactor
from dledger_py.runtime.host import RealWorker


@pytest.mark.parametrize("has_reactor", [False, True])
def test_each_callback_runs_once_on_the_event_loop_whether_on_time_or_late(has_reactor) -> None:
    trio.run(check_callbacks, has_reactor)


@pytest.mark.parametrize("has_reactor", [False, True])
def test_callbacks_keep_their_order_and_fail_after_the_run(has_reactor) -> None:
    worker, calls = RealWorker("test"), []

    def work():
        yield None
        for number in range(2000):  # The wake-ups overflow a socket's buffer.
            worker.call_soon(calls.append, number)

    async def main() -> None:
        assert not has_reactor or reactor.install()
        done = trio.Event()
        worker.start(work())
        worker.put("start")
        for thread in threading.enumerate():
            if thread.name == "test":
                thread.join(60)
        worker.call_soon(done.set)
        with trio.fail_after(60):
            await done.wait()

    trio.run(main)

    assert list(range(2000)) == calls
    with pytest.raises(trio.RunFinishedError):
        worker.call_soon(print)


async def check_callbacks(has_reactor: bool) -> None:
    assert not has_reactor or reactor.install()
    worker, disk = RealWorker("test"), threading.Event()
    report, reports = trio.open_memory_channel(10)

    def work():
        while item := (yield None):
            disk.wait()
            worker.call_soon(report.send_nowait, item)

    worker.start(work())
    worker.put_and_wait("late", 0.001)
    disk.set()
    with trio.fail_after(60):
        assert "late" == await reports.receive()
        for number in range(1, 200):  # The thread races with the timeout.
            worker.put_and_wait(number, number / 2e6)
            assert number == await reports.receive()
    worker.put_and_wait("in time", 60)
    worker.put("")

    assert "in time" == reports.receive_nowait()
