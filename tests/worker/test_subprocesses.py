"""Tests that a handler of `dledger worker` can use `multiprocessing` as a script does."""

import signal

import pytest

from tests.worker.programs import open_programs, send

pytestmark = pytest.mark.e2e

SHOP = """
import multiprocessing, os, signal, time
from dledger_py.worker import Worker

app = Worker()
multiprocessing.set_start_method("fork")

def wait_interrupted(ready):
    try:
        ready.send(signal.set_wakeup_fd(-1))
        while True:
            time.sleep(0.01)
            # After a fork in a thread, CPython 3.14 notices a signal only in a call that checks.
            signal.pthread_sigmask(signal.SIG_BLOCK, [])
    except KeyboardInterrupt:
        os._exit(7)

def use_processes():
    with multiprocessing.Pool(2) as pool:
        print("results", pool.map(abs, [-1, -2]))

    # The signal usually arrives before the child has run any Python code.
    terminated = multiprocessing.Process(target=signal.pause)
    terminated.start()
    terminated.terminate()
    terminated.join()

    receiver, sender = multiprocessing.Pipe()
    interrupted = multiprocessing.Process(target=wait_interrupted, args=[sender])
    interrupted.start()
    print("wakeup descriptor", receiver.recv())
    os.kill(interrupted.pid, signal.SIGINT)
    interrupted.join()
    print("exit codes", terminated.exitcode, interrupted.exitcode)

app.on_startup(use_processes)  # Like a plain handler, it runs in a thread.

@app.handler("Orders", group="billing")
async def bill(order: str):
    use_processes()
"""


@pytest.fixture
def handled_sigint():
    """Keep the program from inheriting an ignored SIGINT, which a background job has."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.parametrize("options", ["--backend trio", "--backend asyncio --reload"])
def test_signals_end_a_forked_child_and_not_the_worker(rocketmq, tmp_path, handled_sigint, options):
    with open_programs(rocketmq, tmp_path) as start:
        (tmp_path / "shop.py").write_text(SHOP)
        program = start(*options.split())
        send(rocketmq, b"order")
        program.expect("exit codes", times=2)
        rocketmq.assert_delivered("Orders", to="billing")
        assert "stopping" not in program.output

        program.process.terminate()
        assert 0 == program.wait()

    assert 2 == program.output.count("results [1, 2]\n")
    assert 2 == program.output.count("wakeup descriptor -1\n")
    assert 2 == program.output.count("exit codes -15 7\n")
