"""Tests of ordered consumption while consumers come and go and the leader is killed.

The leader holds the queue locks.
"""

from collections import defaultdict

import trio

from dledger_py.client import connect
from dledger_py.testing import AsyncRocketMQ

DEADLINE_S = 180
TOPIC = "Events"
KEYS = 8
EVENTS = 30


async def test_order_is_preserved_across_leader_and_consumer_changes(
    rocketmq_cluster: AsyncRocketMQ,
) -> None:
    seen: defaultdict[str, list[int]] = defaultdict(list)
    busy: set[str] = set()
    overlaps: list[str] = []
    complete = trio.Event()

    async def member(names: str, limit: int) -> None:
        async with (
            connect(names, timeout_s=30) as mq,
            mq.consumer("g", TOPIC, from_="first", ordered=True) as messages,
        ):
            taken = 0
            async for message in messages:
                key, event = message.body.decode().split()
                if key in busy:
                    overlaps.append(key)
                busy.add(key)
                await trio.lowlevel.checkpoint()
                seen[key].append(int(event))
                busy.remove(key)
                message.ack()
                taken += 1
                if len(seen) == KEYS and all(EVENTS - 1 in events for events in seen.values()):
                    complete.set()
                if taken == limit:
                    return

    async def send(mq, key: str) -> None:
        for event in range(EVENTS):
            await mq.send(TOPIC, b"%s %d" % (key.encode(), event), group=key)

    with trio.fail_after(DEADLINE_S):
        names = rocketmq_cluster.address
        async with connect(names, timeout_s=30) as mq, trio.open_nursery() as nursery:
            await mq.send(TOPIC, b"k0 -1", group="k0")
            nursery.start_soon(member, names, 20)  # This consumer leaves midway.
            nursery.start_soon(member, names, -1)
            async with trio.open_nursery() as senders:
                for number in range(KEYS):
                    senders.start_soon(send, mq, f"k{number}")
                await rocketmq_cluster.kill_leader()
                await rocketmq_cluster.wait_leader()
            nursery.start_soon(member, names, -1)
            await complete.wait()
            nursery.cancel_scope.cancel()

    assert not overlaps
    for events in seen.values():
        first_time = list(dict.fromkeys(events))
        assert [*range(first_time[0], EVENTS)] == first_time
