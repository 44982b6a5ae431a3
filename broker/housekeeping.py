"""Samples the rates, checks the free disk space and expires silent clients, once per second."""

import time
from typing import Final

import trio
from attrs import define

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.heartbeats.handler import HeartbeatHandler
from dledger_py.runtime import reactor

# The number of meters to sample before yielding to the event loop. One batch takes up to 2 ms.
METERS_PER_SLICE: Final = 250
# How often to check for expired clients, as in RocketMQ. Clients expire after 120 s.
CLIENT_CHECK_INTERVAL_S: Final = 10
RESEND_DELAY_S: Final = 3  # Apache's clients resend a message after this time.


@define(eq=False)
class Housekeeping(ChoreTask):
    """The periodic work that no request waits for."""

    broker: BrokerContext
    heartbeats: HeartbeatHandler

    async def work(self) -> None:
        while True:
            now_s = int(trio.current_time())
            await self._run_round(now_s)
            self.broker.flush()
            await reactor.repeat(now_s + 1, lambda: None)

    async def _run_round(self, now_s: int) -> None:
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
