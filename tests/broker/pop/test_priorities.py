"""Sending and popping messages that have a priority."""

import pytest

from dledger_py.remoting.wire import properties as props
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import INVISIBLE_MS
from tests.broker.produce.send_requests import send


@pytest.fixture
def harness(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    assert harness.create_topic("orders", "+message.type=PRIORITY", queues=4).code == 0
    return harness


def send_priorities(harness, priorities):
    for priority in priorities:
        assert harness.send_with("orders", priority.encode(), {props.PRIORITY: priority}).code == 0


@pytest.mark.parametrize("priority, queue_id", [("0", 0), ("2", 2), ("2147483647", 3)])
def test_the_priority_selects_the_queue_on_every_send_path(harness, priority, queue_id):
    assert send(harness, {props.PRIORITY: priority}).fields["queueId"] == str(queue_id)
    assert harness.queues.next_offset("orders", queue_id) == 1


@pytest.mark.parametrize("priority", ["-1", "high", "1.5", "2147483648", "²", "9" * 5000], ids=len)
def test_an_invalid_priority_is_rejected(harness, priority):
    assert "invalid priority" in send(harness, {props.PRIORITY: priority}).remark


@pytest.mark.parametrize("key", [props.PRIORITY, props.LITE_TOPIC])
def test_a_batch_cannot_select_queues(harness, key):
    assert "a batch cannot contain" in send(harness, {key: "1"}, in_batch=True).remark


def test_a_message_group_takes_precedence(harness):
    send(harness, {props.PRIORITY: "3", props.SHARDING_KEY: "a"})
    (record,) = harness.pop().records
    assert (record.queue_id, record.property(props.PRIORITY)) == (1, None)


@pytest.mark.parametrize("suspend", [False, True], ids=["failed", "interrupted"])
def test_a_retry_keeps_its_priority(harness, suspend):
    harness.send_with("orders", b"R", {props.PRIORITY: "2"})
    for _ in range(2):
        harness.change(harness.pop().handles[0], 0, suspend=suspend)
        harness.advance(1)
    send_priorities(harness, "0213" * 5)
    received = b"".join(harness.pop(max_msg_nums=1).bodies[0] for _ in range(21))
    assert received == b"3" * 5 + b"R" + b"2" * 5 + b"1" * 5 + b"0" * 5


def test_a_consumer_that_postpones_messages_still_receives_new_ones(harness):
    send_priorities(harness, "3" * 32)
    harness.pop(max_msg_nums=32)
    harness.advance(INVISIBLE_MS)
    harness.advance(INVISIBLE_MS)
    send_priorities(harness, "01" * 100)
    received = b"".join(
        harness.pop(max_msg_nums=1, is_postponing=True).bodies[0] for _ in range(100)
    )
    assert set(received) == set(b"13")
    assert received.index(b"1") < 20


def test_a_group_can_take_retries_last(harness):
    assert harness.set_attributes({"+priority.retries": "last"}).code == 0
    send_priorities(harness, "3")
    harness.pop()
    harness.advance(INVISIBLE_MS)
    harness.advance(INVISIBLE_MS)
    send_priorities(harness, "0212" * 5)
    received = b"".join(harness.pop(max_msg_nums=1).bodies[0] for _ in range(21))
    assert received == b"2" * 10 + b"1" * 5 + b"0" * 5 + b"3"


def test_a_lower_factor_lets_low_priorities_through(harness):
    assert harness.set_attributes({"+priority.factor": "0"}).code == 0
    send_priorities(harness, "0" + "3" * 40)
    assert [b"0"] in [harness.pop(max_msg_nums=1).bodies for _ in range(40)]
