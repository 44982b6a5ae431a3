"""Tests that a consumer group is subscribed wherever its topic is, even while it is offline."""

import pytest

from dledger_py.broker.clients import copied_subscriptions
from dledger_py.broker.state.change_times import GROUP
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import wait_until

QUEUE = {"consumer_group": "workers", "topic": "jobs", "queue_id": 0}
QUERY, COMMIT = QueryConsumerOffset(**QUEUE), UpdateConsumerOffset(**QUEUE, commit_offset=0)


def subscribers(cluster, name):
    state = cluster.leader(name).state
    return [group for group in state.subscribers.groups_of("jobs") if group in state.groups]


async def subscribe(cluster, name, request=QUERY):
    await cluster.ask(name, CreateGroup(), encode_body(GroupConfig(group_name="workers")))
    await cluster.settle()
    await cluster.ask(name, request)


@pytest.mark.parametrize("request_", [QUERY, COMMIT], ids=["subscription", "offset"])
async def test_a_new_subscription_is_reported(tmp_path, request_):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs")
        await subscribe(cluster, A, request_)

        assert ["workers"] == await wait_until(lambda: subscribers(cluster, B))


async def test_a_broker_group_that_gets_the_topic_gets_its_subscriptions(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs", A)
        await subscribe(cluster, A)
        await cluster.settle()
        assert "%RETRY%workers" not in cluster.leader(B).state.topics

        await cluster.create_topic("jobs", B)
        await cluster.settle()

        assert ["workers"] == subscribers(cluster, B)


@pytest.mark.parametrize("clean_offset", [True, False])
@pytest.mark.parametrize("request_", [QUERY, COMMIT], ids=["subscription", "offset"])
async def test_a_deleted_consumer_group_that_returns_is_reported(
    tmp_path, monkeypatch, request_, clean_offset
):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs")
        await subscribe(cluster, A, request_)
        await cluster.settle()
        for name in (A, B):
            await cluster.ask(name, DeleteGroup(group_name="workers", clean_offset=clean_offset))
        await cluster.stop(B)
        await cluster.start(B)
        await cluster.settle()
        monkeypatch.setattr(copied_subscriptions, "SIMULTANEOUS_MS", 0)

        await subscribe(cluster, A, request_)
        await cluster.settle()

        assert ["workers"] == subscribers(cluster, B)


@pytest.mark.parametrize("clean_offset", [True, False])
async def test_a_name_that_is_reused_immediately_is_restored_by_a_later_report(
    tmp_path, monkeypatch, clean_offset
):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs", A)
        await subscribe(cluster, A, COMMIT)
        for name in (B, A):
            await cluster.ask(name, DeleteGroup(group_name="workers", clean_offset=clean_offset))
        await subscribe(cluster, A, COMMIT)
        await cluster.settle()
        monkeypatch.setattr(copied_subscriptions, "SIMULTANEOUS_MS", 3_600_000)
        for name in (A, B):  # The deletion and the reuse were two hours ago.
            cluster.leader(name).state.change_times.by_kind[GROUP]["workers"] -= 7_200_000

        await cluster.create_topic("jobs", B)
        await cluster.settle()

        assert ["workers"] == subscribers(cluster, B)


async def test_a_change_that_is_close_to_a_deletion_does_not_undo_it(tmp_path, monkeypatch):
    monkeypatch.setattr(copied_subscriptions, "SIMULTANEOUS_MS", 3_600_000)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs")
        await subscribe(cluster, A)
        await cluster.settle()
        await cluster.ask(B, DeleteGroup(group_name="workers"))

        changed = GroupConfig(group_name="workers", consume_enable=False)
        await cluster.ask(A, CreateGroup(), encode_body(changed))
        await cluster.settle()

        assert "workers" not in cluster.leader(B).state.groups


@pytest.mark.parametrize("request_", [QUERY, COMMIT], ids=["subscription", "offset"])
async def test_a_group_that_missed_a_deletion_does_not_revive_the_consumer_group(
    tmp_path, request_
):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs")
        await subscribe(cluster, A, request_)
        await cluster.settle()
        await cluster.stop(A)
        await cluster.ask(B, DeleteGroup(group_name="workers", clean_offset=True))
        await cluster.stop(B)
        await cluster.start(B)
        await cluster.start(A)

        assert "workers" not in cluster.leader(B).state.groups


def tags_in_force(cluster, name):
    broker = cluster.leader(name)
    tags = broker.tags_in_force.of("workers", "jobs", broker.now_ms())
    return {tag for tag, until_ms in tags.items() if until_ms > broker.now_ms()}


@pytest.mark.parametrize("was_down", [False, True], ids=["gets the topic", "was down"])
async def test_a_broker_group_learns_the_tags_of_a_consumer_that_it_never_saw(tmp_path, was_down):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs", *((A, B) if was_down else (A,)))
        if was_down:
            await cluster.stop(B)
        async with (await cluster.client()).pop_consumer("workers", {"jobs": "a || b"}):
            await wait_until(lambda: cluster.leader(A).state.group_tags.of("workers", "jobs"))

        await (cluster.start(B) if was_down else cluster.create_topic("jobs", B))
        await cluster.settle()

        assert {"a", "b"} == tags_in_force(cluster, B)


async def test_a_new_tag_is_reported_unless_it_has_expired(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("jobs")
        await subscribe(cluster, A)
        await cluster.settle()
        broker = cluster.leader(A)
        now_ms = broker.now_ms()

        broker.tags_in_force.keep("workers", "jobs", {"old": now_ms - 1, "new": now_ms + 60_000})
        broker.flush()

        recorded = cluster.leader(B).state.group_tags
        assert ["new"] == list(await wait_until(lambda: recorded.of("workers", "jobs")))
