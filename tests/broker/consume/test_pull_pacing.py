"""Tests of the pause that lets pulls on a loaded leader collect messages."""

import pytest
import trio

from dledger_py.broker.consume import long_polls
from dledger_py.broker.consume.pull_pacing import ENOUGH_MESSAGES, PAUSE_S
from dledger_py.broker.proposing.pacing import EXPECTED_MIN, WAIT_MAX_NS
from dledger_py.broker.store.message_reader import BYTES_MAX
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.consume.pull_requests import pull
from tests.broker.harness import BrokerHarness, Connection

SEND = SendMessage(producer_group="p", topic="orders", queue_id=0, properties="TAGS\x01a\x02")


@pytest.fixture
async def harness(tmp_path) -> BrokerHarness:
    """A leader that is loaded, because its last round had `EXPECTED_MIN` messages."""
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6))
    run_round(harness, EXPECTED_MIN)
    return harness


def run_round(harness: BrokerHarness, messages: int, body: bytes = b"x") -> None:
    for _ in range(messages):
        harness.put(SEND, body)
    harness.context.proposer.propose_batches_now()
    harness.ledger.complete()


def start_pull(harness: BrokerHarness, offset: int, expression: str = "*", **fields) -> Connection:
    consumer = harness.connect()
    fields = {"sys_flag": CARRIES_SUBSCRIPTION | MAY_SUSPEND} | fields
    request: PullMessage = pull(offset, expression, **fields)
    harness.put(request, by=consumer)
    return consumer


def received(consumer: Connection) -> list[int]:
    return [len(decode_records(response.body)) for response in consumer.answers]


async def test_a_pull_collects_the_messages_of_several_rounds(harness, autojump_clock) -> None:
    flushed = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.context.pull_pacer.run, flushed.set)
        consumer = start_pull(harness, EXPECTED_MIN - 1)
        run_round(harness, 2)
        run_round(harness, 3)
        assert [] == received(consumer)
        await flushed.wait()
        nursery.cancel_scope.cancel()

    assert ([6], PAUSE_S) == (received(consumer), trio.current_time())


async def test_a_pull_without_messages_is_an_ordinary_long_poll_after_its_pause(harness) -> None:
    consumer = start_pull(harness, EXPECTED_MIN)
    harness.context.pull_pacer.end_pauses()
    assert [] == received(consumer)
    run_round(harness, 1)

    assert [1] == received(consumer)


@pytest.mark.parametrize(
    "fields",
    [
        {"max_msg_nums": EXPECTED_MIN},
        {"sys_flag": CARRIES_SUBSCRIPTION},
        {"expression": "a"},
    ],
)
async def test_a_pull_that_is_full_or_filtered_or_must_not_wait_is_not_paused(harness, fields):
    assert [EXPECTED_MIN] == received(start_pull(harness, 0, **fields))


@pytest.mark.parametrize("messages, size", [(ENOUGH_MESSAGES, 1), (EXPECTED_MIN, BYTES_MAX // 16)])
async def test_a_pull_with_enough_messages_or_bytes_is_not_paused(harness, messages, size) -> None:
    run_round(harness, messages, b"x" * size)

    assert harness.context.proposer.pacer.is_loaded()
    assert received(start_pull(harness, EXPECTED_MIN, max_msg_nums=1000))


async def test_a_pull_is_not_paused_once_the_load_has_ended(harness) -> None:
    harness.ticks_ms += WAIT_MAX_NS // 1_000_000

    assert [EXPECTED_MIN] == received(start_pull(harness, 0))


async def test_a_pull_that_cannot_be_suspended_receives_its_messages(harness, monkeypatch) -> None:
    monkeypatch.setattr(long_polls, "HELD_MAX", 0)

    assert [EXPECTED_MIN] == received(start_pull(harness, 0))


async def test_a_paused_pull_ends_with_its_topic_or_its_connection(harness) -> None:
    consumer, closed = start_pull(harness, 0), start_pull(harness, 0)
    closed.close()
    harness.ask(DeleteTopic(topic="orders"))
    assert [17] == [response.code for response in consumer.answers]
    harness.context.pull_pacer.end_pauses()

    assert (1, 0) == (len(consumer.answers), len(closed.answers))
