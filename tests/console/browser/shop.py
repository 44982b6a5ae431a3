"""A cluster of real processes with a console, under the load of a small simulated shop."""

import itertools
import json
import math
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import timedelta

import trio

from dledger_py.client import connect
from dledger_py.client.errors import ClientError
from dledger_py.cluster.local import LocalCluster
from dledger_py.worker import Worker

ODD_TOPIC = "odd%2F|" + "W" * 120
MARKUP = '</pre><b id="injected">bold</b>"\'&amp;'
ODD_BODIES = {
    "markup": f"{MARKUP} 订单 \u202e {'x' * 400}".encode(),
    "binary": bytes(range(256)) * 40,
    "large": b"0123456789 " * 300_000,
}


@contextmanager
def console_of(cluster):
    with console_at(cluster.namesrv_address) as address_and_process:
        yield address_and_process


@contextmanager
def console_at(name_server):
    """Yield the console's address, without a trailing slash, and its process."""
    command = [sys.executable, "-m", "dledger_py.console", "--listen", "0"]
    command += ["-n", name_server]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().split()[1].rstrip("/"), process
        finally:
            process.terminate()


@asynccontextmanager
async def open_shop(folder):
    async with LocalCluster(folder, groups=2).running() as cluster:
        await cluster.wait_leaders()
        for topic in ("Orders", "Payments", "Shipments", "Reminders", "Accounts", ODD_TOPIC):
            await cluster.admin().update_topic(topic, read_queues=2, write_queues=2)
        async with (
            connect(cluster.namesrv_address, timeout_s=30) as client,
            connect(cluster.namesrv_address, timeout_s=30, trace=True) as traced,
            trio.open_nursery() as nursery,
        ):
            for key, body in ODD_BODIES.items():
                await client.send(
                    ODD_TOPIC, body, keys=key, tag=MARKUP, properties={MARKUP: MARKUP}
                )
            for number in range(5):
                await traced.send("Payments", order(number), tag="card", keys=f"order-{number}")
            await nursery.start(fail_payments, traced)
            await client.send("Reminders", order(1), keys="reminder", delay=timedelta(hours=2))
            for number in range(6):
                await client.send("Accounts", order(number), keys="account-1", group="account-1")
            await nursery.start(book_in_order, cluster)
            nursery.start_soon(consume, client, "shipping", 0)
            nursery.start_soon(consume, client, "analytics", 0.02)
            nursery.start_soon(produce, client)
            yield cluster
            nursery.cancel_scope.cancel()


def order(number):
    items = [{"sku": "tea-250", "count": 1 + number % 3}]
    return json.dumps({"order": number, "total": "18.90", "items": items}).encode()


async def produce(client):
    for number in itertools.count():
        with suppress(ClientError):
            await client.send("Orders", order(number), tag="paid", keys=f"order-{number}")
        await trio.sleep(0.008 + 0.006 * math.sin(trio.current_time() / 6))


async def consume(client, group, work_s):
    async with client.consumer(group, {"Orders": "paid || refunded"}, from_="first") as messages:
        async for message in messages:
            await trio.sleep(work_s)
            message.ack()


async def book_in_order(cluster, task_status):
    """Run an ordered worker whose first message waits for a retry, and blocks the others."""
    app = Worker()

    @app.handler("Accounts", group="bookkeeping", ordered=True, from_="first", backoff=[3600])
    async def book(body: bytes) -> None:
        raise ValueError("the account is locked")

    async with app.running(cluster.namesrv_address):
        task_status.started()
        await trio.sleep_forever()


async def fail_payments(client, task_status):
    """Fail five payments, and call `task_status.started` once they have used up their retries."""
    last_failures = itertools.count(1)
    consumer = client.consumer("billing", "Payments", from_="first", max_reconsume_times=2)
    async with consumer as messages:
        async for message in messages:
            message.nack(retry_after=1)
            if message.reconsume_times == 2 and next(last_failures) == 5:
                task_status.started()
