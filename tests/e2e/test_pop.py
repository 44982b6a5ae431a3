"""Tests of popping from real brokers: more consumers than queues, failures, redelivery, order."""

from collections import Counter

import trio

from dledger_py.client import Message, Sql, connect
from dledger_py.testing import AsyncRocketMQ

DEADLINE_S = 180
TOPIC = "Jobs"
JOBS = 40


async def test_consumers_pop_only_as_many_messages_as_they_can_handle(
    rocketmq_cluster: AsyncRocketMQ,
) -> None:
    done: Counter[bytes] = Counter()
    failed: Counter[bytes] = Counter()
    complete = trio.Event()

    async def member(names: str) -> None:
        async with (
            connect(names, timeout_s=30) as mq,
            mq.pop_consumer("workers", TOPIC, concurrency=4) as messages,
        ):
            async for message in messages:
                async with message.ack_on_success(retry_after=1):
                    if int(message.body) % 10 == 0 and message.reconsume_times == 0:
                        failed[message.body] += 1
                        raise ValueError("not yet")
                    done[message.body] += 1
                if len(done) == JOBS:
                    complete.set()

    with trio.fail_after(DEADLINE_S):
        names = rocketmq_cluster.address
        async with connect(names, timeout_s=30) as mq:
            for number in range(JOBS):
                await mq.send(TOPIC, b"%d" % number, queue=0, properties={"n": str(number)})
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(member, names)
                await rocketmq_cluster.kill_leader()
                await rocketmq_cluster.clock.advance(minutes=5)
                await complete.wait()
                nursery.cancel_scope.cancel()

            left = {TOPIC: Sql("n = 7")}
            async with mq.pop_consumer("slow", left, invisible_s=60) as messages:
                first = await anext(messages)
                await rocketmq_cluster.clock.advance(minutes=1)
                again = await anext(messages)  # The first one was not acknowledged.
                again.ack()
            async with mq.pop_consumer("giving-up", left) as messages:
                (await anext(messages)).reject()
            letter = await rocketmq_cluster.assert_dead_letter("giving-up")

    bodies = {b"%d" % number for number in range(JOBS)}
    assert bodies == set(done)
    assert {body for body in bodies if int(body) % 10 == 0} == set(failed)
    assert (b"7", b"7", 0, 1) == (
        *(first.body, again.body),
        *(first.reconsume_times, again.reconsume_times),
    )
    assert b"7" == letter.body


async def test_consumers_pop_in_order(rocketmq_cluster: AsyncRocketMQ) -> None:
    """Each queue is handled in order, although some messages fail at first and the leader dies.

    A message whose acknowledgement was lost may be redelivered.
    """
    keys = "234"  # Each has its own queue, and two broker groups share them.
    last = dict.fromkeys(keys, -1)
    out: Counter[str] = Counter()
    wrong: list[str] = []
    complete = trio.Event()

    async def member(names: str) -> None:
        async with (
            connect(names, timeout_s=30) as mq,
            # A pop whose response is lost with the leader blocks its queue for the invisible time.
            mq.pop_consumer(
                "sorters", TOPIC, concurrency=6, ordered=True, invisible_s=10
            ) as messages,
            trio.open_nursery() as handlers,
        ):
            async for message in messages:
                handlers.start_soon(handle, message)

    async def handle(message: Message) -> None:
        key, number = message.group, int(message.body)
        async with message.ack_on_success(retry_after=0.02):
            out[key] += 1
            try:
                if out[key] > 1 or number > last[key] + 1:
                    wrong.append(f"{number} of key {key} after {last[key]}: {out[key]} out")
                await trio.lowlevel.checkpoint()
                if number % 5 == 4 and message.reconsume_times == 0:
                    raise ValueError("not yet")
                last[key] = max(last[key], number)
            finally:
                out[key] -= 1
        if set(last.values()) == {JOBS - 1}:
            complete.set()

    with trio.fail_after(DEADLINE_S):
        names = rocketmq_cluster.address
        await rocketmq_cluster.create_topic(TOPIC)
        async with connect(names, timeout_s=30) as mq, trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(member, names)
            for number in range(JOBS):
                if number == JOBS // 2:
                    await rocketmq_cluster.kill_leader()
                    await rocketmq_cluster.wait_leader()
                for key in keys:
                    await mq.send(TOPIC, b"%d" % number, group=key)
            await complete.wait()
            nursery.cancel_scope.cancel()

    assert [] == wrong
