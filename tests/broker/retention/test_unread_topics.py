"""Tests that a topic keeps its messages until it has a reader, and that `health` names it."""

import pytest

from dledger_py.admin import Admin
from dledger_py.broker.retention import unread_topics
from dledger_py.broker.state.commands.offsets import Unsubscribe
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup, DeleteTopic
from dledger_py.broker.state.commands.unread_topics import RecordBroadcasts
from dledger_py.client import connect
from dledger_py.client.declared_topics import BROADCAST_PROPERTIES
from dledger_py.embedded import open_cluster
from tests.broker.retention.backlogs import (
    check_only_on_request,
    open_session,
    push_out,
)
from tests.polling import wait_until

pytestmark = pytest.mark.not_awkward("groups", reason="it inspects the state of one broker group")


async def leader_state(cluster):
    return (await cluster.group.wait_leader()).broker.context.state


async def expire_the_log(cluster):
    for _ in range(2):
        await cluster.clock.advance(days=4)


def is_empty(state, topic):
    return state.first_readable_offset(topic, 0) == state.queues.next_offset(topic, 0)


async def topic_notes(cluster):
    health = await Admin(cluster.address).health()
    assert health.healthy
    return [finding.text for finding in health.findings if finding.about == "topic"]


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_a_first_consumer_that_starts_days_later_receives_every_message(kind):
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        for number in range(3):
            await mq.send("Jobs", str(number), queue=0)
        await expire_the_log(cluster)
        state = await leader_state(cluster)
        assert list(state.archive.topics()) == ["Jobs"]

        await mq.send("Jobs", "3", queue=0)
        received = set()
        async with getattr(mq, kind)("workers", "Jobs") as messages:
            while b"3" not in received:
                received.add((message := await anext(messages)).body)
                message.ack()

        assert received == {b"0", b"1", b"2", b"3"}


async def test_health_names_a_misspelt_topic_within_minutes_until_it_has_a_reader():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await mq.create_topic("Empty")
        await mq.create_topic("Jobs")
        async with mq.consumer("workers", "Jobs"):
            state = await leader_state(cluster)
            await wait_until(lambda: state.subscribed_groups("Jobs"))
        for topic in ("Jobs", "Jbos", "Jbos"):
            await mq.send(topic, b"job")
        await cluster.clock.advance(seconds=45)
        assert await topic_notes(cluster) == []

        await cluster.clock.advance(minutes=2)
        [note] = await topic_notes(cluster)
        assert note.startswith(
            "topic Jbos has no reader (consumers subscribe to Jobs), so it keeps 2 messages"
        )

        async with mq.consumer("others", "Jbos"):
            await wait_until(lambda: state.subscribed_groups("Jbos"))
        await cluster.clock.advance(minutes=1)
        assert await topic_notes(cluster) == []


async def test_health_names_only_the_largest_unread_topics(monkeypatch):
    monkeypatch.setattr(unread_topics, "NAMED_MAX", 1)
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        for topic in ("Small", "Large", "Large"):
            await mq.send(topic, b"job")
        await cluster.clock.advance(minutes=3)

        named, others = await topic_notes(cluster)
        assert named.startswith("topic Large has no reader, so it keeps 2 messages")
        assert others.startswith("further topics have no reader")


async def test_broadcasts_follow_the_limits_of_the_log():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        state = await leader_state(cluster)
        await mq.create_topic("Prices")
        async with mq.consumer("caches", "Prices", broadcast=True):
            await wait_until(lambda: state.unread_topics.broadcast)
        await mq.send("Prices", b"price", queue=0)
        await mq.send("Events", b"event", queue=0, properties=BROADCAST_PROPERTIES)
        await mq.send("Pulled", b"job", queue=0)
        await mq.pull("Pulled", 0, 0)
        await expire_the_log(cluster)

        assert [is_empty(state, topic) for topic in ("Prices", "Events")] == [True, True]
        assert not is_empty(state, "Pulled")
        assert [note.split()[1] for note in await topic_notes(cluster)] == ["Pulled"]


@pytest.mark.parametrize(
    "removal",
    [
        Unsubscribe(stamped_ms=1, group="workers", topic="Jobs"),
        DeleteGroup(stamped_ms=1, name="workers"),
        DeleteGroup(stamped_ms=1, name="workers", clean_offsets=True),
    ],
    ids=["unsubscribed", "deleted", "deleted with its offsets"],
)
async def test_removing_the_last_reader_releases_only_the_stored_messages(
    tmp_path, monkeypatch, removal
):
    check_only_on_request(monkeypatch)
    async with open_session(tmp_path) as session:
        await session.send("Jobs", (0, 1))
        await session.leader.broker.context.proposer.commit(removal)
        await session.send("Jobs", (2, 3))
        await push_out(session)

        assert await session.read("Jobs") == [2, 3]


async def test_a_re_created_topic_does_not_inherit_the_exceptions(tmp_path, monkeypatch):
    check_only_on_request(monkeypatch)
    async with open_session(tmp_path) as session:
        commit = session.leader.broker.context.proposer.commit
        await session.put_topic("Prices")
        await commit(RecordBroadcasts(stamped_ms=1, topics=("Prices", "Missing")))
        assert session.state.unread_topics.broadcast == {"Prices"}

        await commit(DeleteTopic(stamped_ms=1, name="Prices"))
        await session.put_topic("Prices")
        await session.send("Prices", (0, 1))
        await push_out(session)

        assert await session.read("Prices") == [0, 1]
