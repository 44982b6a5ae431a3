"""Runs the periodic checks that report a member's events."""

from itertools import count
from typing import Final

from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring import readiness
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.monitoring.monitor import BrokerMonitor
from dledger_py.ledger.machine import RoleView
from dledger_py.monitoring.health import describe_skew, describe_span
from dledger_py.monitoring.limit_reports import LimitEvents
from dledger_py.runtime import reactor
from dledger_py.runtime.certificates import DAY_S, WARNING_DAYS, Expiry

CHECK_INTERVAL_S: Final = 1.0
# For this many checks after startup, a follower that has never responded is not reported as down.
# It may still be starting.
STARTUP_CHECKS: Final = 10
# The number of lag surveys in each `metrics.consumer_stuck_s` period. Scrapes can trigger more.
SURVEYS_PER_STUCK_PERIOD: Final = 5


class EventChecks(ChoreTask):
    """Reports member, disk, clock, certificate and stuck-consumer events."""

    def __init__(self, broker: BrokerContext, monitor: BrokerMonitor) -> None:
        super().__init__()
        self._broker = broker
        self._monitor = monitor
        self._clock_events = ClockEvents(broker, monitor.events)
        self._limit_events = LimitEvents(broker.limits)
        self._disk_low = False
        self._reported_expiries: set[Expiry] = set()

    def subscribe(self) -> None:
        changes = self._broker.changes
        self.listen(changes.role, self._role_changed)
        self.listen(changes.members, self._monitor.sites.check)
        self.listen(changes.clock_stepped, self._clock_events.stepped)

    def _role_changed(self, view: RoleView) -> None:
        is_active = self._broker.ledger.sites.state == "active"
        self._monitor.group_events.role_changed(view, at_active_site=is_active)

    async def work(self) -> None:
        for second in count(1):
            await reactor.wait_period(CHECK_INTERVAL_S)
            await self._check(second)

    async def _check(self, second: int) -> None:
        monitor = self._monitor
        if monitor.is_waiting() or (ledger := monitor.ledger_statistics()) is None:
            return
        up = readiness.followers_up(self._broker, ledger)
        if second < STARTUP_CHECKS:
            up = {
                follower.peer: up[follower.peer] for follower in ledger.raft.peers if follower.match
            }
        monitor.group_events.update_followers(up)
        self._check_disk()
        self._clock_events.check()
        monitor.archive.check()
        monitor.sites.check()
        self._check_certificates()
        for limit, owner, text in self._limit_events.due(self._broker.monotonic_ms() / 1000):
            self._monitor.events.report("limit.reached", owner, text, limit=limit)
        if (
            second
            % max(1, self._broker.config.metrics.consumer_stuck_s // SURVEYS_PER_STUCK_PERIOD)
            == 0
        ):
            await monitor.lag_survey.refresh()
        await monitor.counter.catch_up()

    def _check_disk(self) -> None:
        disk, node = self._broker.disk, self._broker.config.node
        if disk.low_on_space != self._disk_low:
            self._disk_low = disk.low_on_space
            free, floor = disk.free_bytes >> 20, disk.floor_bytes >> 20
            text = f"{node} has {free} MiB of free disk space; the required minimum is {floor} MiB"
            self._monitor.events.keep(
                "disk.ran_low" if disk.low_on_space else "disk.recovered", node, text
            )

    def _check_certificates(self) -> None:
        warn_before_s = self._broker.now_ms() / 1000 + WARNING_DAYS * DAY_S
        expiries = self._monitor.expiries()
        self._reported_expiries.intersection_update(expiries.values())
        for purpose, expiry in expiries.items():
            if expiry.at.timestamp() < warn_before_s and expiry not in self._reported_expiries:
                self._reported_expiries.add(expiry)
                text = f"the certificate for {purpose} expires at {expiry.at:%Y-%m-%d %H:%M} UTC"
                self._monitor.events.keep("tls.certificate_expiring", expiry.file, text)


@define(eq=False)
class ClockEvents:
    """Reports one event for each change in the state of the clock."""

    broker: BrokerContext
    events: Events
    _is_wrong: bool = field(default=False, init=False)

    def check(self) -> None:
        """Report an event if this member's wall clock has become wrong or has recovered."""
        clock, node = self.broker.clock, self.broker.config.node
        if not clock.initialised or clock.is_wrong() == self._is_wrong:
            return
        self._is_wrong, skew_ms = not self._is_wrong, clock.skew_ms()
        if self._is_wrong:
            text = f"the clock of {node} {describe_skew(skew_ms)}"
            self.events.report("clock.went_wrong", node, text, skew_ms=skew_ms)
        else:
            self.events.report("clock.recovered", node, f"the clock of {node} is correct again")

    def stepped(self, step_ms: int) -> None:
        """Report a large step of the group time."""
        node, direction = self.broker.config.node, "forward" if step_ms > 0 else "back"
        text = f"{node} moved the group time {direction} by {describe_span(abs(step_ms))}"
        self.events.report("clock.stepped", node, text, step_ms=step_ms)
