"""Tests real clients whose subscriptions differ within one group, and what `health` says."""

import trio

from dledger_py.broker.clients.active_consumers import POPS_FIRST
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import PATIENCE_S, wait_until


async def receive(consumer, count: int) -> list[str]:
    texts = []
    with trio.fail_after(PATIENCE_S):
        for _ in range(count):
            message = await anext(consumer)
            texts.append(message.text)
            message.ack()
    return sorted(texts)


async def reasons(cluster) -> list[str]:
    health = await cluster.admin.health()
    return [finding.text for finding in health.findings if finding.about == "consumers"]


async def test_a_deployment_that_widens_a_filter_loses_nothing(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T", queues=1)
        old_client, new_client = await cluster.client(), await cluster.client()
        async with new_client.consumer("g", {"T": "paid || refunded"}, from_="first") as new:
            async with old_client.consumer("g", {"T": "paid"}, from_="first") as old:
                await wait_until(lambda: len(old.queues) + len(new.queues) == 4 and old.queues)
                for tag in ("paid", "paid", "refunded", "refunded"):  # One for each broker group.
                    await new_client.send("T", tag, tag=tag)
                assert ["paid"] == await receive(old, 1)
                (reason,) = await reasons(cluster)

            assert ["paid", "refunded", "refunded"] == await receive(new, 3)
            assert [] == await reasons(cluster)

    assert "g has different filters for topic T ('paid' and 'paid || refunded')" in reason


async def test_a_push_consumer_waits_for_the_pop_consumers_in_every_broker_group(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T", queues=1)
        popping, pushing = await cluster.client(), await cluster.client()
        await cluster.stop(B)
        async with trio.open_nursery() as nursery:

            async def push(task_status):
                async with pushing.consumer("g", "T") as pushed:
                    task_status.started()
                    assert ["second"] == await receive(pushed, 1)

            async with popping.pop_consumer("g", "T", from_="first") as popped:
                await nursery.start(push)
                await popping.send("T", "first")
                assert ["first"] == await receive(popped, 1)
                (reason,) = await reasons(cluster)
                await cluster.start(B)
                await wait_until(
                    lambda: POPS_FIRST in cluster.leader(B).state.group_tags.of("g", "T")
                )
            await popping.send("T", "second")

    assert "push consumers receive nothing until its workers and pop consumers have" in reason


async def test_two_services_with_one_group_name_get_their_own_messages_and_retries(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        for topic in ("Orders", "Mail"):
            await cluster.create_topic(topic, queues=2)
        one, other = await cluster.client(), await cluster.client()
        async with (
            one.consumer("g", "Orders", from_="first") as orders,
            other.consumer("g", "Mail", from_="first") as mail,
        ):
            for topic in ("Orders", "Orders", "Mail", "Mail"):
                await one.send(topic, topic)
            assert ["Orders", "Orders"] == await receive(orders, 2)
            assert ["Mail"] == await receive(mail, 1)
            with trio.fail_after(PATIENCE_S):
                (await anext(mail)).nack(retry_after=1)
            assert ["Mail"] == await receive(mail, 1)
            await one.send("Orders", "last")
            assert ["last"] == await receive(orders, 1)
            (reason,) = await reasons(cluster)

    assert "g has consumers with different topics ('Mail' and 'Orders')" in reason
