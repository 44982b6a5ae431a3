"""Tests Apache's Java clients against the pytest fixtures.

Run it with `make suite NAME=interop CLIENTS=java SCENARIOS=fixture`. The file's name keeps it out
of `make test`.
"""

import subprocess
import time
from datetime import timedelta

import pytest
import trio
from grpc_clients.application import Application, Schedule
from grpc_clients.deliveries import Deliveries
from grpc_clients.libraries import LIBRARIES
from programs import PROGRAMS

from chaos.apache.driver import open_driver

DEADLINE_S = 180


def test_the_remoting_client_sends_and_consumes_after_a_kill(rocketmq_cluster, tmp_path):
    java = next(program for program in PROGRAMS if program.name == "java").command(tmp_path)
    common = ["--namesrv", rocketmq_cluster.address, "--topic", "Orders", "--count", "3"]
    subprocess.run([*java, "producer", *common, "--group", "shop"], check=True, timeout=DEADLINE_S)
    rocketmq_cluster.kill_leader()
    rocketmq_cluster.clock.advance(hours=2)
    consumer = [*java, "consumer", *common, "--group", "billing", "--count", "4"]
    with subprocess.Popen(consumer, stdin=subprocess.PIPE):  # It exits when its input is closed.
        for number in range(3):
            key = f"shop-{number:06}"
            rocketmq_cluster.assert_delivered("Orders", key=key, to="billing", timeout_s=DEADLINE_S)


@pytest.fixture
async def app(rocketmq, tmp_path):
    home = tmp_path / "home"
    await rocketmq.clock.advance(days=1)  # From here on, the client's clock lags behind.
    with trio.fail_after(DEADLINE_S):
        async with open_driver(LIBRARIES["java"].command(home), home) as driver:
            yield Application(
                name="orders",
                driver=driver,
                login={"endpoints": rocketmq.grpc_address},
                schedule=Schedule(killed=False),
                is_lite=False,
                broker_groups=1,
                deliveries=Deliveries(),
                opening=trio.Lock(),
            )


async def test_a_grpc_message_is_delayed_and_its_invisible_time_expires(rocketmq, app):
    await rocketmq.create_topic("orders", type="DELAY")
    await app.open("producer")
    await app.open("simple")
    await app.send("late", due_s=int(time.time()) + 7200)
    await rocketmq.clock.advance(minutes=110)
    await rocketmq.assert_not_delivered("orders")
    await rocketmq.clock.advance(minutes=10, patience_s=0)
    while not await app.receive(3600):
        pass
    await rocketmq.clock.advance(hours=1, patience_s=0)
    await app.drain()
    assert 1 == (await rocketmq.assert_delivered("orders", to="orders")).reconsume_times


async def test_a_message_that_a_grpc_listener_keeps_failing_is_dead_lettered(rocketmq, app):
    attempts = []

    def listener(message):
        attempts.append(message["attempt"])
        return "FAILURE"

    await app.open("producer")
    await app.send("failing")
    await app.open("push", listener)
    await rocketmq.assert_dead_letter("orders", key="failing", within=timedelta(hours=12))
    assert [*range(1, 18)] == attempts


async def test_a_grpc_producer_receives_a_transaction_check_back(rocketmq, app):
    await rocketmq.create_topic("orders", type="TRANSACTION")
    await app.open("producer", lambda message: "COMMIT")
    await app.send("open", half=True)
    await rocketmq.clock.advance(minutes=1, patience_s=30)
    assert 1 == len(await rocketmq.messages("orders"))
