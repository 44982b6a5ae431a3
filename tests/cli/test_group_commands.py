"""Tests of the `dledger admin` commands for groups, producers and settings, with a fake broker."""

import json
from typing import Any

import pytest

from dledger_py.remoting.commands.groups import DeleteGroup, GroupConfig
from dledger_py.remoting.commands.resets import CloneOffsets, ResetOffsets
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.commands.transactions import ResumeCheck
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import offset_message_id, pack_host
from tests.admin.fake_cluster import FakeCluster
from tests.cli.output import lines

POLICY = '{"type":"EXPONENTIAL"}'


def parsed(text: str) -> Any:
    return json.loads("\n".join(line for line in text.splitlines() if "[info" not in line))


RESET = {"group": "billing", "topic": "Orders", "is_force": True}

CHANGES: dict[str, tuple[list[object], str]] = {
    "updateSubGroup -c DefaultCluster -g billing -r 3 -s false": (
        [
            GroupConfig(
                group_name="billing", retry_queue_nums=7, retry_max_times=3, consume_enable=False
            )
        ],
        "update subscription group on BROKER success.",
    ),
    f"updateSubGroup -b BROKER -g fresh -p {POLICY}": (
        [GroupConfig(group_name="fresh", group_retry_policy={"type": "EXPONENTIAL"})],
        "create subscription group to BROKER success.",
    ),
    "deleteSubGroup -c DefaultCluster -g billing --force": (
        [DeleteGroup(group_name="billing")],
        "delete subscription group from BROKER success.",
    ),
    "deleteSubGroup -b BROKER -g billing -r true --force": (
        [
            DeleteGroup(group_name="billing", clean_offset=True),
            DeleteTopic(topic="%RETRY%billing"),
            DeleteTopic(topic="%DLQ%billing"),
        ],
        "delete subscription group from BROKER success.",
    ),
    "resetOffsetByTime -g billing -t Orders -s 17 --force": (
        [ResetOffsets(**RESET, timestamp=17)],
        "broker-a 1 5",
    ),
    "resetOffsetByTime -g billing -t Orders -s -1 --force": (
        [ResetOffsets(**RESET, timestamp=-1)],
        "broker-a 0 4",
    ),
    "resetOffsetByTime -g billing -t Orders -q 1 -o 5 -b broker-a --force": (
        [ResetOffsets(**RESET, timestamp=-1, queue_id=1, offset=5)],
        "broker-a 1 5",
    ),
    "skipAccumulatedMessage -g billing -t Orders --force": (
        [ResetOffsets(**RESET, timestamp=-1)],
        "broker-a 0 4",
    ),
    "cloneGroupOffset -s billing -d audit -t Orders -o false --force": (
        [CloneOffsets(src_group="billing", dest_group="audit", topic="Orders")],
        "copied the offsets of billing in topic Orders to audit",
    ),
    "updateTopicPerm -c DefaultCluster -t Orders -p 4": (
        [CreateTopic(topic="Orders", read_queue_nums=3, write_queue_nums=2, perm=4)],
        "update topic perm to 4 in BROKER success.",
    ),
    "updateBrokerConfig -c DefaultCluster -k maxMessageSize -v 7": (
        [b"maxMessageSize=7\n"],
        "update broker config success, BROKER",
    ),
    "resumeTransaction -i ID": (
        [ResumeCheck(msg_id="ID")],
        "BROKER will check transaction ID with its producer again",
    ),
}


def words(command: str, fake: FakeCluster) -> list[str]:
    return [_named(word, fake) for word in command.split()]


def _named(text: str, fake: FakeCluster) -> str:
    place = offset_message_id(pack_host("127.0.0.1", fake.broker.port), 5)
    return text.replace("BROKER", fake.broker_address).replace("ID", place)


@pytest.mark.parametrize("command", CHANGES)
def test_a_change_reaches_the_broker_and_is_reported(
    dledger: Any, fake: FakeCluster, command: str
) -> None:
    changes, output = CHANGES[command]
    ended = dledger("admin", *words(command, fake), "-n", fake.name_server)
    again = dledger("admin", *words(command, fake), "-n", fake.name_server, "--json")
    expected = [
        ResumeCheck(msg_id=_named("ID", fake)) if isinstance(change, ResumeCheck) else change
        for change in changes
    ]

    assert 0 == ended.code
    assert not ended.err or "--force" in command
    assert _named(output, fake) in lines(ended.out)
    assert expected * 2 == fake.broker.changes
    assert parsed(again.out)


@pytest.mark.parametrize("command", CHANGES)
def test_a_rejected_change_reports_the_reason(
    dledger: Any, fake: FakeCluster, command: str
) -> None:
    fake.broker.refuse = Refused("not today", code=16)
    ended = dledger("admin", *words(command, fake), "-n", fake.name_server)

    assert (1, "") == (ended.code, ended.out)
    assert "16 (NO_PERMISSION): not today" in ended.err


QUESTIONS = {
    "getConsumerConfig -g billing": {"retryQueueNums 7", 'groupRetryPolicy {"type": "CUSTOMIZED"}'},
    "consumerConnection -g billing": {"c-1 10.0.0.9:1 JAVA 479", "MessageModel: CLUSTERING"},
    "consumerStatus -g billing": {"c-1", '"mqTable": {'},
    "consumerStatus -g billing -i c-1": {"c-1", '"mqTable": {'},
    "producerConnection -g pg -t Orders": {"p-1 10.0.0.8:1 GO 431"},
    "producer -b BROKER": {"pg p-1 10.0.0.8:1 GO 431"},
    "getBrokerConfig -b BROKER": {"maxMessageSize 4"},
    "getBrokerConfig -c DefaultCluster": {"maxMessageSize 4"},
}


