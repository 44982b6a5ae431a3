"""Runs the timers that requests wait for.

The ticker expires long polls, releases throttled requests and flushes batched offset commits. Every
wake-up costs CPU time, so it wakes only once per second unless something is waiting for a deadline.
"""

from typing import Final

import trio
from attrs import define

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.remoting.wire import progress
from dledger_py.runtime import reactor
from dledger_py.runtime.alarm import Alarm

TICK_S: Final = 0.025  # The maximum delay of an offset commit or a long poll timeout.


@define(eq=False)
class Ticker(SupervisedTask):
    """Expires long polls that have timed out, and proposes the batches that are due."""

    broker: BrokerContext

    async def work(self) -> None:
        broker = self.broker
        async with trio.open_nursery() as nursery:
            nursery.start_soon(broker.proposer.run_timer, broker.flush)
            nursery.start_soon(broker.long_polls.run, broker.flush)
            nursery.start_soon(broker.pull_pacer.run, broker.flush)
            nursery.start_soon(broker.held_pops.polls.run, broker.flush)
            nursery.start_soon(broker.held_pops.run_paused, broker.flush)
            nursery.start_soon(self._report_slow_writes)
            nursery.start_soon(self._tick)

    async def _report_slow_writes(self) -> None:
        """Keep clients from repeating the writes that are crossing a slow link between members.

        A leader's delay is progress, because it steps down if its quorum or its disk is silent.
        """
        ledger, leadership, earlier_index = self.broker.ledger, self.broker.leadership, 0

        def check() -> float:
            nonlocal earlier_index
            is_committing_slowly = leadership.leads and ledger.applied_index < earlier_index
            if is_committing_slowly or leadership.is_relaying_slowly():
                self.broker.server.report_progress()
            earlier_index = ledger.log.last_index
            return reactor.next_period(progress.INTERVAL_S)

        await reactor.repeat(reactor.next_period(progress.INTERVAL_S), check)

    async def _tick(self) -> None:
        broker = self.broker
        while True:
            if broker.has_timed_work():
                await reactor.sleep(TICK_S)
            else:
                await self._wait_idle(int(trio.current_time()) + 1)
            broker.long_polls.expire(broker.monotonic_ms())
            broker.held_pops.polls.expire(broker.monotonic_ms())
            broker.quotas.release_due()
            broker.flush()

    async def _wait_idle(self, until_s: float) -> None:
        """Wait until `until_s`, but for at most `TICK_S` once there is timed work."""
        broker, alarm = self.broker, Alarm()

        def wake_soon() -> None:
            broker.on_timed_work = None
            alarm.set(min(until_s, trio.current_time() + TICK_S))

        alarm.set(until_s)
        broker.on_timed_work = wake_soon
        try:
            await alarm.wait()
        finally:
            broker.on_timed_work = None
