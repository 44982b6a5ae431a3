"""Ordered consumption: two consumers process each order's events in sequence.

    python examples/ordered.py [host:port]

The order number is used as the message group, so all events of an order go to the same queue. An
ordered consumer receives the events one at a time, and no other consumer reads that queue in the
meantime. If handling an event fails, it is retried before the next event is delivered.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import logging
import os
import random
import sys
import uuid
from collections import defaultdict

import anyio
import anyio.lowlevel

from dledger_py.client import Client, connect

TOPIC = "OrderEvents"
EVENTS = ("placed", "paid", "packed", "shipped", "delivered")
ORDERS = 20


class OrderHistory:
    """The events of each order, shared by both consumers."""

    def __init__(self) -> None:
        self.events: defaultdict[str, list[str]] = defaultdict(list)
        self.failures = 0
        self.complete = anyio.Event()

    def add(self, order: str, event: str) -> None:
        if random.random() < 0.1:
            self.failures += 1
            raise RuntimeError("simulated failure; this event is retried before the next one")
        if event not in self.events[order]:  # A message may be delivered twice.
            self.events[order].append(event)
        if sum(map(len, self.events.values())) == ORDERS * len(EVENTS):
            self.complete.set()


async def consume(address: str, group: str, history: OrderHistory, handled: dict[str, int]) -> None:
    name = f"consumer {len(handled) + 1}"
    handled[name] = 0
    async with (
        connect(address) as mq,
        mq.consumer(group, {TOPIC: group}, from_="first", ordered=True) as messages,
    ):
        async for message in messages:
            async with message.ack_on_success(retry_after=0.01):
                order, event = message.body.decode().split()
                history.add(order, event)
                handled[name] += 1
            await anyio.lowlevel.checkpoint()


async def send_all(mq: Client, run: str) -> None:
    async def send_events(order: str) -> None:
        for event in EVENTS:
            await mq.send(TOPIC, f"{order} {event}".encode(), tag=run, group=order)

    async with anyio.create_task_group() as tasks:
        for number in range(ORDERS):
            tasks.start_soon(send_events, f"o-{number}")


async def main(address: str) -> None:
    group = f"ordered-{uuid.uuid4().hex[:6]}"
    history, handled = OrderHistory(), dict[str, int]()
    async with connect(address) as mq, anyio.create_task_group() as tasks:
        tasks.start_soon(consume, address, group, history, handled)
        tasks.start_soon(consume, address, group, history, handled)
        await send_all(mq, group)
        with anyio.fail_after(60):
            await history.complete.wait()
        tasks.cancel_scope.cancel()
    assert all(tuple(events) == EVENTS for events in history.events.values()), history.events
    print(f"{ORDERS} orders of {len(EVENTS)} events; handled: {handled}")
    print(f"done: all events were handled in order, despite {history.failures} failures")


if __name__ == "__main__":
    logging.getLogger("dledger_py.client").setLevel(logging.ERROR)  # The failures are intentional.
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
