"""Tests that a key keeps its queue, whichever broker groups and name servers are running."""

import shutil

import pytest
from attrs import evolve

from dledger_py.admin import GroupsMissing
from dledger_py.admin.broker_groups import removal
from dledger_py.admin.requests.requester import ask_name_server
from dledger_py.broker.peers import reporter, reports
from dledger_py.broker.state.commands.peers import RemovePeer
from dledger_py.client import Queue, SendRefused
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.peers import RemoveBrokerGroup
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routing import DeleteTopicRoute
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.wire.codes import ResponseCode
from tests.broker.peers.cluster import A, B, C, open_cluster
from tests.polling import wait_until

KEYS = [f"key-{number}" for number in range(12)]


async def queue_of(client, key):
    receipt = await client.send("orders", b"x", group=key)
    return Queue("orders", receipt.broker, receipt.queue_id)


async def queues_of_keys(cluster):
    """Send a message for each key with a new client. A refused key has no queue."""
    client, queues = await cluster.client(), {}
    for key in KEYS:
        try:
            queues[key] = await queue_of(client, key)
        except SendRefused as error:
            if "another queue would break its order" not in str(error):
                raise
    return queues


@pytest.fixture
def one_attempt(monkeypatch):
    """Make a send fail after its first attempt, instead of waiting for its timeout."""

    async def give_up(producer, topic, route, attempts, deadline):
        raise SendRefused(topic, "", attempts.reason, retryable=True)

    monkeypatch.setattr("dledger_py.client.produce.producer.Producer._pause", give_up)


@pytest.mark.parametrize("absent", [A, B])
async def test_no_key_moves_while_a_broker_group_is_down(tmp_path, one_attempt, absent):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        before = await queues_of_keys(cluster)
        await cluster.stop(absent)
        await cluster.restart_name_server()

        remaining = {key: queue for key, queue in before.items() if queue.broker != absent}
        assert 0 < len(remaining) < len(KEYS)
        assert remaining == await queues_of_keys(cluster)
        assert absent != (await (await cluster.client()).send("orders", b"no key")).broker


async def test_a_send_waits_for_the_broker_group_of_its_key(tmp_path, nursery):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        before = await queues_of_keys(cluster)
        await cluster.stop(B)
        client = await cluster.client()
        await client.send("orders", b"This caches a route without the group.")
        nursery.start_soon(cluster.start, B)

        assert before == {key: await queue_of(client, key) for key in KEYS}


async def test_no_key_moves_while_a_broker_group_is_closed(tmp_path, one_attempt):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        before = await queues_of_keys(cluster)
        await cluster.admin.wipe_write_perm(B)

        remaining = {key: queue for key, queue in before.items() if queue.broker == A}
        assert remaining == await queues_of_keys(cluster)


@pytest.mark.parametrize(
    ("fields", "is_ordered"),
    [
        ({}, False),
        ({"order": True}, True),
        ({"attributes": "+message.type=FIFO"}, True),
        ({"attributes": "+message.type=LITE"}, True),
        ({"attributes": "+cleanup.policy=COMPACTION"}, True),
    ],
)
async def test_apache_clients_get_the_list_of_an_ordered_topic(tmp_path, fields, is_ordered):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", B, queues=2, **fields)
        assert cluster.route("orders").order_topic_conf is None, "one group's keys cannot move"
        await cluster.create_topic("orders", A, queues=3, **fields)
        await cluster.stop(B)

        expected = "broker-a:3;broker-b:2" if is_ordered else None
        assert expected == cluster.route("orders").order_topic_conf


async def test_the_list_gives_each_key_the_queue_that_it_has_without_a_list(tmp_path):
    """Producers sort a route's groups by name, so a topic that gains a list keeps its order."""
    async with open_cluster(tmp_path, "broker-9", "broker-10", "Broker-x") as cluster:
        for queues, name in enumerate(cluster.groups, 1):
            await cluster.create_topic("orders", name, queues=queues, order=True)
        route = cluster.route("orders")
        without = queue_counts(evolve(route, queue_list=None, order_topic_conf=None))

        assert "Broker-x:3;broker-10:2;broker-9:1" == route.order_topic_conf == route.queue_list
        assert list(without.items()) == list(queue_counts(route).items())


