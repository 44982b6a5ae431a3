"""Transactions: a message is sent if and only if its row is in the database.

    python examples/transaction.py [host:port]

Three orders are placed. The first succeeds, and the second fails halfway. The process that places
the third order dies after committing to the database but before committing the message. The broker
asks the producer group for the outcomes of the last two, and `check` finds them in the database.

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

SCHEMA = """
CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY);
CREATE TABLE IF NOT EXISTS outcomes (id TEXT PRIMARY KEY, committed BOOLEAN NOT NULL);
"""


class Orders:
    """The service's own database."""

    def __init__(self, path: str) -> None:
        self.db = sqlite3.connect(path)
        self.db.executescript(SCHEMA)

    async def place(self, mq: Client, order: str) -> None:
        async with mq.transaction(TOPIC, order.encode()) as transaction:
            with self.db:  # The database commits when this block ends.
                self.db.execute("INSERT INTO outcomes VALUES (?, true)", (transaction.message_id,))
                self.db.execute("INSERT INTO orders VALUES (?)", (order,))
                if order.startswith("broken"):
                    raise ValueError("no stock")
            if order.startswith("crash"):
                os._exit(0)  # The row is committed, but the broker does not know the outcome.

    async def check(self, message: Message) -> TransactionState:
        key = (message.message_id,)
        with self.db:  # This row makes a transaction fail that has not inserted its own yet.
            self.db.execute("INSERT INTO outcomes VALUES (?, false) ON CONFLICT DO NOTHING", key)
        [(committed,)] = self.db.execute("SELECT committed FROM outcomes WHERE id = ?", key)
        state = TransactionState.COMMIT if committed else TransactionState.ROLLBACK
        print(f"the broker checks {message.body.decode()}: {state.name}")
        return state


async def main(address: str, path: str, run: str) -> None:
    orders = Orders(path)
    async with connect(address, producer_group=f"{GROUP}-{run}", check=orders.check) as mq:
        await orders.place(mq, f"good-{run}")
        try:
            await orders.place(mq, f"broken-{run}")
        except ValueError as error:
            print(f"broken-{run}: {error}")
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
    orders = Orders(path)
    async with connect(address, producer_group=f"{GROUP}-{run}", check=orders.check) as mq:
        await orders.place(mq, f"crash-{run}")


if __name__ == "__main__":
    if len(sys.argv) == 4:  # This is the child process that crashes.
        anyio.run(crash, *sys.argv[1:])
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    with tempfile.TemporaryDirectory() as scratch:
        anyio.run(main, namesrv, str(Path(scratch) / "orders.db"), uuid.uuid4().hex[:6])
