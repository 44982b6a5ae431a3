"""Tests that every command which spans broker groups names one that is missing, and fails."""

import json
import shlex

import click
import pytest
import structlog

from dledger_py.admin.broker_groups import settings
from dledger_py.admin.requests import all_groups
from dledger_py.cli.main import cli
from dledger_py.client.errors import ConnectionLost
from tests.admin.two_groups import OUTAGES, SECRET, USER, without_broker_b

pytestmark = [
    pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster"),
]

SPANNING = {
    # Each command line, and a text that broker-a contributes to its output.
    "admin topicList -c": "OnlyA",
    "admin topicRoute -t Both": "broker-a",
    "admin topicStatus -t Both": "broker-a",
    "admin topicStatus -t OnlyB": "",
    "admin topicRetention -t Both": "broker-a",
    "admin consumerProgress": "billing",
    "admin consumerProgress -g billing": "broker-a",
    "admin consumerProgress -g billing -t OnlyB": "",
    "admin consumerConnection -g billing": "",
    "admin consumerStatus -g billing": "",
    "admin getConsumerConfig -g billing": "broker-a",
    "admin getConsumerConfig -g hidden": "",
    "admin producerConnection -g shop -t Both": "",
    "admin deadLetters -g billing": "broker-a",
    "admin jobs -g billing dead": "broker-a",
    "admin showJob -g billing broker-b:d0.0": "",
    "admin printMsg -t Both": "broker-a",
    "admin printMsg -t OnlyB": "",
    "admin queryMsgByKey -t Both -k key": "broker-a",
    "admin queryMsgByKey -t Both -k other": "",
    "admin queryMsgById -t Both -i {id_b}": "",
    "admin queryMsgByUniqueKey -t Both -i {id_a}": "broker-a",
    "admin queryMsgByOffset -t Both -b broker-b -i 0 -o 0": "",
    "admin locateMessage {id_a}": "billing",
    "admin locateMessage {id_b}": "",
    "admin queryTrace -i {id_a}": "",
    "admin queryMsgTraceById -i {id_a}": "",
    "admin resumeTransaction -i 7F00000100000001000000000000000A": "",
    "admin getBrokerLiteInfo": "broker-a",
    "admin getParentTopicInfo -p Rooms": "broker-a",
    "admin getLiteTopicInfo -p Rooms -l lobby": "",
    "admin getLiteClientInfo -g chat -c nobody": "",
    "admin getLiteGroupInfo -g chat": "",
    "admin blockedMessageGroups -g billing -t Both": "",
    "admin quota list": "",
    "admin unreadableChunks": "",
    "admin brokerStatus": "{address_a}",
    "admin getBrokerConfig": "{address_a}",
    "admin resetOffsetByTime -g billing -t Both -s 0 --dry-run": "broker-a",
    "consume Both --stored -v": "broker-a",
    "export": "OnlyA",
    # Changes
    "admin updateTopic -t New --force": "{address_a}",
    "admin spreadTopics -t OnlyA --dry-run": "",
    "admin resizeTopic -t Both -w 9 --dry-run": "",
    "admin updateTopicPerm -t Spare -p 6": "{address_a}",
    "admin deleteTopic -t Spare --force": "only from {address_a}",
    "admin deleteTopic -t OnlyB --force": "",
    "admin updateSubGroup -g new": "{address_a}",
    "admin deleteSubGroup -g spare --force": "{address_a}",
    "admin deleteSubGroup -g hidden --force": "",
    "admin unsubscribeGroup -g billing -t Both --dry-run": "would unsubscribe",
    "admin unsubscribeGroup -g hidden -t OnlyB": "",
    "admin cloneGroupOffset -s billing -d audit -t Both --force": "copied",
    "admin resetOffsetByTime -g audit -t Both -s 0": "broker-a",
    "admin skipAccumulatedMessage -g audit -t Both --force": "broker-a",
    "admin resendDeadLetters -g billing --all --to OnlyA": "sent to OnlyA",
    "admin purgeQueue -g audit -t Both --force": "dropped",
    "admin discardDeadLetters -g billing --all --dry-run": "would discard",
    "admin updateBrokerConfig -k maxMessageSize -v 1MiB": "{address_a}",
    "import {file} --force": "Imported",
}

