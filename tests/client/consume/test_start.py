"""Tests of `from_`: what a new consumer group skips, and what it must never skip."""

from functools import partial

import pytest
import trio

from dledger_py.client import Queue, connect
from dledger_py.embedded import Options, open_cluster
from tests.admin.broker_groups import open_groups
from tests.polling import wait_until

KINDS = ("consumer", "pop_consumer")


async def send_to_all(client, topic, text):
    """Send a message to each queue of the running broker groups, and return their texts."""
    queues = (await client._services.routes.poll(topic)).read_queues
    for queue in queues:
        await client.send(topic, text, queue=queue)
    return [text] * len(queues)


async def receive(consumer, count):
    """Return the next texts. A queue delivers in order, so its old message would be among them."""
    texts = []
    with trio.fail_after(30):
        while len(texts) < count:
            message = await anext(consumer)
            message.ack()
            texts.append(message.text)
    return texts


def open_consumer(client, kind, topic="T", **options):
    return getattr(client, kind)(kind, topic, **options)


@pytest.mark.parametrize("kind", KINDS)
async def test_last_skips_exactly_what_preceded_the_first_subscription(kind):
    async with open_cluster(Options(nodes=3)) as cluster, connect(cluster.address) as client:
        await client.create_topic("T", queues=2)
        await client.send("T", "old", queue=1)
        async with open_consumer(client, kind, from_="last"):
            pass
        await cluster.kill_leader()
        await cluster.wait_leader()
        await client.ensure_topic("T", queues=3, message_type="NORMAL", force=True)
        new = await send_to_all(client, "T", "new")

        async with open_consumer(client, kind, from_="last") as consumer:
            assert new == await receive(consumer, len(new))


@pytest.mark.parametrize("creates_topics", [True, False])
async def test_last_skips_nothing_in_a_topic_that_is_created_later(creates_topics):
    options = Options(settings={"auto_create_topics": creates_topics})
    async with open_cluster(options) as cluster, connect(cluster.address) as client:
        for kind in KINDS:
            async with open_consumer(client, kind, from_="last"):
                pass
        await client.create_topic("T", queues=2)
        new = await send_to_all(client, "T", "new")

        for kind in KINDS:
            async with open_consumer(client, kind, from_="last") as consumer:
                assert new == await receive(consumer, len(new))


@pytest.mark.not_awkward("groups", "gap", reason="it reads one queue from offset 0")
async def test_a_group_starts_at_the_first_message_or_at_a_time_and_a_broadcast_at_the_end():
    async with open_cluster(Options()) as cluster, connect(cluster.address) as client:
        await client.create_topic("T", queues=1)
        await client.send("T", "old")
        while (stored_at := await _send_and_get_time(client)) == await _time_of(client, 0):
            await trio.lowlevel.checkpoint()

        async with (
            client.consumer("timed", "T", from_=stored_at) as timed,
            client.consumer("default", "T") as default,
            client.consumer("broadcast", "T", broadcast=True) as broadcast,
        ):
            await client.send("T", "new")
            assert ["middle", "new"] == await receive(timed, 2)
            assert ["old"] == await receive(default, 1)
            assert ["new"] == await receive(broadcast, 1)


async def _send_and_get_time(client):
    return await _time_of(client, (await client.send("T", "middle")).queue_offset)


async def _time_of(client, offset):
    return (await client.pull("T", 0, offset)).messages[0].stored_at


async def _has_no_broker_group(admin):
    return not (await admin.cluster_routes()).broker_addr_table


@pytest.mark.parametrize("keeps_running", [False, True])
async def test_a_broker_group_that_was_down_skips_only_what_preceded_the_subscription(
    tmp_path, keeps_running
):
    """A running consumer knows the time even if the broker group that recorded it is gone."""
    async with open_groups(tmp_path) as site:
        client = site.client
        await site.create("T", "a", "b", queues=1)
        await send_to_all(client, "T", "old")
        await site.stop("b")
        starts = [client._services.group_start(kind, "last") for kind in KINDS]
        for start in starts:
            await start.open(["T"])
        if keeps_running:
            for node in site.groups["a"].names:  # `site.stop` would wait for a report to b.
                await site.groups["a"].stop(node)
            await wait_until(partial(_has_no_broker_group, site.admin))
        await site.start("b")
        new = await send_to_all(client, "T", "new")

        for kind, start in zip(KINDS, starts, strict=True):
            if keeps_running:
                await start.record(Queue("T", "b", 0))
            async with open_consumer(client, kind, from_="last") as consumer:
                assert new == await receive(consumer, len(new))
