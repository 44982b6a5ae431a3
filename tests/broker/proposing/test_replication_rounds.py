"""Tests of when batched requests are proposed, and of what shares a replication round."""

import pytest
import trio
import trio.testing

from dledger_py.broker.proposing.pacing import (
    EXPECTED_MIN,
    LARGE_ROUND_BYTES,
    ROUNDS_IN_FLIGHT_MAX,
    WAIT_MAX_NS,
    WAIT_ROUNDS,
)
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.ledger.errors import Indefinite
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.harness import BrokerHarness

WAIT_MAX_MS = WAIT_MAX_NS // 1_000_000
SEND = SendMessage(
    producer_group="pg",
    topic="orders",
    default_topic="TBW102",
    default_topic_queue_nums=4,
    queue_id=0,
)
COMMIT = UpdateConsumerOffset(
    consumer_group="TOOLS_CONSUMER", topic="orders", queue_id=0, commit_offset=0
)


class RoundsHarness(BrokerHarness):
    """A harness that ends each event-loop iteration as the server does."""

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self.ask(CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6))
        self.client.answers.clear()

    def arrive(self, sends: int) -> None:
        for _ in range(sends):
            self.put(SEND, b"x")
        self.context.end_iteration()

    def complete(self, *, after_ms: int = 1) -> None:
        self.ticks_ms += after_ms
        self.ledger.complete()
        self.context.end_iteration()

    def wait(self, ms: int) -> None:
        self.ticks_ms += ms
        self.context.end_iteration()


@pytest.fixture
async def harness(tmp_path) -> RoundsHarness:
    return RoundsHarness(tmp_path)


async def test_requests_never_wait_at_an_idle_leader_under_a_light_load(harness) -> None:
    for sends in (1, 1, EXPECTED_MIN - 1, 1):
        harness.arrive(sends)
        assert 1 == len(harness.ledger.proposed)
        harness.complete()


@pytest.mark.parametrize("flush, rounds", [("sync", [1, 1, 2, 2, 2]), ("async", [1] * 5)])
async def test_large_messages_overlap_with_one_synced_round(tmp_path, flush, rounds) -> None:
    harness = RoundsHarness(tmp_path, flush_policy=flush)

    def rounds_after(body_bytes: int) -> int:
        harness.put(SEND, bytes(body_bytes))
        harness.context.end_iteration()
        return len(harness.ledger.proposed)

    half = LARGE_ROUND_BYTES // 2

    assert rounds == [rounds_after(half) for _ in range(5)]


async def test_requests_that_arrive_during_a_round_share_the_next_one(harness) -> None:
    for _ in range(5):
        harness.arrive(1)
    assert 1 == len(harness.ledger.proposed)
    harness.complete()
    assert (1, 1) == (len(harness.client.answers), len(harness.ledger.proposed))
    harness.complete()

    assert 5 == len(harness.client.answers)


async def test_all_kinds_of_request_share_one_round(harness) -> None:
    harness.put(COMMIT)
    harness.arrive(2)

    assert [2] == harness.ledger.round_sizes


async def test_a_busy_leader_waits_for_most_of_the_expected_requests(harness) -> None:
    harness.arrive(64)
    harness.complete()
    harness.arrive(47)
    assert not harness.ledger.proposed
    harness.arrive(1)

    assert 1 == len(harness.ledger.proposed)


@pytest.mark.parametrize(("round_ms", "wait_ms"), [(2, 2 * WAIT_ROUNDS), (500, WAIT_MAX_MS)])
async def test_the_wait_for_expected_requests_is_limited(harness, round_ms, wait_ms) -> None:
    harness.arrive(64)
    harness.complete(after_ms=round_ms)
    harness.arrive(1)
    harness.wait(wait_ms - 1)
    assert not harness.ledger.proposed
    harness.wait(1)

    assert 1 == len(harness.ledger.proposed)


async def test_a_lone_request_after_a_burst_has_ended_does_not_wait(harness) -> None:
    harness.arrive(64)
    harness.complete()
    harness.wait(WAIT_MAX_MS)
    harness.arrive(1)

    assert 1 == len(harness.ledger.proposed)


async def test_slow_rounds_overlap_up_to_a_limit(harness) -> None:
    for _ in range(ROUNDS_IN_FLIGHT_MAX + 3):
        harness.arrive(1)
        harness.wait(WAIT_MAX_MS)
    assert ROUNDS_IN_FLIGHT_MAX == len(harness.ledger.proposed)
    harness.complete()
    harness.complete()

    assert ROUNDS_IN_FLIGHT_MAX + 3 == len(harness.client.answers)


async def test_separate_entries_share_a_round(harness) -> None:
    for _ in range(3):
        harness.context.proposer.submit_with_round(encode_put_messages(0, []), print, print)
    harness.arrive(1)

    assert [4] == harness.ledger.round_sizes


async def test_an_entry_does_not_overtake_one_that_waits_for_a_round(harness) -> None:
    first, second = encode_put_messages(1, []), encode_put_messages(2, [])
    harness.context.proposer.submit_with_round(first, print, print)
    harness.context.proposer.submit(second)

    assert [first, second] == [payload for payload, _complete in harness.ledger.proposed]


async def test_a_handover_does_not_leave_requests_in_a_batch(harness) -> None:
    harness.arrive(1)
    harness.arrive(1)
    harness.context.flush_now()

    assert 2 == len(harness.ledger.proposed)


async def test_a_failed_round_does_not_delay_the_next_one(harness) -> None:
    harness.arrive(1)
    harness.ledger.refuse(Indefinite("lost"))
    harness.arrive(1)

    assert 1 == len(harness.ledger.proposed)


async def test_the_timer_starts_a_round_if_no_other_request_arrives(harness, mock_clock) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.context.proposer.run_timer, harness.context.end_iteration)
        harness.arrive(64)
        harness.complete(after_ms=500)
        harness.arrive(1)
        await trio.testing.wait_all_tasks_blocked()
        assert not harness.ledger.proposed
        harness.ticks_ms += WAIT_MAX_MS
        mock_clock.jump(WAIT_MAX_MS / 1000)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert 1 == len(harness.ledger.proposed)
