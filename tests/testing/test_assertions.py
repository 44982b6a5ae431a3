"""Tests of the assertion helpers and their failure messages."""

import re
from datetime import timedelta

import pytest

from dledger_py.client.sync import connect
from dledger_py.testing.backends import open_external
from dledger_py.testing.handles import running
from tests.transactional import BLOCKING_TRANSACTIONAL


@pytest.fixture
def mq(rocketmq):
    with connect(rocketmq.address, timeout_s=30, **BLOCKING_TRANSACTIONAL) as client:
        yield client


def failure(assertion, *arguments, **options):
    with pytest.raises(AssertionError) as raised:
        assertion(*arguments, **options, timeout_s=0)
    return str(raised.value)


def test_a_failure_shows_the_history_of_the_message(rocketmq, mq):
    receipt = mq.send("Orders", b"broken", keys=["o-1"], queue=0, delay=timedelta(hours=2))
    rocketmq.clock.advance(hours=2)
    with mq.consumer("billing", "Orders") as messages:
        messages.receive(30).nack()
        rocketmq.clock.advance(minutes=1)
        text = failure(rocketmq.assert_delivered, "Orders", key="o-1", to="billing")
    first = mq.min_offset("Orders", 0, broker=receipt.broker)
    steps = [re.sub(r"\+\S+", "TIME", line.split("  ")[2]) for line in text.splitlines()[2:-1]]
    assert [
        "delayed, scheduled for TIME in Orders",
        f"in Orders, queue 0, offset {first}; failed in billing",
        "retry 1 scheduled for TIME in %RETRY%billing",
        f"in %RETRY%billing, queue 0, offset {first}; not acknowledged by billing",
    ] == steps


def test_a_failure_names_the_likely_mistake(rocketmq, mq):
    assert "No messages are stored" in failure(rocketmq.assert_dead_letter, "billing")
    for tag in ("new", "paid"):
        mq.send("Orders", b"x", tag=tag, group="0")
    with mq.consumer("billing", {"Orders": "paid"}) as messages:
        messages.receive(30).ack()
    delivered = rocketmq.assert_delivered
    assert "subscribes to 'paid' only" in failure(delivered, "Orders", tag="new", to="billing")
    assert "in Orders, queue 0" in failure(delivered, "Order")
    with mq.transaction("Orders", b"half") as transaction:
        assert "open after" in failure(delivered, "Orders", b"half")
        transaction.roll_back()
    assert "rolled back" in failure(delivered, "Orders", b"half")
    with pytest.raises(AssertionError, match="acknowledged by billing"):
        rocketmq.assert_not_delivered("Orders", tag="paid")
    with pytest.raises(TypeError):
        rocketmq.assert_not_delivered("Orders", {"id": 1})
    with pytest.raises(TypeError, match="a single str"):
        rocketmq.assert_not_delivered("Orders", key=["o-1"])


def test_an_external_cluster_shows_only_the_messages_of_the_current_test(rocketmq, mq):
    mq.send("Orders", b"earlier", group="0")
    with running(open_external(rocketmq.address, None), timeout_s=30) as given:
        given.create_topic("Orders", queues=1)
        for body in (b"good", b"bad", b"retried"):
            mq.send("Orders", body, group="0")
        with mq.consumer("billing", "Orders") as messages:
            for outcome in ("ack", "ack", "reject", "nack"):
                getattr(messages.receive(30), outcome)()
        assert [b"good", b"bad", b"retried"] == [
            message.body for message in given.messages("Orders")
        ]
        given.assert_delivered("Orders", b"good", to="billing")
        given.assert_not_delivered("Orders", b"retried", to="billing")
        given.assert_dead_letter("billing", b"bad")
        with pytest.raises(pytest.skip.Exception):
            given.clock.advance(hours=1)
