"""Tests the graceful stop and the supervisor of `dledger worker`."""

import os
import signal

import pytest

from tests.worker.programs import Program, open_programs, send

pytestmark = pytest.mark.e2e

SLOW_START = """
import os, sys

if "--multiprocessing-fork" in sys.orig_argv:
    os.write(1, b"importing\\n")
    os.read(os.open("gate", os.O_RDONLY), 1)
    os.write(1, b"imported\\n")
"""

INTERRUPTED_IMPORT = """
import signal

signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores the signal.
signal.raise_signal(signal.SIGINT)
"""


@pytest.fixture
def start(rocketmq, tmp_path):
    with open_programs(rocketmq, tmp_path) as start_program:
        yield start_program


@pytest.mark.sampled(1)
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_sigterm_finishes_the_work_in_progress(start, rocketmq, tmp_path, backend):
    program = start("--backend", backend, "--listen", "0")
    send(rocketmq, b"slow")
    program.expect("started slow")
    assert (200, "ok\n") == program.get("/readyz")
    assert {"1": 1} == program.metric("dledger_worker_calls_in_progress")

    program.process.terminate()
    program.expect(r"stopping after the calls in progress \(1\)")
    assert (503, "process 1: the worker is stopping\n") == program.get("/readyz")
    assert (200, "ok\n") == program.get("/livez")
    (tmp_path / "proceed").touch()

    assert 0 == program.wait()
    assert program.output.index("finished slow") < program.output.index("closed")
    rocketmq.assert_delivered("Orders", to="billing")


def test_a_crashed_process_is_restarted_and_none_outlives_the_supervisor(start, rocketmq):
    program = start("--processes", "2", "--listen", "0")
    while program.get("/readyz")[0] != 200:  # A crash during the start would be fatal.
        assert program.process.poll() is None
    os.kill(int(program.expect(r"process 2 has the pid (\d+)")), signal.SIGKILL)
    program.expect("process 2 terminated with signal SIGKILL and will be restarted in 0.5 s")
    program.expect("is consuming", times=3)
    send(rocketmq, b"quick")
    program.expect("finished quick")
    while program.get("/readyz")[0] != 200:
        assert program.process.poll() is None

    assert {"1": 0, "2": 1} == program.metric("dledger_worker_restarts_total")
    assert [0, 1] == sorted(program.metric("shop_bills_total").values())
    assert program.metric("shop_bills_total") == program.metric("dledger_worker_messages_total")

    program.process.kill()
    program.wait()
    assert 2 == program.output.count("closed")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_a_signal_stops_a_process_that_is_still_importing(start, tmp_path, number):
    (tmp_path / "sitecustomize.py").write_text(SLOW_START)
    os.mkfifo(tmp_path / "gate")
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    program = start("--processes", "2", PYTHONPATH=path)
    program.expect("importing", times=2)

    os.killpg(program.process.pid, number)
    program.expect("waiting for the processes to stop")
    with (tmp_path / "gate").open("r+b", buffering=0) as gate:
        gate.write(b"12")  # Each process reads one byte.
        assert 0 == program.wait()

    assert 2 == program.output.count("imported")
    assert "Traceback" not in program.output
    assert "is consuming" not in program.output


def test_ctrl_c_while_the_command_is_importing_gives_no_traceback(tmp_path):
    (tmp_path / "click.py").write_text(INTERRUPTED_IMPORT)
    program = Program(tmp_path, "shop:app")

    assert (130, "") == (program.wait(), program.output)
