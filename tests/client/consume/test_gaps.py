"""Tests that consumers cross the gap that follows a loss."""

import trio

from dledger_py.client import connect
from dledger_py.embedded import open_cluster
from tests.losses import leave_gap
from tests.placement import create_in_one_group


async def test_a_consumer_that_acknowledges_in_batches_reads_past_gaps():
    async with open_cluster() as cluster, connect(cluster.address, timeout_s=30) as client:
        await create_in_one_group(cluster.address, "Orders")
        for body in (b"a", b"b", b"c"):
            await client.send("Orders", body)
            await leave_gap(cluster.group)
        await client.send("Orders", b"d")

        async with client.consumer("billing", "Orders", from_="first") as consumer:
            with trio.fail_after(20):
                batch = [await anext(aiter(consumer)) for _ in range(4)]
            for message in batch:
                message.ack()

        assert [b"a", b"b", b"c", b"d"] == [message.body for message in batch]
        end = await client.max_offset("Orders", 0)
        assert end == await client.committed_offset("billing", "Orders", 0)
