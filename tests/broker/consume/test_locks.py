"""Tests of queue locks."""

import pytest

from dledger_py.ledger.errors import Indefinite, NotLeader
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.locks import LockQueues, UnlockQueues
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from tests.broker.consume.lock_requests import body, lock
from tests.broker.harness import BROKER, BrokerHarness

Asked = tuple[str, int]


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6))
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="shop")))
    return harness


def test_a_queue_is_locked_until_it_is_unlocked(harness) -> None:
    assert [0, 1] == lock(harness, "one", 0, 1)
    assert [2] == lock(harness, "two", 1, 2)

    assert 0 == harness.ask(UnlockQueues(), body("two", 1)).code
    assert [] == lock(harness, "two", 1)
    assert 0 == harness.ask(UnlockQueues(), body("one", 0, 1)).code
    assert [1] == lock(harness, "two", 1)


def test_an_unknown_group_can_lock_queues(harness) -> None:
    """An ordered consumer behind Apache's proxy locks before it pulls and sends no heartbeat."""
    assert [0, 1] == lock(harness, "one", 0, 1, group="new")
    assert [] == lock(harness, "two", 0, group="new")
    assert 0 == harness.ask(UnlockQueues(), body("one", 0, group="new")).code
    assert [0] == lock(harness, "two", 0, group="new")


def test_a_lock_expires_after_a_minute(harness) -> None:
    lock(harness, "one", 0)
    harness.now_ms += 60_000
    assert [] == lock(harness, "two", 0)
    harness.now_ms += 1
    assert [0] == lock(harness, "two", 0)


def test_the_lock_response_has_the_format_that_clients_expect(harness) -> None:
    go = b'{"consumerGroup":"shop","clientId":"one","mqSet":[{"topic":"orders","brokerName":"%s",'
    go = go % BROKER.encode() + b'"queueId":3}]}'

    answer = harness.ask(LockQueues(), go)

    assert answer.body == (
        b'{"lockOKMQSet":[{"brokerName":"%s","queueId":3,"topic":"orders"}]}' % BROKER.encode()
    )


def test_queues_of_another_broker_cannot_be_locked(harness) -> None:
    assert [] == lock(harness, "one", 0, broker="broker-z")
    assert [0] == lock(harness, "two", 0)


def test_a_lock_takes_effect_once_it_is_applied(harness) -> None:
    answered = len(harness.client.answers)
    harness.put(LockQueues(), body("one", 0))
    assert answered == len(harness.client.answers)
    assert [] == harness.machine.locks.state()

    harness.end_iteration()

    assert answered + 1 == len(harness.client.answers)
    assert [["shop", "orders", 0, "one", harness.now_ms]] == harness.machine.locks.state()


@pytest.mark.parametrize("error, code", [(NotLeader(None), 14), (Indefinite("?"), 1)])
def test_a_lock_whose_proposal_failed_is_not_granted(harness, error, code) -> None:
    harness.put(LockQueues(), body("one", 0))
    harness.ledger.refuse(error)

    assert code == harness.client.answers[-1].code


def test_followers_forward_lock_requests(harness) -> None:
    harness.leadership.leads = False

    assert harness.ask(LockQueues(), body("one", 0)) is None
    assert harness.ask(UnlockQueues(), body("one", 0)) is None
    assert [41, 42] == [frame.code for frame in harness.leadership.relayed]


@pytest.mark.parametrize(
    "sent, code, remark",
    [
        (body("one", 0, group="not/legal"), 26, "not/legal"),
        (body("one", 0, group="g" * 300), 26, "characters"),
        (body(""), 29, "clientId must have 1 to 1024 characters, got 0"),
        (body("x" * 1025), 29, "clientId must have 1 to 1024 characters, got 1025"),
        (b"{}", 1, "client"),
        (b"[", 1, "JSON"),
        (body("one", -1, 4), 0, None),
    ],
)
def test_invalid_requests_get_a_clear_error(harness, sent, code, remark) -> None:
    answer = harness.ask(LockQueues(), sent)

    assert code == answer.code
    assert remark is None or remark in answer.remark
    assert [] == harness.machine.locks.state()


@pytest.mark.parametrize("clean", [False, True])
def test_deleting_a_group_releases_only_its_expired_locks(harness, clean) -> None:
    lock(harness, "dead", 1)
    harness.now_ms += 60_000
    lock(harness, "one", 0)
    harness.now_ms += 1
    harness.ask(DeleteGroup(group_name="shop", clean_offset=clean))

    assert 1 == len(harness.machine.locks.state())
    assert [1] == lock(harness, "two", 0, 1)


def test_deleting_a_group_releases_its_locks_below_level_8(harness) -> None:
    harness.machine.feature_level.number = 7
    lock(harness, "one", 0)
    harness.ask(DeleteGroup(group_name="shop"))

    assert [] == harness.machine.locks.state()
    assert not harness.machine.locks.consumes_in_order("shop", harness.now_ms)


@pytest.mark.parametrize(("level", "owners"), [(8, []), (9, ["one"])])
def test_deleting_a_topic_keeps_its_unexpired_locks_from_level_9(harness, level, owners) -> None:
    harness.machine.feature_level.number = level
    lock(harness, "dead", 1)
    harness.now_ms += 60_000
    lock(harness, "one", 0)
    harness.now_ms += 1
    harness.ask(DeleteTopic(topic="orders"))

    assert owners == [owner for *_queue, owner, _renewed_ms in harness.machine.locks.state()]
