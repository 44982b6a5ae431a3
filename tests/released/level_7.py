"""Stores and checks the data of two sites after a promotion, for `make_data` and `test_data`."""

from datetime import timedelta

from dledger_py.client import connect
from dledger_py.client.errors import ClientError
from dledger_py.cluster.local import LocalCluster
from tests.polling import wait_until

FOLDER = "promoted"
TOPIC = "KeptAcrossGap"


def two_sites(folder, **options):
    settings = {"retention_hours": "0", "join_wait_ms": "0"}
    return LocalCluster(folder, nodes=1, standby=1, settings=settings, **options)


async def wait_for(cluster, node, condition):
    """Wait until a member's status meets the condition, and return that of the whole group."""

    async def reached():
        (group,) = await cluster.admin().site_status()
        return node in group.statuses and condition(group.statuses[node]) and group

    return await wait_until(reached, interval_s=0.1, retry_on=ClientError)


async def store(folder, modules):
    """Leave a promoted member with a gap in its offsets, and a superseded one with a lost send."""
    async with (
        two_sites(folder, modules=modules).running() as cluster,
        connect(cluster.namesrv_address, timeout_s=30) as mq,
    ):
        await cluster.admin().update_topic(TOPIC, read_queues=1, write_queues=1)
        await mq.send(TOPIC, b"shared")
        await mq.send(TOPIC, b"delayed", delay=timedelta(hours=1))
        await wait_for(cluster, "n1", lambda status: status.messages >= 2)
        await cluster.stop("n1")
        await mq.send(TOPIC, b"lost")
        # Without a snapshot, it would look like an empty copy at the new addresses of a test.
        await cluster.stop("n0")
        await cluster.start("n1")
        group = await wait_for(cluster, "n1", lambda status: status.state == "standby")
        await cluster.admin().promote_site(group, "west", accept_data_loss=True, force=True)
        await mq.send(TOPIC, b"after the gap")
        await cluster.start("n0")
        await wait_for(cluster, "n0", lambda status: status.state == "superseded")
