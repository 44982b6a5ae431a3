"""Tests of the supervisor of `group_count`, with small programs in place of the brokers."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from dledger_py.cluster.processes import ProcessId
from tests.polling import block_until

PROGRAM = """
import functools, os, sys, structlog, trio
from dledger_py.runtime import logs, process, supervisor

log = structlog.get_logger()

async def serve(plan):
    if plan.isdecimal():
        os._exit(int(plan))
    try:
        if plan != "silent":
            process.announce_ready()
        with trio.open_signal_receiver(28) as orders:  # SIGWINCH
            log.info("test.obeying", pid=os.getpid())
            await anext(orders)
        os._exit(78)
    finally:
        log.info("test.stopping")
        if plan == "slow":
            with trio.CancelScope(shield=True), trio.open_signal_receiver(28) as orders:
                log.info("test.lingering")
                await anext(orders)
        log.info("test.stopped")

logs.configure()
plans = dict(zip("ab", sys.argv[1:]))
sys.exit(supervisor.supervise({
    group: functools.partial(process.run, serve, plan, supervised=True)
    for group, plan in plans.items()
}))
"""


class Service:
    def __init__(self, popen, log_path):
        self.popen, self.log_path = popen, log_path

    def lines(self, event, group):
        lines = map(json.loads, self.log_path.read_text().split("\n")[:-1])
        return [line for line in lines if (line["event"], line.get("group")) == (event, group)]

    def wait(self, event, group, count=1):
        block_until(lambda: len(self.lines(event, group)) >= count, f"{event} of {group}")
        return self.lines(event, group)[count - 1]

    def child(self, group, count=1):
        return ProcessId.of(self.wait("test.obeying", group, count)["pid"])


@contextmanager
def service(tmp_path, *plans, ready_fd=None):
    with (tmp_path / "log").open("w") as log:
        popen = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, *plans],
            stderr=log,
            pass_fds=[ready_fd] if ready_fd else [],
            env={**os.environ, **({"DLEDGER_READY_FD": str(ready_fd)} if ready_fd else {})},
            process_group=0,
        )
    if ready_fd:
        os.close(ready_fd)
    try:
        yield Service(popen, tmp_path / "log")
    finally:
        popen.kill()
        popen.wait()


def test_a_child_is_restarted_unless_its_settings_are_wrong_and_dies_with_the_supervisor(tmp_path):
    with service(tmp_path, "ready", "ready") as running:
        first = running.child("a")
        running.child("b").signal(signal.SIGKILL)
        running.child("b", 2).signal(signal.SIGWINCH)
        running.wait("supervisor.gave_up", "b")
        running.popen.send_signal(signal.SIGHUP)
        running.wait("process.reload_requested", "a")

        first.signal(signal.SIGSTOP)
        running.popen.kill()

        assert first.wait_ended(30)
        assert [len(running.lines("supervisor.started", group)) for group in "ab"] == [1, 2]


def test_a_stop_signal_for_all_processes_lets_each_child_finish(tmp_path):
    with service(tmp_path, "slow", "ready") as running:
        slow, _ = running.child("a"), running.child("b")
        slow.signal(signal.SIGTERM)  # systemd signals every process of the service.
        running.wait("test.lingering", "a")
        running.popen.terminate()
        running.wait("test.stopped", "b")
        slow.signal(signal.SIGHUP)
        running.wait("process.reload_requested", "a")
        assert running.popen.poll() is None
        slow.signal(signal.SIGWINCH)

        assert running.popen.wait(30) == 0
        assert running.lines("test.stopped", "a")


def test_a_second_stop_signal_terminates_all_children(tmp_path):
    with service(tmp_path, "slow") as running:
        slow = running.child("a")
        running.popen.terminate()
        running.wait("test.lingering", "a")
        running.popen.terminate()

        assert running.popen.wait(30) == 128 + signal.SIGTERM
        assert not slow.alive


def test_a_group_that_cannot_start_is_retried_more_and_more_slowly_beside_the_others(tmp_path):
    with service(tmp_path, "ready", "70") as running:
        delays = [running.wait("supervisor.exited", "b", n)["restart_in_s"] for n in (1, 2)]

        assert delays[1] == 2 * delays[0]
        assert running.child("a").alive


@pytest.mark.parametrize(("plans", "exit_code"), [(("ready", "78"), 78), (("70", "70"), 70)])
def test_wrong_settings_or_the_failure_of_all_groups_end_the_startup(tmp_path, plans, exit_code):
    with service(tmp_path, *plans) as running:
        assert running.popen.wait(30) == exit_code


@pytest.mark.parametrize(("plan", "is_ready"), [("ready", True), ("silent", False), ("70", False)])
def test_the_supervisor_is_ready_only_when_all_groups_are(tmp_path, plan, is_ready):
    read_end, write_end = os.pipe()
    with os.fdopen(read_end) as pipe, service(tmp_path, "ready", plan, ready_fd=write_end) as run:
        if plan == "silent":
            run.child("a"), run.child("b")
            run.popen.terminate()

        assert ('"event":"ready"' in pipe.read()) == is_ready
