"""Tests of transactions whose leader is killed between the half message and the outcome."""

import os
import sys
from datetime import timedelta

import pytest
import trio

from dledger_py.client import Consumer, Message, TransactionState, connect
from dledger_py.testing import AsyncRocketMQ

pytestmark = pytest.mark.e2e

DEADLINE_S = 120
TOPIC = "Orders"

# A program that dies during its transaction. Its argument is the name server's address.
DIES = f"""
import os, sys, anyio
from dledger_py.client import connect

async def check(message):
    raise NotImplementedError

async def main():
    async with connect(sys.argv[1], producer_group="shop", check=check) as mq:
        async with mq.transaction({TOPIC!r}, b"left open", keys=["o-2"], group="o-2"):
            os._exit(7)

anyio.run(main)
"""


async def take(messages: Consumer, count: int) -> list[bytes]:
    found = []
    async for message in messages:
        found.append(message.body)
        message.ack()
        if len(found) == count:
            break
    return found


async def test_transactions_survive_leader_and_producer_failures(
    rocketmq_cluster: AsyncRocketMQ,
) -> None:
    """The message groups keep a slow send from being repeated in another broker group."""
    checked: list[str] = []

    async def check(message: Message) -> TransactionState:
        checked.append(message.keys[0])
        return TransactionState.ROLLBACK if message.keys[0] == "o-3" else TransactionState.COMMIT

    with trio.fail_after(DEADLINE_S):
        names = rocketmq_cluster.address
        dead = await trio.run_process(
            [sys.executable, "-c", DIES, names], check=False, env=dict(os.environ)
        )
        async with connect(names, timeout_s=30, producer_group="shop", check=check) as mq:
            async with mq.transaction(TOPIC, b"committed", group="o-1"):
                await rocketmq_cluster.kill_leader()
            for key, body in (("o-3", b"rolled back"), ("o-4", b"response lost")):
                with pytest.raises(ConnectionError):
                    async with mq.transaction(TOPIC, body, keys=[key], group=key):
                        raise ConnectionError
            for key in ("o-2", "o-4"):
                await rocketmq_cluster.assert_delivered(TOPIC, key=key, within=timedelta(hours=1))
            async with mq.consumer("billing", TOPIC, from_="first") as messages:
                found = await take(messages, 3)
                await mq.send(TOPIC, b"last")
                found += await take(messages, 1)

    assert 7 == dead.returncode
    assert {b"committed", b"left open", b"response lost", b"last"} == set(found)
    assert {"o-2", "o-3", "o-4"} == set(checked)