ANSWERED_BY_FOLLOWERS = {
    # These do not need a leader. Name servers list the topics of every registered group.
    "admin topicList": ("killed", "forgotten"),
    "admin expiredTransactions": ("killed", "forgotten"),  # No group has their topic.
    "admin discardTransactions --all --dry-run": ("killed", "forgotten"),
    "access users": ("killed", "forgotten", "cut off"),
    "access policies": ("killed", "forgotten", "cut off"),
    "events": ("killed", "forgotten", "cut off"),
    "site status": ("killed", "forgotten", "cut off"),
}

WITH_THEIR_OWN_REPORT = (
    *("health", "admin clusterList", "admin raftStatus", "admin repairDefinitions"),
    "tree",
    *("admin quota set -t Both --messages 5", "admin quota clear -t Both"),
    *("access add-user bob", "access update-user ann --super", "access update-user nobody --super"),
    *("access allow ann Topic:Both --actions Pub", "access deny ann Topic:Both --actions Sub"),
    *("access revoke ann Topic:Both", "access delete-user ann", "access import {acl}"),
    *("site switch west", "site promote west --dry-run", "site rejoin west --accept-data-loss"),
    *("access init admin --key-file {key}", "access rotate-secret ann"),
    "site export west {folder}/lost.jsonl",
    "migrate live status --from broker-b --to broker-a",
    "migrate live prepare --from broker-b --to broker-a",
    "migrate live switch --from broker-b --to broker-a",
    "migrate live undo switch --from broker-b --to broker-a",
    # Without -b, these must not take broker-a for the only group.
    *("admin transferLeader -t n0", "admin addMember -m n9 -a {address_a}"),
    *("admin removeMember -m n9", "admin replaceMember -m n9"),
    *("machine list", "machine balance", "machine cancel", "machine remove n9"),
    *("machine add {address_a}", "machine replace n9 {address_a}"),
)

UNCONCERNED = (
    "admin topicStatus -t OnlyA",
    "admin topicRoute -t OnlyA",
    "admin topicRetention -t OnlyA",
    "admin consumerProgress -g billing -t OnlyA",
    "admin queryMsgByKey -t OnlyA -k key",
    "admin queryMsgByOffset -t Both -b broker-a -i 0 -o 0",
    "admin printMsg -t OnlyA",
    "consume OnlyA --stored",
    "admin resetOffsetByTime -g audit -t OnlyA -s 0 --dry-run",
    "admin resetOffsetByTime -g audit -t Both -b broker-a -s 0",
    "admin updateTopic -b {address_a} -t OnlyA -r 1 -w 1",
    "admin updateSubGroup -b {address_a} -g local",
    "admin sendMessage -t OnlyA -p x",
    "send OnlyA x",
    "admin producer -b {address_a}",
    "access client-settings ann",
)

NOT_SPANNING = {
    "access ca",  # It sends no request.
    "access rotate-key",  # It needs every server, which tests/access/test_key_rotation.py checks.
    # These name their broker groups, or run a server.
    *("admin wipeWritePerm", "admin addWritePerm", "admin giveUpChunk", "site resend"),
    *("admin removeBrokerGroup", "admin retireBrokerGroup", "admin runJob", "admin cancelJob"),
    *("use", "console", "worker"),
}


