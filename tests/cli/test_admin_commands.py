"""Tests of `dledger admin`: mqadmin's command names, table and JSON output, and exit codes."""

import json
from typing import Any

import pytest

from dledger_py.cli.terminal.exits import describe
from dledger_py.client import SendUncertain
from dledger_py.remoting.commands.operations import ChangeMembers, TransferLeadership
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.router import Refused
from tests.admin.fake_cluster import DOWN_1, DOWN_2, DOWN_3, TOPICS, FakeCluster
from tests.cli.output import lines


def test_cluster_list(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "clusterList", "-n", fake.name_server)

    assert lines(ended.out) == [
        "#Cluster Name #Broker Name #BID #Addr #Version #Role #Term #InTPS #OutTPS #Node #Release",
        f"DefaultCluster broker-a 0 {fake.broker_address} V5_3_3 leader 7 12.50 3.00 n0 1.2.3",
        f"DefaultCluster broker-a 2 {DOWN_1} down n3",
    ]
    assert ended.code == 1  # One member does not respond.
    assert f"{DOWN_1} cannot be reached" in ended.err


def test_cluster_list_with_more_statistics(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "clusterList", "-m", "-n", fake.name_server)

    assert "DefaultCluster broker-a 0 41 40" in lines(ended.out)


def test_cluster_list_as_json(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "clusterList", "--json", "--namesrvAddr", fake.name_server)

    leader, dead = json.loads(
        "\n".join(line for line in ended.out.splitlines() if "[info" not in line)
    )
    assert leader == {
        "cluster": "DefaultCluster",
        "brokerName": "broker-a",
        "brokerId": 0,
        "address": fake.broker_address,
        "version": "V5_3_3",
        "role": "leader",
        "term": 7,
        "putTps": 12.5,
        "getTps": 3.0,
        "failure": None,
        "node": "n0",
        "membership": "voter",
        "site": "",
        "dledgerVersion": "1.2.3",
        "closed": False,
    }
    assert ("down", "n3") == (dead["role"], dead["node"])
    assert "cannot be reached" in dead["failure"]


@pytest.mark.parametrize("command", ["clusterList", "raftStatus"])
def test_unregistered_members_are_shown(dledger: Any, fake: FakeCluster, command: str) -> None:
    fake.broker.figures = {
        "raftMembership": "n0:voter,n1:voter,n2:voter,n3:learner",
        "raftClientAddresses": f"n0=h:1,n1={DOWN_2},n2={DOWN_3},n3={DOWN_1}",
    }
    ended = dledger("admin", command, "-n", fake.name_server)
    rows = json.loads(dledger("admin", command, "-n", fake.name_server, "--json").out)

    assert 1 == ended.code
    assert "has lost its quorum: 1 of 3 voters" in ended.err
    assert {"n1": DOWN_2, "n2": DOWN_3, "n3": DOWN_1} == {
        row["node"]: row["address"] for row in rows if row["role"] == "down"
    }


def test_cluster_list_fails_for_a_cluster_without_brokers(dledger: Any, fake: FakeCluster) -> None:
    fake.table.table.unregister(
        cluster="DefaultCluster", broker_name="broker-a", address=fake.broker_address
    )
    fake.table.table.unregister(cluster="DefaultCluster", broker_name="broker-a", address=DOWN_1)
    ended = dledger("admin", "clusterList", "-n", fake.name_server)

    assert 1 == ended.code
    assert f"no broker is registered with {fake.name_server}" in ended.err


def test_raft_status(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "raftStatus", "-n", fake.name_server)

    assert lines(ended.out) == [
        "#Broker Name #Node #Addr #Role #Member #Term #Last #Durable #Committed #Applied"
        " #Snapshot #Lag",
        f"broker-a n0 {fake.broker_address} leader voter 7 120 119 118 117 90 0",
        f"broker-a n3 {DOWN_1} down learner",
    ]
    assert ended.code == 1


def test_raft_status_as_json(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "raftStatus", "--json", "-n", fake.name_server)

    leader, dead = json.loads(
        "\n".join(line for line in ended.out.splitlines() if "[info" not in line)
    )
    assert (leader["node"], leader["durableIndex"], leader["lag"]) == ("n0", 119, 0)
    assert (leader["membership"], leader["snapshotIndex"]) == ("voter", 90)
    assert (dead["role"], dead["lastIndex"]) == ("down", None)


