"""Tests of `Admin` against a real name server and a fake broker."""

import re
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from dledger_py.admin import Admin, QueueLag, QueueState, UnknownName
from dledger_py.admin.base import _idle_topics
from dledger_py.admin.groups import delete as delete_group
from dledger_py.admin.records import NOT_REGISTERED_ID, MemberState, raft_states
from dledger_py.client.errors import CallTimedOut, NoRoute, ResponseError, Unreachable
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.commands.statistics import ConsumeStats, MessageQueue, QueueProgress
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.router import Refused
from tests.admin.fake_cluster import DOWN_1, DOWN_2, POP_TOPICS, TOPICS, fake_cluster


async def test_every_member_is_listed_and_a_dead_member_shows_its_error(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        leader, dead = await Admin(fake.name_server).cluster_list()

    assert (leader.broker_name, leader.broker_id, leader.address) == (
        "broker-a",
        0,
        fake.broker_address,
    )
    assert (leader.role, leader.term, leader.version) == ("leader", 7, "V5_3_3")
    assert (leader.put_per_s, leader.get_per_s, leader.failure) == (12.5, 3.0, None)
    assert (dead.broker_id, dead.role, dead.term, dead.put_per_s) == (2, "slave", None, 0.0)
    assert f"{DOWN_1} cannot be reached" in str(dead.failure)


async def test_a_broker_group_without_running_members_is_listed_as_unhealthy(
    tmp_path: Path,
) -> None:
    async with fake_cluster(tmp_path, lost=("broker-b",)) as fake:
        admin = Admin(fake.name_server)
        *_, lost = await admin.cluster_list(cluster="DefaultCluster")
        health = await admin.health()

    assert ("broker-b", NOT_REGISTERED_ID, DOWN_2) == (
        lost.broker_name,
        lost.broker_id,
        lost.address,
    )
    assert "broker-b has no leader: none of its members responds" == health.findings[0].text
    assert not health.serves


async def test_a_hung_broker_is_reported_as_failed(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        fake.broker.answers = False

        leader, _ = await Admin(fake.name_server, 2.0).cluster_list()
        with pytest.raises(CallTimedOut):
            await Admin(fake.name_server, 2.0).broker_status(cluster="DefaultCluster")

    assert "did not respond in time" in str(leader.failure)


async def test_topics_are_listed_by_name_server_and_by_cluster(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(fake.name_server)

        assert await admin.topic_list() == TOPICS
        assert await admin.topic_list(cluster="DefaultCluster") == TOPICS
        groups = {topic: names for _, topic, names in await admin.topic_groups()}
        with pytest.raises(UnknownName, match="registered clusters: DefaultCluster"):
            await admin.topic_list(cluster="Other")

    assert groups["Orders"] == ("billing",)
    assert groups["TBW102"] == ()


async def test_the_queues_of_a_topic_are_listed_in_order(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        queues = await Admin(fake.name_server).topic_status("Orders")

    assert queues == tuple(
        QueueState(
            broker_name="broker-a",
            queue_id=number,
            min_offset=0,
            max_offset=10 + number,
            last_update_ms=1_700_000_000_123,
        )
        for number in (0, 1)
    )


async def test_an_unknown_topic_has_no_route(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        with pytest.raises(NoRoute, match="'Nobody'"):
            await Admin(fake.name_server).topic_status("Nobody")


async def test_a_topic_is_created_on_the_leaders(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        addresses = await Admin(fake.name_server).update_topic(
            "New", cluster="DefaultCluster", read_queues=2, write_queues=3, perm=4
        )

    assert addresses == (fake.broker_address,)
    assert fake.broker.changes == [
        CreateTopic(
            topic="New", default_topic="TBW102", read_queue_nums=2, write_queue_nums=3, perm=4
        )
    ]


async def test_a_broker_error_is_returned_to_the_caller(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        fake.broker.refuse = Refused("the name is not a name", code=29)

        with pytest.raises(
            ResponseError, match=r"29 \(INVALID_PARAMETER\): the name is not a name"
        ):
            await Admin(fake.name_server).update_topic("N ew", broker_address=fake.broker_address)


async def test_a_deleted_topic_is_removed_from_brokers_and_name_servers(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(fake.name_server)

        await admin.delete_topic("Orders", cluster="DefaultCluster", force=True)
        with pytest.raises(NoRoute):
            await admin.topic_route("Orders")

    assert fake.broker.changes == [DeleteTopic(topic="Orders")]


async def test_write_permission_can_be_revoked_and_restored(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(fake.name_server)

        counts = (await admin.wipe_write_perm("broker-a"), await admin.add_write_perm("broker-a"))

    assert counts == (len(TOPICS), len(TOPICS))


async def test_a_pop_retry_topic_is_not_listed_as_a_consumer_group(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path, TOPICS + POP_TOPICS) as fake:
        groups = await Admin(fake.name_server).consumer_groups()

    assert ("billing", "left-over", "my_Orders", "popping") == groups


async def test_the_progress_of_a_consumer_group_is_reported(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(fake.name_server)

        groups = await admin.consumer_groups()
        progress = await admin.consumer_progress("billing")
        of_other_topic = await admin.consumer_progress("billing", topic="Other")
        with pytest.raises(UnknownName, match="'left-over'"):
            await admin.consumer_progress("left-over")

    lag = QueueLag(
        topic="Orders",
        broker_name="broker-a",
        queue_id=0,
        broker_offset=10,
        consumer_offset=7,
        pull_offset=9,
        last_ms=1,
    )
    assert groups == ("billing", "left-over")
    assert progress.queues == (lag,)
    assert (progress.lag, progress.inflight, progress.online) == (3, 2, 1)
    assert (progress.model, progress.consume_tps) == ("CLUSTERING", 1.5)
    assert of_other_topic.queues == ()


async def test_another_name_server_is_used_when_one_is_down(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(f"{DOWN_1};{fake.name_server}")

        assert await admin.topic_list() == TOPICS


async def test_a_change_that_misses_a_name_server_reports_where_it_applied(
    tmp_path: Path, caplog
) -> None:
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(f"{DOWN_1};{fake.name_server}")
        applied = f"{DOWN_1} cannot be reached.*took effect at {fake.name_server};"

        with pytest.raises(Unreachable, match=applied):
            await admin.wipe_write_perm("broker-a")
        await admin.delete_topic("Orders", force=True)
        with pytest.raises(Unreachable) as caught:
            await Admin(DOWN_1).wipe_write_perm("broker-a")

    assert "took effect" not in str(caught.value)
    assert re.search(f"its route may remain: .*{applied}", caplog.text)


async def test_dead_letters_are_deleted_although_a_name_server_is_down(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        await delete_group(Admin(f"{DOWN_1};{fake.name_server}"), "billing", clean=True, force=True)

    assert DeleteTopic(topic="%DLQ%billing") in fake.broker.changes


async def test_unreachable_is_raised_if_no_name_server_responds() -> None:
    with trio.fail_after(5), pytest.raises(Unreachable):
        await Admin(DOWN_1).cluster_list()


@pytest.mark.parametrize(
    "names, reason",
    [
        (("east", "west"), "there are several clusters; specify one of east, west"),
        ((), "no cluster is registered"),
    ],
)
async def test_a_change_needs_a_cluster_name_unless_there_is_exactly_one_cluster(
    names, reason, monkeypatch
) -> None:
    async def cluster_routes(_admin: Admin) -> ClusterInfo:
        return ClusterInfo(cluster_addr_table=dict.fromkeys(names, ()))

    monkeypatch.setattr(Admin, "cluster_routes", cluster_routes)

    with pytest.raises(UnknownName, match=re.escape(reason)):
        await Admin(DOWN_1).update_topic("T")


def test_lag_is_measured_against_the_leader_of_the_same_broker_group() -> None:
    def member(broker: str, broker_id: int, **runtime: str) -> MemberState:
        return MemberState(
            cluster="c",
            broker_name=broker,
            broker_id=broker_id,
            address=f"127.0.0.1:{broker_id}",
            runtime=runtime,
        )

    states = raft_states(
        [
            member("a", 0, raftRole="leader", raftLastIndex="10"),
            member("a", 2, raftRole="follower", raftLastIndex="7"),
            member("a", 3, raftRole="follower", raftLastIndex="11"),
            member("b", 1, raftRole="follower", raftLastIndex="5"),
            member("old", 0),
        ]
    )

    assert [0, 3, 0, None, None] == [state.lag for state in states]


@pytest.mark.parametrize(("clients", "idle"), [([Mock()], ()), ([], ("Orders",))])
async def test_a_topic_is_not_idle_if_one_broker_group_has_a_consumer_of_it(clients, idle) -> None:
    queue = MessageQueue(topic="Orders", broker_name="a", queue_id=0)
    table = {queue: QueueProgress(broker_offset=1, consumer_offset=0)}
    responses = (
        ConsumeStats(offset_table=table),
        ConsumeStats(offset_table=table, idle_topics=("Orders",)),
    )
    connections = Mock(connection_set=clients), Mock(connection_set=[])

    assert idle == _idle_topics(responses, connections)