def commands_of(group, prefix=""):
    """Yield the names of the commands that connect to a cluster."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands_of(command, f"{prefix}{name} ")
        elif any(parameter.name == "name_servers" for parameter in command.params):
            yield prefix + name


def test_every_command_that_connects_to_a_cluster_is_in_one_of_these_tables():
    lines = (*SPANNING, *ANSWERED_BY_FOLLOWERS, *WITH_THEIR_OWN_REPORT, *UNCONCERNED, *NOT_SPANNING)
    assert [] == [
        name
        for name in commands_of(cli)
        if not any(f"{line} ".startswith(f"{name} ") for line in lines)
    ]


@pytest.fixture(scope="module", params=OUTAGES)
def outage(request):
    return request.param


@pytest.fixture(scope="module")
def cluster(outage, tmp_path_factory):
    with (
        structlog.testing.capture_logs(),
        without_broker_b(tmp_path_factory.mktemp("two"), outage) as scene,
    ):
        yield scene


@pytest.fixture
def values(cluster, tmp_path):
    file, acl = tmp_path / "topics.json", tmp_path / "plain_acl.yml"
    file.write_text('{"topicConfigTable": {"Imported": {}}}')
    acl.write_text("accounts:\n- {accessKey: somebody, secretKey: a long secret}\n")
    return {
        "id_a": cluster.ids["broker-a"],
        "id_b": cluster.ids["broker-b"],
        "address_a": cluster.addresses["broker-a"],
        "file": file,
        "acl": acl,
        "folder": tmp_path,
        "key": cluster.cluster.group.members["n0"].config.access.key_file,
    }


@pytest.fixture
def run(dledger, cluster, values, monkeypatch, capsys, _no_log_lines):
    capsys.readouterr()  # Discard what the cluster logged before it was silenced.
    monkeypatch.setenv("DLEDGER_ACCESS_KEY", USER)
    monkeypatch.setenv("DLEDGER_SECRET_KEY", SECRET)
    monkeypatch.setattr(all_groups, "RETRY_TIMEOUT_FACTOR", 0)
    return lambda line: dledger(*shlex.split(line.format(**values)), "-n", cluster.address)


@pytest.mark.parametrize("line", SPANNING)
def test_a_command_shows_the_available_part_and_names_the_missing_group(run, values, line):
    result = run(line)

    assert (3, True) == (result.code, "broker group broker-b" in result.err), result.err
    assert SPANNING[line].format(**values) in result.out
    for text in (result.out + result.err).splitlines():
        is_denial = any(words in text for words in ("does not exist", "has no ", "no message"))
        assert not is_denial or "that responded" in text or "has no leader" in text


@pytest.mark.parametrize("line", ANSWERED_BY_FOLLOWERS)
def test_a_command_that_needs_no_leader_fails_only_if_the_group_is_silent(run, outage, line):
    result = run(line)

    is_missing = outage in ANSWERED_BY_FOLLOWERS[line]
    assert (3 * is_missing, is_missing) == (result.code, "broker-b" in result.err), result.err


@pytest.mark.parametrize("outage", ["killed", "forgotten"], indirect=True)
@pytest.mark.parametrize("line", WITH_THEIR_OWN_REPORT)
def test_a_command_with_its_own_report_also_names_the_group_and_fails(run, line):
    result = run(line)

    assert result.code not in (0, 2), result.err
    assert "broker-b" in result.out + result.err


@pytest.mark.parametrize("line", UNCONCERNED)
def test_a_missing_group_does_not_spoil_a_result_that_it_cannot_concern(run, line):
    result = run(line)

    assert (0, False) == (result.code, "broker-b" in result.err), result.err


@pytest.mark.parametrize("outage", ["killed"], indirect=True)
def test_the_group_that_is_being_removed_does_not_make_its_removal_incomplete(run):
    assert 0 == run("admin removeBrokerGroup -b broker-b --dry-run").code


def test_json_keeps_its_shape(run):
    assert "broker-a" == json.loads(run("admin topicStatus -t Both --json").out)[0]["brokerName"]


def test_an_incomplete_export_is_marked_and_replaces_no_file(run, values):
    before = values["file"].read_text()

    assert 3 == run("export {file}").code == run("export {folder}/new.json").code

    assert before == values["file"].read_text()
    refused = run("import {folder}/new.json")
    assert (2, True) == (refused.code, "this export is incomplete" in refused.err)


@pytest.mark.parametrize("outage", ["killed"], indirect=True)
def test_a_partial_change_does_not_name_a_group_that_had_nothing_to_change(run):
    assert "no change was confirmed; failed in broker-b" in (
        run("admin quota set -t OnlyB --messages 5").err
    )


@pytest.mark.parametrize("outage", ["forgotten"], indirect=True)
def test_no_other_name_is_suggested_for_a_topic_that_a_missing_group_may_have(run):
    result = run("admin consumerProgress -t OnlyB")

    assert (3, False) == (result.code, "did you mean" in result.err), result.err


@pytest.mark.parametrize("outage", ["killed"], indirect=True)
def test_reading_the_settings_survives_a_lost_connection(run, monkeypatch):
    read_settings = settings.read_settings

    async def fail_once(*arguments, **options):
        monkeypatch.setattr(settings, "read_settings", read_settings)
        raise ConnectionLost("the leader closed the connection")

    monkeypatch.setattr(settings, "read_settings", fail_once)

    assert 0 == run("admin getBrokerConfig -b {address_a}").code
