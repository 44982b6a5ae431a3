"""Transactions: a message is sent if and only if its row is in the database.

    python examples/transaction.py [host:port]

Three orders are placed. The first succeeds, and the second fails halfway. The process that places
the third order dies after committing to the database but before committing the message. The broker
then asks the producer group for the outcome, and `check` looks the order up in the database.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import os
import sqlite3
import sys
import tempfile
import uuid
from pathlib import Path

import anyio

from dledger_py.client import Client, Message, TransactionState, connect

TOPIC = "OrdersPlaced"
GROUP = "order-service"


class Orders:
    """The service's own database."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.db = sqlite3.connect(path, isolation_level=None)
        self.db.execute("CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY)")

    def insert(self, order: str) -> None:
        self.db.execute("INSERT INTO orders VALUES (?)", (order,))

    def has(self, order: str) -> bool:
        return bool(self.db.execute("SELECT 1 FROM orders WHERE id = ?", (order,)).fetchone())


async def place(mq: Client, orders: Orders, order: str) -> None:
    async with mq.transaction(TOPIC, order.encode(), keys=[order]):
        orders.insert(order)
        if order.startswith("broken"):
            raise ValueError("no stock")
        if order.startswith("crash"):
            os._exit(0)  # The row is committed, but the broker does not know the outcome.


async def main(address: str, path: str, run: str) -> None:
    orders = Orders(path)

    async def check(message: Message) -> TransactionState:
        order = message.keys[0]
        state = TransactionState.COMMIT if orders.has(order) else TransactionState.ROLLBACK
        print(f"the broker checks {order}: {state.name}")
        return state

    async with connect(address, producer_group=GROUP, check=check) as mq:
        await place(mq, orders, f"good-{run}")
        try:
            await place(mq, orders, f"broken-{run}")
        except ValueError as error:
            print(f"broken-{run}: {error}, rolled back")
        await anyio.run_process([sys.executable, __file__, address, path, run], check=True)
        print(f"crash-{run}: the process died; the broker will check in a few seconds")

        seen: list[str] = []
        async with mq.consumer(f"stock-{run}", TOPIC, from_="first") as messages:
            with anyio.fail_after(60):
                async for message in messages:
                    message.ack()
                    if run in message.body.decode():
                        seen.append(message.body.decode())
                        print(f"consumed {seen[-1]}")
                    if len(seen) == 2:
                        break
    assert sorted(seen) == [f"crash-{run}", f"good-{run}"], seen
    print("done: the committed messages arrived once, and the rolled-back message did not")


async def crash(address: str, path: str, run: str) -> None:
    async with connect(address, producer_group=GROUP) as mq:
        await place(mq, Orders(path), f"crash-{run}")


if __name__ == "__main__":
    if len(sys.argv) == 4:  # This is the child process that crashes.
        anyio.run(crash, *sys.argv[1:])
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    with tempfile.TemporaryDirectory() as scratch:
        anyio.run(main, namesrv, str(Path(scratch) / "orders.db"), uuid.uuid4().hex[:6])
