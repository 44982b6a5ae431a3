"""Tests that failed messages are redelivered or dead-lettered across a leader kill."""

from collections import Counter

import trio

from dledger_py.client import Consumer, connect
from dledger_py.testing import AsyncRocketMQ

DEADLINE_S = 180
TOPIC = "Payments"
MESSAGES = 60


async def test_failed_messages_survive_leader_changes(rocketmq_cluster: AsyncRocketMQ) -> None:
    handled: Counter[bytes] = Counter()
    failed: Counter[bytes] = Counter()
    complete = trio.Event()

    async def work(messages: Consumer) -> None:
        async for message in messages:
            number = int(message.body)
            async with message.ack_on_success(retry_after=1):
                if number % 10 == 9 or message.reconsume_times == 0:
                    failed[message.body] += 1
                    raise ValueError("not yet, or never")
                handled[message.body] += 1
            if len(handled) == MESSAGES * 9 // 10:
                complete.set()

    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq_cluster.address, timeout_s=60) as mq:
            for number in range(MESSAGES):
                await mq.send(TOPIC, b"%d" % number)
            consumer = mq.consumer("till", TOPIC, from_="first", max_reconsume_times=1)
            async with consumer as messages, trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(work, messages)
                await rocketmq_cluster.kill_leader()
                await rocketmq_cluster.clock.advance(minutes=1)
                await complete.wait()
                for number in range(9, MESSAGES, 10):
                    await rocketmq_cluster.assert_dead_letter("till", b"%d" % number)
                nursery.cancel_scope.cancel()

    letters = {dead_letter.body for dead_letter in await rocketmq_cluster.dead_letters("till")}
    bodies = {b"%d" % number for number in range(MESSAGES)}
    assert bodies == set(failed)
    assert {body for body in bodies if int(body) % 10 == 9} == letters
    assert bodies - letters == set(handled)