async def test_a_group_in_which_the_topic_is_read_only_has_no_keys(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        await cluster.create_topic("orders", B, perm=4)
        await cluster.stop(B)

        assert {A: 4} == cluster.queue_list("orders")
        with pytest.raises(GroupsMissing, match=B):  # It may still have a backlog.
            await cluster.admin.topic_status("orders")


async def test_an_absent_group_does_not_concern_a_topic_that_it_never_had(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", A)
        await cluster.stop(B)

        assert 4 == len(await cluster.admin.topic_status("orders"))


async def test_health_names_a_running_group_whose_reports_do_not_arrive(tmp_path):
    async def notes():
        return [f.text for f in (await cluster.admin.health()).findings if "no report" in f.text]

    async with open_cluster(tmp_path) as cluster:
        await wait_until(lambda: not cluster.leader(B).state.adoption.is_pending)
        assert [] == await notes()
        await cluster.leader(B).proposer.commit(RemovePeer(stamped_ms=1, name=A))

        assert ["broker-b has had no report from broker-a"] == [n[:40] for n in await notes()]


async def test_an_idle_link_notices_that_the_peer_has_lost_its_record(tmp_path, monkeypatch):
    monkeypatch.setattr(reporter, "PROBE_INTERVAL_S", 0.05)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", B)
        await cluster.settle()
        await cluster.leader(A).proposer.commit(RemovePeer(stamped_ms=1, name=B))

        assert await wait_until(lambda: cluster.leader(A).state.peers.hosts("orders"))


async def test_the_newest_record_of_an_absent_group_decides(tmp_path):
    async with open_cluster(tmp_path, A, B, C) as cluster:
        for topic in ("grown", "deleted"):
            await cluster.create_topic(topic)
        await cluster.stop(A)
        await cluster.create_topic("grown", C, queues=6)
        await cluster.ask(C, DeleteTopic(topic="deleted"))
        await cluster.stop(C)
        await cluster.start(A)

        assert {A: 4, B: 4, C: 6} == cluster.queue_list("grown")
        assert {A: 4, B: 4} == cluster.queue_list("deleted")


async def test_a_group_that_was_down_learns_of_every_change(tmp_path, monkeypatch):
    monkeypatch.setattr(reports, "ROWS_MAX", 2)
    topics = [f"t{number}" for number in range(7)]
    async with open_cluster(tmp_path) as cluster:
        for topic in topics[1:]:
            await cluster.create_topic(topic, B)
        await cluster.stop(A)
        await cluster.create_topic(topics[0], B)
        for topic in topics[2::2]:
            await cluster.ask(B, DeleteTopic(topic=topic))
        await cluster.start(A)

        assert {"TBW102", "t0", "t1", "t3", "t5"} == set(cluster.leader(A).state.peers.topics[B])


async def test_a_group_that_has_lost_its_data_gets_its_queues_again(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", A)
        await cluster.create_topic("orders", B, queues=3)
        await cluster.stop(B)
        shutil.rmtree(tmp_path / B / "n0")
        await cluster.start(B)

        await wait_until(lambda: [A, B] == cluster.writable("orders"))
        assert {A: 4, B: 3} == cluster.queue_list("orders")


async def test_a_topic_that_a_group_deleted_unnoticed_is_not_created_again(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        await cluster.stop(A)
        await cluster.ask(B, DeleteTopic(topic="orders"))
        await cluster.start(A)

        await wait_until(lambda: not cluster.leader(A).state.peers.hosts("orders"))
        assert "orders" not in cluster.leader(B).state.topics


async def test_a_new_leader_continues_the_reports(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, size=3)
        await cluster.create_topic("orders")
        old = await cluster.groups[B].wait_leader()
        follower, _ = await cluster.groups[B].wait_followers()
        await old.broker.context.leadership.hand_over(follower.node)
        await cluster.settle()
        await cluster.create_topic("orders", B, queues=5)
        await cluster.stop(B)

        assert {A: 4, B: 5} == cluster.queue_list("orders")


async def test_a_topic_that_is_deleted_from_one_group_leaves_the_list(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        await cluster.ask(B, DeleteTopic(topic="orders"))
        await ask_name_server(cluster.admin, DeleteTopicRoute(topic="orders"))
        await cluster.create_topic("orders", A, queues=5)

        assert {A: 5} == cluster.queue_list("orders")


async def test_a_removed_group_leaves_every_list_until_it_returns(tmp_path):
    def lost():
        return [group.broker_name for group in cluster.name_server.table.lost_groups()]

    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        removal, code = RemoveBrokerGroup(broker_name=B), ResponseCode.ILLEGAL_OPERATION
        assert "is running" in (await cluster.ask(A, removal, accept=(code,))).remark
        await cluster.stop(B)
        await cluster.restart_name_server()
        assert [B] == lost()

        await cluster.ask(A, removal)
        assert ({A: 4}, []) == (cluster.queue_list("orders"), lost())

        await cluster.start(B)
        await cluster.stop(B)
        assert {A: 4, B: 4} == cluster.queue_list("orders")


async def test_a_new_group_can_have_the_name_of_a_removed_one(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", B)
        await (await cluster.client()).send("orders", b"x")
        await wait_until(lambda: cluster.name_server.table.owners.is_owned(B))
        await cluster.stop(B)
        await cluster.ask(A, RemoveBrokerGroup(broker_name=B))
        shutil.rmtree(tmp_path / B)
        await cluster.add(B)
        assert not cluster.name_server.table.owners.is_owned(B)


async def test_a_removal_shows_its_effect_and_needs_all_other_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(removal, "PREVIEWED_TOPICS_MAX", 1)

    async def preview(*names):
        return await removal.preview(cluster.admin, frozenset(names), is_repeated=False)

    async with open_cluster(tmp_path, A, B, C) as cluster:
        await cluster.create_topic("orders", order=True)
        await cluster.create_topic("another")
        await cluster.create_topic("unaffected", A)
        await cluster.stop(B)
        await cluster.stop(C)
        for name, error in ((A, "is running"), ("typo", "not listed"), (B, "c would miss")):
            with pytest.raises(ClientError, match=error):
                await preview(name)

        _stranded, move, others = await preview(B, C)
        assert ("orders", {A: 4, B: 4, C: 4}, {A: 4}) == (move.topic, move.before, move.after)
        assert "also move in another" in str(others)
        assert (A,) == await removal.remove(cluster.admin, frozenset((B, C)))
        assert {A: 4} == cluster.queue_list("orders")
