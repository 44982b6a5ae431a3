"""Tests forced stops, failed starts and reloading of `dledger worker`, which are slow."""

import os
import signal

import pytest

from tests.worker.programs import SHOP, open_programs, send

pytestmark = pytest.mark.e2e


@pytest.fixture
def start(rocketmq, tmp_path):
    with open_programs(rocketmq, tmp_path) as start_program:
        yield start_program


@pytest.mark.parametrize("processes", ["1", "2"])
def test_a_second_ctrl_c_stops_immediately(start, rocketmq, processes):
    program = start("--processes", processes)
    send(rocketmq, b"slow")
    program.expect("started slow")

    os.killpg(program.process.pid, signal.SIGINT)  # A terminal signals the whole process group.
    program.expect(r"stopping after the calls in progress \(1\)")
    if processes != "1":  # The kernel merges signals that the supervisor has not handled yet.
        program.expect("waiting for the processes to stop")
    os.killpg(program.process.pid, signal.SIGINT)

    assert 130 == program.wait()
    assert "finished slow" not in program.output


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_a_handler_that_never_returns_does_not_prevent_the_exit(start, rocketmq, tmp_path, loop):
    (tmp_path / "shop.py").write_text(SHOP.replace("Worker()", "Worker(drain_timeout_s=0)"))
    program = start("--backend", loop)
    send(rocketmq, b"slow")
    program.expect("started slow")

    program.process.terminate()

    assert 1 == program.wait()
    assert program.output.index("closed") < program.output.index("thread is still running")


def test_reload_survives_a_mistake_and_runs_the_corrected_code(start, rocketmq, tmp_path):
    program = start("--reload")
    program.expect("is consuming")

    (tmp_path / "shop.py").write_text("1 / 0")
    program.expect(r"ZeroDivisionError.*\n  \| Waiting for a file to change")
    (tmp_path / "shop.py").write_text(SHOP.replace("version 1", "version 2"))
    send(rocketmq, b"quick")

    program.expect("version 2 started quick")
    program.process.terminate()
    assert 0 == program.wait()


def test_ctrl_c_during_the_drain_of_a_reload_is_acknowledged(start, rocketmq, tmp_path):
    program = start("--reload")
    send(rocketmq, b"slow")
    program.expect("started slow")
    (tmp_path / "shop.py").write_text(SHOP.replace("version 1", "version 2"))
    program.expect(r"stopping after the calls in progress \(1\)")

    os.killpg(program.process.pid, signal.SIGINT)
    program.expect("waiting for the processes to stop")
    (tmp_path / "proceed").touch()

    assert 0 == program.wait()
    assert "finished slow" in program.output
    assert 1 == program.output.count("press Ctrl-C to stop now")
    assert 1 == program.output.count("has the pid")


def test_an_application_that_cannot_start_is_reported_once_and_not_restarted(start, tmp_path):
    (tmp_path / "shop.py").write_text("import missing_library")
    program = start("--processes", "2")

    assert 1 == program.wait()
    assert 1 == program.output.count("No module named 'missing_library'")
