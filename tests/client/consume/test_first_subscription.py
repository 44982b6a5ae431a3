"""Tests that a consumer group has subscribed when its consumer's block starts."""

import pytest

from dledger_py.admin import Admin
from dledger_py.client import connect
from dledger_py.embedded import Options, open_cluster


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_the_group_has_subscribed_when_the_block_starts(kind):
    async with open_cluster(Options()) as cluster, connect(cluster.address) as client:
        await client.create_topic("Orders")
        state = (await cluster.group.wait_leader()).broker.context.state

        async with getattr(client, kind)("billing", "Orders"):
            assert "Orders" in state.subscribed_topics("billing")


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_a_group_reads_a_topic_that_is_created_after_its_consumer_has_stopped(kind):
    async with open_cluster(Options()) as cluster:
        async with connect(cluster.address) as client, getattr(client, kind)("billing", "Orders"):
            pass

        async with connect(cluster.address) as client:
            await client.send("Orders", "paid")

        assert ("billing",) == await Admin(cluster.address).topic_readers("Orders")