def test_transfer_leader(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "transferLeader", "-t", "n1", "-n", fake.name_server)

    assert (ended.code, ended.out.strip()) == (0, "n1 is the leader of broker-a")
    assert [TransferLeadership(transferee_id="n1")] == fake.broker.changes


def test_transfer_leader_fails_for_an_unknown_broker_group(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "transferLeader", "-t", "n1", "-b", "broker-z", "-n", fake.name_server)

    assert ended.code == 1
    assert "broker group 'broker-z' is not registered" in ended.err


@pytest.mark.parametrize(
    "command,requests,output",
    [
        (
            ["addMember", "-m", "n3", "-a", "10.0.0.4:1"],
            [ChangeMembers(change="add", node="n3", address="10.0.0.4:1")],
            "n3 was added to broker-a as a learner",
        ),
        (
            ["addMember", "-m", "n3", "-a", "10.0.0.4:1", "--learner"],
            [ChangeMembers(change="add", node="n3", address="10.0.0.4:1", stays_learner=True)],
            "n3 was added to broker-a as a learner",
        ),
        (
            ["removeMember", "-m", "n0", "-b", "broker-a"],
            [ChangeMembers(change="remove", node="n0")],
            "n0 was removed from broker-a",
        ),
        (
            ["replaceMember", "-m", "n3"],
            [ChangeMembers(change="replace", node="n3", address="10.0.0.4:1", only_silent=True)],
            "n3 rejoined broker-a as a learner",
        ),
        (
            ["replaceMember", "-m", "n3", "-a", "10.0.0.9:1", "--force"],
            [ChangeMembers(change="replace", node="n3", address="10.0.0.9:1")],
            "n3 rejoined broker-a as a learner",
        ),
    ],
)
def test_members_can_be_added_and_removed(
    dledger: Any, fake: FakeCluster, command: list[str], requests: list[ChangeMembers], output: str
) -> None:
    ended = dledger("admin", *command, "-n", fake.name_server)

    assert (ended.code, ended.out.strip()) == (0, output)
    assert requests == fake.broker.changes


def test_a_rejected_membership_change_is_reported(dledger: Any, fake: FakeCluster) -> None:
    fake.broker.refuse = Refused("the members were not changed: n3 is a member already")
    ended = dledger("admin", "addMember", "-m", "n3", "-a", "h:1", "-n", fake.name_server)
    unknown = dledger("admin", "replaceMember", "-m", "n7", "-n", fake.name_server)

    assert ended.code == 1
    assert "n3 is a member already" in ended.err
    assert unknown.code == 1
    assert "has no peer address for 'n7'" in unknown.err


def test_topic_list(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "topicList", "-n", fake.name_server)

    assert (ended.code, tuple(lines(ended.out))) == (0, TOPICS)


def test_topic_list_by_cluster(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "topicList", "-c", "-n", fake.name_server)

    assert lines(ended.out)[0] == "#Cluster Name #Topic #Consumer Group"
    assert "DefaultCluster Orders billing" in lines(ended.out)


def test_topic_route(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "topicRoute", "-t", "Orders", "-n", fake.name_server)

    assert lines(ended.out) == [
        "#Cluster #Broker Name #Read #Write #Perm #Addresses",
        f"DefaultCluster broker-a 4 16 6 0={fake.broker_address} 2={DOWN_1}",
    ]


def test_topic_route_as_json(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "topicRoute", "-t", "Orders", "--json", "-n", fake.name_server)

    assert json.loads(ended.out)["queueDatas"][0]["readQueueNums"] == 4


def test_topic_status(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "topicStatus", "-t", "Orders", "-n", fake.name_server)

    header, first, second = lines(ended.out)
    assert header == "#Broker Name #QID #Min Offset #Max Offset #Last Updated"
    assert first.startswith("broker-a 0 0 10 2023-11-1")
    assert first.endswith(",123")
    assert second.startswith("broker-a 1 0 11 ")


