"""Tests of the ticker, which sleeps while nothing is waiting for a deadline."""

import pytest
import trio
import trio.testing

from dledger_py.broker.consume.offset_commits import BATCH_DELAY_MS
from dledger_py.broker.ticker import TICK_S, Ticker
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.consume.pull_requests import pull
from tests.broker.harness import BrokerHarness
from tests.broker.pop.pop_harness import PopHarness, pop


async def test_an_idle_ticker_sleeps_until_there_is_timed_work(tmp_path, mock_clock) -> None:
    harness = BrokerHarness(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Ticker(harness.context).work)
        await trio.testing.wait_all_tasks_blocked()
        assert trio.lowlevel.current_statistics().seconds_to_next_deadline > 10 * TICK_S

        harness.commits.add("TOOLS_CONSUMER", "orders", 0, 1)
        assert not harness.ledger.proposed
        harness.ticks_ms += BATCH_DELAY_MS
        mock_clock.jump(TICK_S)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert 1 == len(harness.ledger.proposed)


@pytest.mark.parametrize(
    "request_", [pull(sys_flag=MAY_SUSPEND | CARRIES_SUBSCRIPTION), pop(poll_time=1000)]
)
def test_a_suspended_request_wakes_the_ticker(tmp_path, request_) -> None:
    harness, wakeups = PopHarness(tmp_path).populate(), []
    harness.context.on_timed_work = lambda: wakeups.append(None)

    assert harness.ask(request_) is None
    assert wakeups


@pytest.mark.parametrize(("sent", "reported"), [(2, {}), (3, {"topic loud": 1})])
def test_the_topic_that_shortens_the_deduplication_window_is_reported(tmp_path, sent, reported):
    harness = BrokerHarness(tmp_path, deduplication_messages=9)
    for now_s, topics in enumerate([["quiet", "loud"], ["quiet"] + ["loud"] * sent]):
        for topic in topics:
            harness.ask(CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6))
            harness.ask(SendMessage(producer_group="p", topic=topic, queue_id=0), b"x")
        list(harness.rates.sample_steps(now_s))
    harness.broker.parts.housekeeping.current.check_deduplication_window()

    assert reported == harness.context.limits.counts.get("deduplication_messages", {})
