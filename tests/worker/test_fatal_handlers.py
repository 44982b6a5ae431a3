"""Tests handlers that kill or freeze the process of `dledger worker`."""

import pytest

from dledger_py.client.sync import connect
from tests.worker.programs import open_programs, send

pytestmark = pytest.mark.e2e

SHOP = """
import ctypes, logging, os
from dledger_py.client import Message
from dledger_py.worker import Worker, watchdog

watchdog.FREEZE_MARGIN_S = 1.5
app = Worker(invisible_s=1)
sleep_with_gil = ctypes.PyDLL(None).sleep

@app.handler("Orders", group="billing", {options})
async def bill(order: str, message: Message):
    print("started", order, "attempt", message.delivery_attempt)
    if order == "fatal":
        os._exit(9)
    if order.isdecimal():
        sleep_with_gil(int(order))
    if order.startswith("log"):
        logging.getLogger("shop").warning(order.replace(",", "\\nFORGED\\x1b"))
    print("finished", order)
"""


@pytest.fixture
def start(rocketmq, tmp_path):
    with open_programs(rocketmq, tmp_path) as start_program:

        def start_shop(options):
            (tmp_path / "shop.py").write_text(SHOP.format(options=options))
            return start_program()

        yield start_shop


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ordered", [False, True])
def test_only_the_message_that_kills_the_process_becomes_a_dead_letter(start, rocketmq, ordered):
    good = [f"good-{number}" for number in range(15)]
    with connect(rocketmq.address) as mq:
        for body in [*good[:3], "fatal", *good[3:]]:
            mq.send("Orders", body, group=body if ordered else None)

    for _ in range(12):
        program = start(f"attempts=3, ordered={ordered}")
        if program.expect("started fatal|becomes a dead letter") != "started fatal":
            break
        assert 9 == program.wait()

    program.expect("ERROR .* becomes a dead letter: its consumer died")
    assert "its consumer died" in rocketmq.assert_dead_letter("billing").dead_letter_reason
    for body in good:
        rocketmq.assert_delivered("Orders", body.encode(), to="billing")
    assert [b"fatal"] == [letter.body for letter in rocketmq.messages("%DLQ%billing")]


TWO_CONNECTIONS = """
import anyio, os
from dledger_py.worker import Worker

app, second = Worker(invisible_s=1), Worker(invisible_s=1)
running = set()

async def run(order: str):
    running.add(order)
    with anyio.move_on_after(0.5):  # The two messages overlap whenever they are allowed to.
        await anyio.sleep_forever()
    if "fatal" in running:
        print("dying")
        os._exit(9)
    running.discard(order)

app.handler("Orders", group="billing", attempts=1)(run)
second.handler("Mails", group="mail", attempts=1)(run)

@app.lifespan
async def run_second():
    async with second.running("{address}"):
        yield
"""


def test_a_fatal_message_does_not_harm_a_suspect_on_another_connection(rocketmq, tmp_path):
    with connect(rocketmq.address) as mq, open_programs(rocketmq, tmp_path) as start:
        (tmp_path / "shop.py").write_text(TWO_CONNECTIONS.format(address=rocketmq.address))
        mq.send("Orders", "fatal")
        mq.send("Mails", "good")
        while (program := start()).expect("dying|becomes a dead letter") == "dying":
            assert 9 == program.wait()
            rocketmq.clock.advance(seconds=2)  # Both leases expire before the next start.

        assert b"fatal" == rocketmq.assert_dead_letter("billing").body
        rocketmq.assert_delivered("Mails", b"good", to="mail")
    assert not rocketmq.messages("%DLQ%mail")


def test_a_handler_that_holds_the_gil_beyond_its_lease_runs_once(start, rocketmq):
    program = start("attempts=1")
    send(rocketmq, "3")
    program.expect("started 3")
    with connect(rocketmq.address) as mq, mq.pop_consumer("billing", "Orders") as other:
        program.expect("finished 3")
        rocketmq.assert_delivered("Orders", to="billing")
        assert other.receive(0) is None
    send(rocketmq, "log,")
    program.expect("finished log")

    assert 1 == program.output.count("started 3")
    assert 1 == program.output.count("WARNING")
    assert "shop: log\n  | FORGED\\x1b\n" in program.output


def test_a_process_that_is_frozen_past_the_time_limit_is_restarted_with_a_traceback(
    start, rocketmq
):
    program = start("timeout_s=0.1")
    send(rocketmq, "600")

    program.expect("process 1 terminated with exit code 1 and will be restarted")
    program.expect(r'shop.py", line \d+ in bill')
