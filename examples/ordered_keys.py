"""Order per message group: one queue keeps many handlers busy, and each account stays in order.

    python examples/ordered_keys.py [host:port]

All payments go to the same queue, with the account as their message group. The first payment of one
account keeps failing until every other account has finished. It blocks only its own account.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import logging
import os
import sys
import uuid

import anyio

from dledger_py.admin import Admin
from dledger_py.client import PopConsumer, connect

TOPIC = "AccountPayments"
ACCOUNTS = [f"account-{number}" for number in range(40)]
FROZEN_ACCOUNT = ACCOUNTS[0]
PAYMENTS = [1, 2, 3, 4, 5]
HANDLERS = 16


async def handle(messages: PopConsumer, booked: dict[str, list[int]]) -> None:
    async for message in messages:
        async with message.ack_on_success(retry_after=0.1):
            account, payment = str(message.group), int(message.body)
            if account == FROZEN_ACCOUNT and any(booked[name] != PAYMENTS for name in ACCOUNTS[1:]):
                raise RuntimeError("simulated failure; only this account waits for the retry")
            await anyio.sleep(0.02)  # The real work goes here.
            if payment not in booked[account]:  # A message may be delivered twice.
                booked[account].append(payment)
        if all(len(payments) == len(PAYMENTS) for payments in booked.values()):
            messages.stop()


async def main(address: str) -> None:
    run = uuid.uuid4().hex[:6]
    booked: dict[str, list[int]] = {account: [] for account in ACCOUNTS}
    await Admin(address).update_topic(TOPIC, queues=1)
    async with connect(address) as mq:
        for payment in PAYMENTS:
            for account in ACCOUNTS:
                await mq.send(TOPIC, b"%d" % payment, tag=run, group=account)
        with anyio.fail_after(60):
            async with (
                mq.pop_consumer(
                    f"bookkeepers-{run}",
                    {TOPIC: run},
                    ordered=True,
                    order_by="message_group",
                    concurrency=HANDLERS,
                ) as messages,
                anyio.create_task_group() as handlers,
            ):
                for _ in range(HANDLERS):
                    handlers.start_soon(handle, messages, booked)
    assert all(payments == PAYMENTS for payments in booked.values()), booked
    print(f"done: {HANDLERS} handlers booked {len(ACCOUNTS)} accounts in order from one queue")


if __name__ == "__main__":
    logging.getLogger("dledger_py.client").setLevel(logging.ERROR)  # The failures are intentional.
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