@pytest.mark.parametrize("command", QUESTIONS)
def test_a_query_command_prints_its_result(dledger: Any, fake: FakeCluster, command: str) -> None:
    ended = dledger("admin", *words(command, fake), "-n", fake.name_server)
    again = dledger("admin", *words(command, fake), "-n", fake.name_server, "--json")

    assert (0, "") == (ended.code, ended.err)
    assert QUESTIONS[command] <= set(lines(ended.out))
    assert parsed(again.out)


@pytest.mark.parametrize("command", ["consumerStatus", "consumerConnection"])
@pytest.mark.parametrize("more", [(), ("--json",)])
def test_consumers_with_different_subscriptions_are_reported(
    dledger: Any, fake: FakeCluster, command: str, more: tuple[str, ...]
) -> None:
    fake.broker.differences = {"Orders": {"": ("c-3",), "TagA": ("c-1", "c-2")}}
    ended = dledger("admin", command, "-g", "billing", "-n", fake.name_server, *more)

    assert 0 == ended.code
    assert "consumers in group billing have different subscriptions to Orders" in ended.err
    assert "c-3: not subscribed; c-1, c-2: 'TagA'" in ended.err


FAILURES = {
    "getConsumerConfig -g nobody": (1, "consumer group 'nobody' does not exist"),
    "consumerConnection -g nobody": (1, "group 'nobody' has no connected consumers"),
    "consumerStatus -g nobody": (1, "group 'nobody' has no connected consumers"),
    "consumerStatus -g billing -i c-9": (1, "client 'c-9' is not connected to group 'billing'"),
    "producerConnection -g nobody -t Orders": (1, "no producer of group nobody"),
    "resetOffsetByTime -g billing -t Nobody -s 0": (1, "'Nobody'"),
    "resetOffsetByTime -g billing -t Orders -s 0 -b broker-z": (1, "'broker-z'"),
    "resetOffsetByTime -g billing -t Orders": (2, "either a time with -s or an offset with -o"),
    "resetOffsetByTime -g billing -t Orders -o 5": (2, "-o requires a queue"),
    "resetOffsetByTime -g billing -t Orders -s soon": (2, "'soon'"),
    "updateSubGroup -g billing -c C -b 127.0.0.1:1": (2, "-b and -c cannot be used together"),
    "updateSubGroup -c Other -g billing": (1, "registered clusters: DefaultCluster"),
    "updateSubGroup -c DefaultCluster -g billing -p [1]": (2, "not a valid duration"),
    "updateSubGroup -c DefaultCluster -g billing -p {": (2, "is not valid JSON"),
    "updateTopicPerm -c DefaultCluster -t New -p 4": (1, "no such topic"),
    "cloneGroupOffset -s nobody -d billing -t Orders": (1, "consumer group 'nobody'"),
    "addWritePerm -b broker-z": (1, "'broker-z' is not registered with any name server"),
    "wipeWritePerm -b broker-z": (1, "'broker-z' is not registered with any name server"),
    "resumeTransaction -i rubbish": (1, "offset message id"),
    "updateBrokerConfig -c DefaultCluster -k a=b -v 1": (2, "the key must not contain '='"),
}


@pytest.mark.parametrize("command", FAILURES)
def test_an_invalid_group_command_reports_the_reason(
    dledger: Any, fake: FakeCluster, command: str
) -> None:
    code, message = FAILURES[command]
    ended = dledger("admin", *words(command, fake), "-n", fake.name_server)

    assert (code, "") == (ended.code, ended.out)
    assert message in ended.err
    assert (code == 1) == ended.err.startswith("dledger: ")
    assert [] == fake.broker.changes


ABSENT = {
    "deleteTopic -c DefaultCluster -t New": "'New' does not exist in cluster 'DefaultCluster'",
    "deleteSubGroup -c DefaultCluster -g nobody": "'nobody' does not exist in DefaultCluster",
    "deleteSubGroup -b BROKER -g nobody -r true": "'nobody' does not exist on BROKER",
    "deleteSubGroup -b BROKER -g deleted": "'deleted' does not exist on BROKER",
}


@pytest.mark.parametrize("command", ABSENT)
def test_deleting_a_nonexistent_resource_fails(
    dledger: Any, fake: FakeCluster, command: str
) -> None:
    ended = dledger("admin", *words(command, fake), "-n", fake.name_server)
    again = dledger("admin", *words(command, fake), "-n", fake.name_server, "--json")

    assert (1, "") == (ended.code, ended.out)
    assert _named(ABSENT[command], fake) in ended.err
    assert "nothing was deleted" in ended.err
    assert (1, []) == (again.code, parsed(again.out)["brokers"])


def test_the_remaining_offsets_of_a_deleted_group_can_be_deleted(
    dledger: Any, fake: FakeCluster
) -> None:
    command = words("deleteSubGroup -b BROKER -g deleted -r true --force", fake)

    assert 0 == dledger("admin", *command, "-n", fake.name_server).code


def test_write_permissions(dledger: Any, fake: FakeCluster) -> None:
    wiped = dledger("admin", "wipeWritePerm", "-b", "broker-a", "-n", fake.name_server)
    added = dledger("admin", "addWritePerm", "-b", "broker-a", "-n", fake.name_server, "--json")

    assert "sends are no longer routed to broker-a: 5 topics" in wiped.out
    assert "broker-a has not recorded this change" in wiped.err
    assert {"brokerName": "broker-a", "topics": 5} == parsed(added.out)
