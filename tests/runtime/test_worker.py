"""The event loop waits for a worker thread, but only for a limited time."""

import threading

import trio

from dledger_py.runtime.host import RealWorker


async def test_each_callback_runs_once_on_the_event_loop_whether_on_time_or_late() -> None:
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
