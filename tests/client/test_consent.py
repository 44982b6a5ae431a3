"""Tests of the client's calls that need `force=True` to skip, strand or reorder messages."""

from datetime import UTC, datetime, timedelta

import pytest

from dledger_py.client import NeedsForce, connect
from dledger_py.embedded import Options, open_cluster

CHANGES = [  # The old type, the new type, the new number of queues, and the error.
    ("NORMAL", "NORMAL", 2, "overtake"),
    ("FIFO", "FIFO", 2, "overtake"),
    ("FIFO", "PRIORITY", 1, "end their order"),
    ("NORMAL", "LITE", 1, "strand"),
    ("NORMAL", "FIFO", 1, None),
    ("NORMAL", "PRIORITY", 2, None),
]


async def test_a_change_that_affects_stored_messages_needs_force():
    async with open_cluster(Options()) as cluster, connect(cluster.address) as mq:
        for number, (old_type, new_type, queues, error) in enumerate(CHANGES):
            used, change = f"Used{number}", {"queues": queues, "message_type": new_type}
            for topic in (used, f"Empty{number}"):
                await mq.create_topic(topic, queues=1, message_type=old_type)
            await mq.send(used, "deposit", group="account")
            await mq.ensure_topic(f"Empty{number}", **change)
            if error is not None:
                with pytest.raises(NeedsForce, match=error):
                    await mq.ensure_topic(used, **change)
                await mq.create_topic(used, message_type=old_type)  # It would report a change.
            await mq.ensure_topic(used, **change, force=error is not None)

            assert queues - 1 == max(queue.queue_id for queue in await mq.queues(used))
            await mq.create_topic(used, message_type=new_type)


async def test_a_reset_that_skips_unfinished_messages_needs_force():
    async with open_cluster(Options()) as cluster, connect(cluster.address) as mq:
        await mq.create_topic("T", queues=1)
        receipt = await mq.send("T", "job")
        place = {"group": "g", "topic": "T", "queue_id": 0, "broker": receipt.broker}
        await mq.commit_offset(**place, offset=receipt.queue_offset)

        for to in ("last", datetime.now(UTC) + timedelta(seconds=30)):
            with pytest.raises(NeedsForce, match="would skip messages of group g"):
                await mq.reset_offset("g", "T", to)
        await mq.reset_offset("g", "T", datetime(1969, 12, 31, 23, 59, 59, 999_000, UTC))
        assert receipt.queue_offset == await mq.committed_offset(**place)

        async with mq.pop_consumer("g", "T") as consumer:
            (await anext(consumer)).nack(retry_after=3600)
        with pytest.raises(NeedsForce):
            await mq.reset_offset("g", "T", "last")
        await mq.reset_offset("g", "T", "last", force=True)
        await mq.reset_offset("g", "T", "last")
