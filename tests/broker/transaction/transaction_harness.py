"""A broker harness with producers that receive check-backs, on a clock that the test controls."""

from collections.abc import Callable
from typing import Any

import trio
from attrs import define, field

from dledger_py.broker.transaction.check_back import CheckBack, CheckTimes
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.heartbeats import (
    Heartbeat,
    HeartbeatData,
    ProducerData,
    encode_heartbeat,
)
from tests.broker.harness import BrokerHarness, Connection
from tests.broker.transaction.transaction_requests import GROUP

HOUR_MS = 3_600_000
TIMES = CheckTimes()


@define(eq=False)
class CheckBackHarness:
    """A broker with its check-back task and a connected producer."""

    harness: BrokerHarness
    times: CheckTimes = TIMES
    refuse: LedgerError | None = None
    meanwhile: Callable[[], object] | None = None
    """A callback that runs while the entry that counts a check is being committed."""
    flushed: int = 0
    actor: CheckBack = field(init=False)

    def __attrs_post_init__(self) -> None:
        harness = self.harness
        times, context = self.times, harness.context
        harness.change_settings(
            transaction_timeout_ms=times.timeout_ms,
            transaction_check_interval_ms=times.interval_ms,
            transaction_check_max=times.checks_max,
            transaction_hours_max=times.age_max_ms // HOUR_MS,
        )
        harness.ledger.commit = self._commit
        context.flush = self._flush
        self.actor = CheckBack(context)

    async def after(self, seconds: float) -> int:
        """Advance the clock, run one round of checks, and return how many were sent."""
        self.harness.now_ms += int(seconds * 1000)
        before = self.harness.rates.transaction_checks.total
        await self.actor.check()
        self.harness.ledger.complete()
        return self.harness.rates.transaction_checks.total - before

    def producer(self, client_id: str = "p1", group: str = GROUP, **fields: Any) -> Connection:
        """Connect another producer and send its heartbeat."""
        connection = self.harness.connect()
        data = HeartbeatData(
            client_id=client_id, producer_data_set=(ProducerData(group_name=group, **fields),)
        )
        self.harness.ask(Heartbeat(), encode_heartbeat(data), by=connection)
        return connection

    async def _commit(self, payload: bytes) -> Any:
        await trio.lowlevel.checkpoint()
        if self.refuse is not None:
            raise self.refuse
        if self.meanwhile is not None:
            self.meanwhile()
        return self.harness.ledger.apply(payload)

    def _flush(self) -> None:
        self.flushed += 1
