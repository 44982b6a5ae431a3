"""Tests that a call rejects an argument that could not take effect, and names it."""

from datetime import UTC, datetime, timedelta
from math import inf, nan

import pytest

from dledger_py.client import ConsumerFailed, Sql, sync

FUTURE = datetime.now(UTC) + timedelta(days=1)
MANY_TOPICS = [f"t{number}" for number in range(1000)]
INVALID_SQL = {"Missing": Sql("amount >> 5")}


def enter(context):
    with context:
        pass


def cases(address, mq, consumer, lite):
    """Yield a part of the error's text, a function, its arguments and its keyword arguments."""

    def connect(**options):
        enter(sync.connect(address, **options))

    def consume(method, *arguments):
        enter(method(*arguments))

    yield "client_id must have at most 255", connect, (), {"client_id": "c" * 256}
    yield "timeout_s must be a number", connect, (), {"timeout_s": None}
    yield "timeout_s must be a number", connect, (), {"timeout_s": nan}
    yield "startup_wait_s must not be negative", connect, (), {"startup_wait_s": -1}
    yield "trace must be True or False", connect, (), {"trace": "false"}
    yield "backend must be", connect, (), {"backend": "curio"}
    for method in (mq.consumer, mq.pop_consumer):
        yield "is reserved", method, ("TOOLS_CONSUMER", "T"), {}
        yield "is too long", method, ("g" * 121, "T"), {}
        yield "at most 999 topics", method, ("g", MANY_TOPICS), {}
        yield "the limit is 32767", method, ("g", {"T": "t" * 32_768}), {}
        yield "has no tag", method, ("g", {"T": "||"}), {}
        yield "rejected the filter", consume, (method, "g", INVALID_SQL), {}
    yield "the limit is 8192", Sql, ("a" * 8193,), {}
    for text, options in [
        ("concurrency must be an int", {"concurrency": nan}),
        ("concurrency must be at least 1", {"concurrency": 0}),
        ("max_reconsume_times must be an int", {"max_reconsume_times": 1.5}),
        ("max_reconsume_times must be at most", {"max_reconsume_times": 2**31}),
        ("broadcast must be True or False", {"broadcast": "no"}),
        ("is in the future", {"from_": FUTURE}),
    ]:
        yield text, mq.consumer, ("g", "T"), options
    yield "is reserved", mq.lite_consumer, ("CID_RMQ_SYS_x", "T"), {}
    yield "unsubscribe first", lite.subscribe, ("room",), {"from_": "first"}
    yield "timeout_s must be a number", consumer.receive, (nan,), {}
    yield "timeout_s must be a number", lite.wait_ready, ("1",), {}
    yield "queue must be one of", consumer.seek, (0, "first"), {}
    (queue,) = mq.queues("T")[:1]
    yield "offset must be at most", consumer.seek, (queue, 2**63), {}
    yield "is in the future", consumer.seek, (queue, FUTURE), {}
    yield "invalid topic name", mq.queues, ("a topic",), {}
    yield "invalid topic name", mq.max_offset, ("a topic", 0), {}
    yield "queue_id must be an int", mq.min_offset, ("T", "0"), {}
    yield "broker must be a str", mq.min_offset, ("T", 0), {"broker": 1}
    place = {"broker": queue.broker}
    yield "offset must be an int", mq.commit_offset, ("g", "T", 0, 1.5), place
    yield "offset must not be negative", mq.pull, ("T", 0, -1), place
    for text, options in [
        ("max_messages must be at least 1", {"max_messages": 0}),
        ("wait_s must be at most 100", {"wait_s": inf}),
        ("wait_s must not be negative", {"wait_s": -1}),
        ("timeout_s must be a number", {"timeout_s": nan}),
        ("invalid filter", {"tags": ["paid"]}),
    ]:
        yield text, mq.pull, ("T", 0, 0), place | options
    yield "is in the future", mq.reset_offset, ("g", "T", FUTURE), {}
    yield "force must be True or False", mq.reset_offset, ("g", "T", "last"), {"force": "no"}
    yield "needs a message_type", mq.ensure_topic, ("T",), {"queues": 1, "message_type": None}
    yield "exists with the type NORMAL", mq.create_topic, ("T",), {"message_type": "FIFO"}


def test_an_argument_that_could_not_take_effect_is_rejected_by_its_call(rocketmq):
    """The synchronous client passes the arguments to the async client, so this covers both."""
    with sync.connect(rocketmq.address) as mq:
        mq.create_topic("T", queues=1)
        mq.create_topic("Rooms", message_type="LITE")
        rocketmq.create_group("chat", attributes={"lite.bind.topic": "Rooms"})
        with (
            mq.consumer("open", "T") as consumer,
            mq.lite_consumer("chat", "Rooms", "room") as lite,
        ):
            for text, call, arguments, options in cases(rocketmq.address, mq, consumer, lite):
                with pytest.raises((TypeError, ValueError, ConsumerFailed), match=text):
                    call(*arguments, **options)
