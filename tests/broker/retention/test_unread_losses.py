"""Tests that the leader reports messages that retention deletes before they are consumed."""

from dledger_py.admin import Admin
from dledger_py.client import connect
from dledger_py.embedded import Options, open_cluster
from tests.monitoring.scraping import scrape
from tests.polling import wait_until

WITH_LIMIT = Options(settings={"retention_hours": 72, "keep_unfinished": False})


async def test_each_group_that_loses_messages_is_reported_with_topic_and_count():
    async with open_cluster(WITH_LIMIT) as cluster, connect(cluster.address) as mq:
        for _ in range(10):
            await mq.send("Orders", b"x", queue=0)
        for group, offset in (("behind", 3), ("finished", 10)):
            await mq.commit_offset(group, "Orders", 0, offset)

        async with (
            connect(cluster.address) as worker,
            worker.pop_consumer("pops", "Orders", from_="first") as messages,
        ):
            for _ in range(10):
                (await anext(messages)).ack()
        for _ in range(2):
            await mq.send("Orders", b"x", queue=1)
        await mq.commit_offset("finished", "Orders", 1, 2)

        await cluster.clock.advance(days=4)
        await cluster.clock.advance(days=4)

        events = await Admin(cluster.address).events()
        scraped = await scrape((await cluster.group.wait_leader()).broker.monitor)

    assert [event.text for event in events if event.key == "retention.deleted_unread"] == [
        "retention deleted 9 messages of Orders that behind had not consumed",
        "retention deleted 2 messages of Orders that pops had not consumed",
    ]
    assert scraped.values("dledger_expired_unread_total", topic="Orders") == [9, 2]


async def test_a_loss_is_reported_for_an_offline_group_that_never_received_a_message():
    async with open_cluster(WITH_LIMIT) as cluster, connect(cluster.address) as mq:
        await mq.create_topic("Orders")
        async with connect(cluster.address) as worker, worker.pop_consumer("idle", "Orders"):
            state = (await cluster.group.wait_leader()).broker.context.state
            await wait_until(lambda: state.subscribed_groups("Orders"))
        for queue in range(3):
            await mq.send("Orders", b"x", queue=queue)

        await cluster.clock.advance(days=4)
        await cluster.clock.advance(days=4)
        events = await Admin(cluster.address).events()

    assert [event.text for event in events if event.key == "retention.deleted_unread"] == [
        "retention deleted 3 messages of Orders that idle had not consumed"
    ]
