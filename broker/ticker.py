"""Runs the periodic work that does not affect the replicated state.

The ticker expires long polls and inactive clients, releases throttled requests, flushes batched
offset commits, samples rates, and checks the free disk space. Every wake-up costs CPU time, so the
ticker wakes only a few times per second unless something is waiting for a deadline.
"""

import time
from typing import Final

import trio
from attrs import define

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.heartbeats.handler import HeartbeatHandler
from dledger_py.remoting.wire import progress
from dledger_py.runtime import reactor
from dledger_py.runtime.alarm import Alarm

TICK_S: Final = 0.025  # The maximum delay of an offset commit or a long poll timeout.
# The number of meters to sample before yielding to the event loop. One batch takes up to 2 ms.
METERS_PER_SLICE: Final = 250
# How often to check for expired clients, as in RocketMQ. Clients expire after 120 s.
CLIENT_CHECK_INTERVAL_S: Final = 10
RESEND_DELAY_S: Final = 3  # Apache's clients resend a message after this time.


@define(eq=False)
class Ticker(SupervisedTask):
    """Expires long polls that have timed out, and runs periodic maintenance once per second."""

    broker: BrokerContext
    heartbeats: HeartbeatHandler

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
        broker, last_s = self.broker, 0
        while True:
            if broker.has_timed_work():
                await reactor.sleep(TICK_S)
            else:
                await self._wait_idle(last_s + 1)
            broker.long_polls.expire(broker.monotonic_ms())
            broker.held_pops.polls.expire(broker.monotonic_ms())
            broker.quotas.release_due()
            now_s = int(trio.current_time())
            if now_s != last_s:
                last_s = now_s
                await self._run_maintenance(now_s)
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

    async def _run_maintenance(self, now_s: int) -> None:
        """Sample the rates, check the disk and expire clients. This runs once per second."""
        broker = self.broker
        broker.rates.logged_bytes.total = broker.ledger.log.end_position
        for steps, _ in enumerate(broker.rates.sample_steps(now_s), 1):
            if steps % METERS_PER_SLICE == 0:
                await trio.lowlevel.checkpoint()
        broker.rates.set_date(time.localtime(broker.now_ms() // 1000)[:3])
        broker.disk.check()
        if now_s % CLIENT_CHECK_INTERVAL_S == 0:
            self.heartbeats.expire()
            broker.quotas.prune()
            self.check_deduplication_window()

    def check_deduplication_window(self) -> None:
        """Report the busiest topic if messages are forgotten before a client would resend them."""
        cache, rates = self.broker.deduplication_cache, self.broker.rates
        window_s, meters = CLIENT_CHECK_INTERVAL_S, rates.put_by_topic.meters
        if cache is None or not cache.enabled or not meters:
            return
        if rates.put.per_second(window_s) * RESEND_DELAY_S > cache.count:
            topic = max(meters, key=lambda name: meters[name].per_second(window_s))
            self.broker.limits.record("deduplication_messages", f"topic {topic}")
