"""Tests of the ticker, which sleeps while nothing is waiting for a deadline."""

import trio
import trio.testing

from dledger_py.broker.consume.offset_commits import BATCH_DELAY_MS
from dledger_py.broker.ticker import TICK_S, Ticker
from tests.broker.harness import BrokerHarness


async def test_an_idle_ticker_sleeps_until_there_is_timed_work(tmp_path, mock_clock) -> None:
    harness = BrokerHarness(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Ticker(harness.context, harness.broker.heartbeats).work)
        await trio.testing.wait_all_tasks_blocked()
        assert trio.lowlevel.current_statistics().seconds_to_next_deadline > 10 * TICK_S

        harness.commits.add("TOOLS_CONSUMER", "orders", 0, 1)
        harness.context.end_iteration()
        assert not harness.ledger.proposed
        harness.ticks_ms += BATCH_DELAY_MS
        mock_clock.jump(TICK_S)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert 1 == len(harness.ledger.proposed)
