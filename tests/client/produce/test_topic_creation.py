"""Tests of `create_topic` and `Message.release` against a real broker."""

import pytest

from dledger_py.client.sync import connect


@pytest.mark.not_awkward("groups", reason="priorities apply only within one broker group")
def test_a_created_priority_topic_delivers_urgent_messages_first_and_is_not_changed(rocketmq):
    with connect(rocketmq.address) as mq:
        mq.create_topic("Jobs", queues=6, message_type="PRIORITY")
        mq.create_topic("Jobs", queues=2)
        for priority in (0, 3, 5, 1, 4, 2):
            mq.send("Jobs", b"job", priority=priority)
        with mq.pop_consumer("workers", "Jobs") as messages:
            assert [5, 4, 3, 2, 1, 0] == [next(messages).priority for _ in range(6)]


def test_invalid_topic_settings_are_rejected(rocketmq):
    with connect(rocketmq.address) as mq:
        with pytest.raises(ValueError, match="queues must be"):
            mq.create_topic("Jobs", queues=0)
        with pytest.raises(ValueError, match="message_type must be"):
            mq.create_topic("Jobs", message_type="priority")


def test_a_released_message_is_redelivered_without_counting_an_attempt(rocketmq):
    with connect(rocketmq.address) as mq:
        mq.send("Jobs", b"job")
        with mq.pop_consumer("workers", "Jobs") as messages:
            next(messages).release()
            assert 1 == messages.receive(30).delivery_attempt
