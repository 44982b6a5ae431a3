"""Tests that a waiting pop leases a message in the replication round that stores it."""

import pytest

from dledger_py.ledger.errors import Indefinite
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.codes import ResponseCode
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import INVISIBLE_MS, PopResult, pop, waiting


@pytest.fixture
def harness(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    harness.send(b"old")
    harness.ack(*harness.pop().handles)
    return harness


def add_send(harness, body, *, queue_id=0, topic="orders", properties=""):
    request = SendMessage(producer_group="p", topic=topic, queue_id=queue_id, properties=properties)
    harness.put(request, body)


def start_round(harness):
    """Start a round, and return the number of its entries."""
    harness.context.proposer.propose_batches_now()
    return harness.ledger.round_sizes[-1]


def bodies(wait):
    return PopResult(wait()).bodies


@pytest.mark.parametrize("how", [{}, {"fair": True}, {"queue_id": 1}, {"exp": "*"}], ids=str)
def test_a_waiting_pop_receives_a_message_after_one_round(harness, how):
    wait = waiting(harness, **how)
    add_send(harness, b"new", queue_id=1)

    assert start_round(harness) == 2
    assert wait() is None
    harness.ledger.complete()

    assert bodies(wait) == [b"new"]
    assert harness.ack(*PopResult(wait()).handles) == 0
    harness.advance(2 * INVISIBLE_MS)
    assert not harness.pop().records


def test_the_first_pop_of_each_group_receives_the_message_and_the_others_wait(harness):
    harness.beat("audit", "orders")
    harness.pop(consumer_group="audit")
    first, second = waiting(harness), waiting(harness)
    audit = waiting(harness, consumer_group="audit")
    add_send(harness, b"new")
    start_round(harness)
    harness.ledger.complete()

    assert bodies(first) == bodies(audit) == [b"new"]
    assert second() is None
    harness.send(b"next")
    assert bodies(second) == [b"next"]


def test_a_message_is_not_delivered_until_its_lease_is_committed(harness):
    wait = waiting(harness)
    add_send(harness, b"new")
    start_round(harness)
    payload, complete = harness.ledger.proposed.pop(0)
    complete(harness.ledger.apply(payload))
    assert wait() is None

    harness.ledger.refuse(Indefinite("the leader has changed"))
    assert wait().code != ResponseCode.SUCCESS
    assert harness.pop().bodies == [b"new"]


def test_a_pop_that_arrives_during_the_round_proposes_nothing(harness):
    waiting(harness)
    add_send(harness, b"new")
    start_round(harness)

    harness.put(pop(queue_id=0, poll_time=15_000))

    assert not harness.pop_batch.waiting


@pytest.mark.parametrize(
    "how, expected", [({"exp": "red"}, None), ({"order": True}, [b"new"])], ids=["tag", "order"]
)
def test_a_pop_that_must_see_the_message_waits_until_it_is_stored(harness, how, expected):
    wait = waiting(harness, **how)
    add_send(harness, b"new", properties="TAGS\x01blue\x02")

    assert start_round(harness) == 1
    harness.end_iteration()

    assert expected == (wait() and bodies(wait))


def test_several_messages_for_a_topic_still_arrive_together(harness):
    wait = waiting(harness)
    add_send(harness, b"a")
    add_send(harness, b"b")
    start_round(harness)
    harness.end_iteration()

    assert bodies(wait) == [b"a", b"b"]


def test_messages_for_other_topics_do_not_prevent_an_early_lease(harness):
    harness.create_topic("logs", "")
    wait = waiting(harness)
    add_send(harness, b"a", topic="logs")
    add_send(harness, b"new")
    add_send(harness, b"b", topic="logs")
    start_round(harness)
    harness.ledger.complete()

    assert bodies(wait) == [b"new"]


def test_a_message_does_not_overtake_those_of_an_earlier_round(harness):
    wait = waiting(harness)
    add_send(harness, b"a")
    add_send(harness, b"b")
    start_round(harness)
    add_send(harness, b"later", queue_id=1)
    start_round(harness)
    harness.end_iteration()

    assert bodies(wait) == [b"a", b"b"]


def test_a_queue_that_is_not_readable_is_not_leased(harness):
    harness.ask(CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=2, perm=6))
    wait = waiting(harness)
    add_send(harness, b"hidden", queue_id=1)
    start_round(harness)
    harness.end_iteration()

    assert wait() is None


def test_the_pop_continues_to_wait_if_the_message_is_not_stored(harness):
    wait = waiting(harness)
    add_send(harness, b"refused")
    start_round(harness)
    _payload, complete = harness.ledger.proposed.pop(0)
    complete(Indefinite("the entry was replaced"))
    harness.end_iteration()
    assert wait() is None

    harness.send(b"next")
    assert bodies(wait) == [b"next"]


def test_the_pop_finds_a_message_that_is_stored_after_a_gap(harness):
    wait = waiting(harness)
    harness.ledger.apply(LOSS_COMMAND)
    add_send(harness, b"new")
    assert start_round(harness) == 2
    harness.end_iteration()

    assert bodies(wait) == [b"new"]
    harness.ack(*PopResult(wait()).handles)
    assert not harness.machine.pops.rows.total
