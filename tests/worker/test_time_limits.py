"""Tests that a thread never runs beside its retry, after a time limit or a stop."""

import asyncio
import threading

import anyio
import pytest

from dledger_py.client.sync import connect
from dledger_py.worker import Worker
from tests.polling import PATIENCE_S, wait_until
from tests.worker.programs import open_programs, send


@pytest.mark.parametrize("end", ["time limit", "drain", "cancellation"])
@pytest.mark.parametrize(
    "kind, backend",
    [("plain", "asyncio"), ("plain", "trio"), ("batch", "trio"), ("async", "asyncio")],
)
def test_inside_a_program_a_thread_keeps_its_message(rocketmq, kind, backend, end):
    app, may_return, calls = Worker(drain_timeout_s=0), threading.Event(), []
    body_type = list[bytes] if kind == "batch" else bytes

    def work(body: body_type):
        calls.append(body)
        may_return.wait(PATIENCE_S)

    async def await_work(body: bytes):
        await asyncio.to_thread(work, body)

    options = {"timeout_s": 0.05} if end == "time limit" else {}
    options |= {"batch": 1} if kind == "batch" else {}
    app.handler("Orders", group="billing", **options)(await_work if kind == "async" else work)

    async def release_when_waiting(running):
        await wait_until(lambda: running.statistics().handlers[app.handlers[0].name].overdue)
        assert running._groups[0].consumer._in_progress
        may_return.set()

    async def run():
        async with anyio.create_task_group() as tasks:
            with anyio.CancelScope() as block:
                async with app.running(rocketmq.address) as running:
                    await running.client.send("Orders", "a")
                    await wait_until(lambda: calls)
                    tasks.start_soon(release_when_waiting, running)
                    if end == "time limit":
                        await wait_until(may_return.is_set)
                    elif end == "cancellation":
                        block.cancel()
                        await anyio.sleep_forever()
            assert may_return.is_set()

    rocketmq.create_topic("Orders", queues=1)
    anyio.run(run, backend=backend)
    assert 1 == len(calls)
    if kind != "async":  # The thread's own outcome counts.
        rocketmq.assert_delivered("Orders", to="billing")


SHOP = """
import asyncio, os, threading, time
from pathlib import Path
from dledger_py.worker import Worker

app = Worker(drain_timeout_s=0)

def work(order: str):
    order = order[0] if isinstance(order, list) else order
    survivors = [path.name for path in Path().glob("[0-9]*") if is_alive(int(path.name))]
    print("started", order, "beside", survivors)
    if order == "hang":
        Path(str(os.getpid())).touch()
        threading.Event().wait()

def is_alive(pid):
    try:
        return os.kill(pid, 0) or True
    except ProcessLookupError:
        return False

def work_in_batch(orders: list[str]):
    work(orders)

async def await_work(order: str):
    await asyncio.to_thread(work, order)

@app.handler("Reports", group="reports")
def report(name: str):
    print("report started")
    while not Path("proceed").exists():
        time.sleep(0.01)
    print("report finished")

app.handler("Orders", group="billing", concurrency=1, {options})({function})
"""


@pytest.fixture
def start(rocketmq, tmp_path):
    rocketmq.create_topic("Reports", queues=1)
    with open_programs(rocketmq, tmp_path) as start_program:

        def start_shop(options, *arguments, function="work"):
            (tmp_path / "shop.py").write_text(SHOP.format(options=options, function=function))
            return start_program(*arguments)

        yield start_shop


@pytest.mark.e2e
def test_a_hanging_job_is_retried_after_its_process_has_finished_the_others(
    start, rocketmq, tmp_path
):
    program = start("timeout_s=0.5, attempts=2, backoff='1h'", "--listen", "0")
    with connect(rocketmq.address) as mq:
        mq.send("Reports", "yearly")
        program.expect("report started")
        mq.send("Orders", "hang")
        program.expect("started hang")
        mq.send_batch("Orders", [f"healthy-{number}" for number in range(10)])
    program.expect("started healthy", times=10)
    assert {"1": 1} == program.metric("dledger_worker_replacements_total")
    assert (200, "ok\n") == program.get("/livez")
    assert "will be retried" not in program.output

    (tmp_path / "proceed").touch()
    program.expect("attempt 1 .* will be retried: the time limit of 0.5 s was exceeded")
    rocketmq.assert_delivered("Reports", to="reports")
    assert 1 == program.output.count("started hang")
    rocketmq.clock.advance(hours=1)
    assert "[]" == program.expect(r"started hang beside (.*)", times=2)
    program.expect("attempt 2 .* becomes a dead letter")

    letter = rocketmq.assert_dead_letter("billing")
    assert "the time limit of 0.5 s was exceeded" == letter.dead_letter_reason
    assert 1 == program.output.count("report started")
    program.process.terminate()
    assert 0 == program.wait()


@pytest.mark.e2e
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "function, options, arguments",
    [
        ("work", "", "--backend trio"),
        ("work", "", "--processes 2"),
        ("work_in_batch", "batch=2", "--reload"),
        ("await_work", "", ""),
    ],
)
def test_a_key_continues_only_after_the_process_of_its_hanging_job(
    start, rocketmq, function, options, arguments
):
    with connect(rocketmq.address) as mq:
        for order in ("hang", "next"):
            mq.send("Orders", order, group="key")
    options = f"ordered=True, attempts=1, timeout_s=0.5, {options}"
    program = start(options, *arguments.split(), function=function)

    assert "[]" == program.expect(r"started next beside (.*)")
    assert 1 == program.output.count("started hang")
    assert "time limit" in rocketmq.assert_dead_letter("billing").dead_letter_reason


def test_a_plain_periodic_job_may_have_a_time_limit():
    app = Worker()
    app.periodic("report", every="1h", timeout_s=60)(lambda: None)

    assert (60, True) == (app.handlers[0].timeout_s, app.handlers[0].ordered)


@pytest.mark.e2e
@pytest.mark.sampled(1)
@pytest.mark.parametrize("ordered", [True, False])
def test_a_stop_hides_the_message_of_a_thread_until_its_process_has_ended(start, rocketmq, ordered):
    program = start(f"ordered={ordered}")
    send(rocketmq, "hang")
    program.expect("started hang")
    program.process.terminate()
    assert 1 == program.wait()

    options = {"ordered": True, "order_by": "message_group"} if ordered else {}
    with connect(rocketmq.address) as mq, mq.pop_consumer("billing", "Orders", **options) as other:
        rocketmq.clock.advance(seconds=10)
        assert other.receive(0.2) is None
        rocketmq.clock.advance(seconds=40)
        message = other.receive(PATIENCE_S)
        assert 1 == message.delivery_attempt
        message.ack()