def test_update_topic_reports_an_update_of_an_existing_topic(
    dledger: Any, fake: FakeCluster
) -> None:
    ended = dledger("admin", "updateTopic", "-n", fake.name_server, "-t", "Orders", "-p", "4")

    assert (
        0,
        [f"update topic on {fake.broker_address} success.", "Updated topic Orders: perm = 4."],
    ) == (
        ended.code,
        lines(ended.out),
    )


def test_update_topic(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger(
        *("admin", "updateTopic", "-n", fake.name_server, "-c", "DefaultCluster", "-t", "New"),
        *("-r", "2", "-w", "3", "-p", "4", "-o", "true", "-a", "+message.type=FIFO"),
    )

    assert (ended.code, lines(ended.out)) == (
        0,
        [
            f"create topic to {fake.broker_address} success.",
            "Created the new topic New: readQueueNums = 2; writeQueueNums = 3; perm = 4; "
            "order = true; message.type = FIFO.",
        ],
    )
    assert fake.broker.changes == [
        CreateTopic(
            topic="New",
            default_topic="TBW102",
            read_queue_nums=2,
            write_queue_nums=3,
            perm=4,
            order=True,
            attributes="+message.type=FIFO",
        )
    ]


@pytest.mark.parametrize(
    "topic, given, queues",
    [
        ("New", (), (8, 8)),
        ("Orders", (), (3, 2)),  # The broker's current values.
        ("Orders", ("-w", "0"), (3, 0)),
        ("Orders", ("-r", "0", "-w", "65536"), (0, 65_536)),
    ],
)
def test_update_topic_keeps_settings_that_are_not_specified(
    dledger: Any, fake: FakeCluster, topic: str, given: tuple[str, ...], queues: tuple[int, int]
) -> None:
    ended = dledger(
        "admin",
        "updateTopic",
        "-b",
        fake.broker_address,
        "-t",
        topic,
        "-a",
        "+k=v",
        "--force",
        *given,
    )

    assert 0 == ended.code, ended.err
    (change,) = fake.broker.changes
    assert queues == (change.read_queue_nums, change.write_queue_nums)
    assert (6, False, "+k=v") == (change.perm, change.order, change.attributes)


WAITING = (
    "3 messages are waiting in queue 1 of Orders on broker-a, which no consumer reads because"
    " readQueueNums is 1."
    " To deliver them, run updateTopic -r 2"
)


def about_unread_queues(result: Any) -> list[str]:
    return [line for line in result.err.splitlines() if "which no consumer reads" in line]


WRITTEN = (
    "producers are sending to queue 1 of Orders on broker-a, which no consumer reads. To stop"
    " this, run updateTopic -w 1"
)


@pytest.mark.parametrize(
    "command, warnings",
    [
        (
            ("updateTopic", "-c", "DefaultCluster", "-t", "Orders", "-r", "1", "--force"),
            [WAITING, WRITTEN],
        ),
        (("updateTopic", "-c", "DefaultCluster", "-t", "Orders", "-p", "6"), []),
        (("topicStatus", "-t", "Orders"), [WAITING, WRITTEN]),
        (("consumerProgress", "-g", "billing"), [WAITING, WRITTEN]),
        (("consumerProgress",), [WAITING, WRITTEN]),
    ],
)
def test_messages_that_no_consumer_reads_are_reported(
    dledger: Any, fake: FakeCluster, command: tuple[str, ...], warnings: list[str]
) -> None:
    fake.broker.read_queues, fake.broker.behind_in = 1, (0, 1)
    ended = dledger("admin", *command, "-n", fake.name_server)
    fake.broker.read_queues = 2
    fine = dledger("admin", *command, "-n", fake.name_server)

    assert (0, 0) == (ended.code, fine.code)
    assert [f"dledger: {line}" for line in warnings] == about_unread_queues(ended)
    assert [] == about_unread_queues(fine)


def test_delete_topic(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger(
        "admin", "deleteTopic", "-n", fake.name_server, "-cDefaultCluster", "-tOrders", "--force"
    )

    assert ended.code == 0
    assert "delete topic [Orders] from cluster [DefaultCluster] success." in lines(ended.out)
    assert fake.broker.changes == [DeleteTopic(topic="Orders")]


def test_broker_status(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "brokerStatus", "-b", fake.broker_address)

    assert ended.code == 0
    assert lines(ended.out)[:2] == [fake.broker_address, "#Key #Value"]
    assert "raftTerm 7" in lines(ended.out)


def test_consumer_progress_for_one_group(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "consumerProgress", "-g", "billing", "-n", fake.name_server)

    found = lines(ended.out)
    assert found[0].startswith("#Topic #Broker Name #QID #Broker Offset #Consumer Offset #Diff")
    assert found[1].startswith("Orders broker-a 0 10 7 3 2 ")
    assert found[-2:] == ["Consume Diff Total: 3", "Consume Inflight Total: 2"]


def test_consumer_progress_for_all_groups(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "consumerProgress", "-n", fake.name_server)

    assert lines(ended.out) == [
        "#Group #Count #Model #TPS #Diff Total",
        "billing 1 CLUSTERING 1.50 3",
    ]


def test_a_group_without_a_retry_topic_is_listed(dledger: Any, fake: FakeCluster) -> None:
    """An operator created the group, and it has committed offsets."""
    fake.table.table.delete_topic("%RETRY%billing")
    ended = dledger("admin", "consumerProgress", "-n", fake.name_server)

    assert "billing 1 CLUSTERING 1.50 3" in lines(ended.out)


# -- exit codes ----------------------------------------------------------------------------------


def test_a_broker_error_prints_one_line_and_exits_with_1(dledger: Any, fake: FakeCluster) -> None:
    fake.broker.refuse = Refused("no such thing", code=29)

    ended = dledger("admin", "updateTopic", "-b", fake.broker_address, "-t", "T")

    assert (ended.code, ended.err) == (
        1,
        "dledger: the server responded with code 29 (INVALID_PARAMETER): no such thing\n",
    )


def test_a_malformed_broker_address_is_a_usage_error(dledger: Any) -> None:
    ended = dledger("admin", "brokerStatus", "-b", "broker-a:port")

    assert ended.code == 2
    assert "address 'broker-a:port' is not in the form host:port" in ended.err


@pytest.mark.parametrize(
    "arguments, words",
    [
        (["topicStatus", "-t", "Nobody"], "no route for topic 'Nobody'"),
        (["clusterList", "-c", "Other"], "cluster 'Other' is not registered (registered clusters"),
        (["consumerProgress", "-g", "who"], "consumer group 'who' has no offsets or consumers"),
    ],
)
def test_an_unknown_name_exits_with_1(
    dledger: Any, fake: FakeCluster, arguments: list[str], words: str
) -> None:
    ended = dledger("admin", *arguments, "-n", fake.name_server)

    assert ended.code == 1
    assert words in ended.err
    assert "Traceback" not in ended.err


def test_a_broker_address_given_as_a_name_server_is_explained(
    dledger: Any, fake: FakeCluster
) -> None:
    ended = dledger("admin", "clusterList", "-n", fake.broker_address)

    assert ended.code == 1
    assert f"check that {fake.broker_address} is the right kind of server" in ended.err


def test_an_uncertain_send_is_described_once() -> None:
    code, text = describe(SendUncertain("Orders", "7F00", "no answer in time")) or (0, "")

    assert (4, 1) == (code, text.count("may have"))


def test_an_unreachable_name_server_exits_with_3(dledger: Any) -> None:
    ended = dledger("admin", "topicList", "-n", DOWN_1)

    assert ended.code == 3
    assert ended.err.startswith(f"dledger: {DOWN_1} cannot be reached")
    assert ended.err.count("\n") == 1


@pytest.mark.parametrize(
    "arguments",
    [
        ["topicRoute"],
        ["updateTopic", "-t", "T", "-b", "1:1", "-c", "c"],
        ["updateTopic", "-t", "T", "-b", "h:1", "-p", "9"],
        ["brokerStatus", "-b", "h:1", "-c", "c"],
        ["topicList", "-n", "nonsense"],
        ["noSuchCommand"],
    ],
)
def test_a_usage_error_exits_with_2(dledger: Any, arguments: list[str]) -> None:
    ended = dledger("admin", *arguments)

    assert (ended.code, ended.out) == (2, "")
    assert "Error: " in ended.err
