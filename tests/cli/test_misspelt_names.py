"""Tests that a misspelt name is an error which names the similar one, and changes nothing."""

import pytest
import structlog

from dledger_py.embedded.cluster_thread import ClusterThread
from tests.admin.two_groups import SECRET, USER, open_two_groups

pytestmark = [
    pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster"),
]

MISSPELT = {
    # The name that was meant, and the command lines.
    "Both": (
        "admin resendDeadLetters -g billing --all --to Bothh",
        "admin resendDeadLetters -g billing -i broker-a:d0.0 --to Bothh --dry-run",
        "admin sendMessage -t Bothh -p x",
        "admin jobs -g billing dead -t Bothh",
        "admin consumerProgress -t Bothh",
        "admin consumerProgress -g billing -t Bothh",
        "admin topicStatus -t Bothh",
        "admin printMsg -t Bothh",
        "admin updateTopicPerm -t Bothh -p 6",
        "admin deleteTopic -t Bothh",
        "admin spreadTopics -t Bothh",
        "admin quota clear -t Bothh",
        "access deny ann Topic:Bothh --actions Sub",
    ),
    "billing": (
        "admin resendDeadLetters -g biling --all",
        "admin resendDeadLetters -g biling -o 0",
        "admin deadLetters -g biling",
        "admin discardDeadLetters -g biling --all --force",
        "admin jobs -g biling dead",
        "admin unsubscribeGroup -g biling -t Both",
        "admin cloneGroupOffset -s biling -d audit -t Both",
        "admin purgeQueue -g biling -t Both --force",
        "access deny ann Group:biling --actions Sub",
    ),
    "ann": ("access update-user anne --super", "access revoke anne Topic:Both"),
    "broker-b": (
        "admin removeBrokerGroup -b brokr-b --force",
        "admin retireBrokerGroup -b brokr-b --force",
        "admin unreadableChunks -b brokr-b",
        "admin wipeWritePerm -b brokr-b",
        "admin resizeTopic -t Both --remove brokr-b",
        "admin queryMsgByOffset -t Both -b brokr-b -i 0 -o 0",
    ),
    "n0": ("admin removeMember -b broker-a -m n00", "machine remove n00"),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with structlog.testing.capture_logs():
        thread = ClusterThread(open_two_groups(tmp_path_factory.mktemp("names")))
        try:
            yield thread.wait_opened()
        finally:
            thread.stop()


@pytest.fixture(autouse=True)
def _credentials(dledger, monkeypatch):
    monkeypatch.setenv("DLEDGER_ACCESS_KEY", USER)
    monkeypatch.setenv("DLEDGER_SECRET_KEY", SECRET)


@pytest.mark.parametrize(
    ("line", "meant"), [(line, meant) for meant, lines in MISSPELT.items() for line in lines]
)
def test_a_misspelt_name_is_an_error_that_names_the_similar_one(run, line, meant):
    ended = run(line, code=1)

    assert f"did you mean {meant!r}" in ended.err
    assert "Bothh" not in run("admin topicList").out


def test_a_group_without_dead_letters_is_no_error(run):
    assert "0 sent\n" == run("admin resendDeadLetters -g audit --all").out


def test_a_denial_may_name_a_resource_that_does_not_exist_yet(run):
    run("access deny ann Topic:Payments Topic:Bot* --actions Sub")
    run("access deny ann Topic:Bothh --actions Sub --force")
