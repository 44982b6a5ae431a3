"""Tests of `create_topic` and `Message.release` against a real broker."""

import pytest

from dledger_py.client import Refused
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


def test_queues_are_not_added_where_a_message_group_could_be_overtaken(rocketmq):
    with connect(rocketmq.address) as mq:
        mq.ensure_topic("Jobs", queues=2, message_type="NORMAL")
        mq.ensure_topic("Jobs", queues=3, message_type="FIFO")
        mq.send("Jobs", b"deposit", group="account")
        mq.ensure_topic("Jobs", queues=3, message_type="FIFO")
        for message_type in ("FIFO", "PRIORITY"):
            with pytest.raises(Refused, match="resizeTopic"):
                mq.ensure_topic("Jobs", queues=4, message_type=message_type)
