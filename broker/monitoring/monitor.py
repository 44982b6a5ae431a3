"""Provides a member's metrics and readiness, and runs the periodic checks that report events."""

from itertools import count
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.monitoring import member_metrics, readiness
from dledger_py.broker.monitoring.archive_monitor import ArchiveMonitor
from dledger_py.broker.monitoring.events import LEVELS, Events
from dledger_py.broker.monitoring.group_events import GroupEvents
from dledger_py.broker.monitoring.lag import LagSurvey
from dledger_py.broker.monitoring.name_metrics import NameMetrics
from dledger_py.broker.monitoring.site_monitor import LagSource, SiteMonitor
from dledger_py.broker.monitoring.state_survey import StateSurvey
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.store.oldest_message import OldestMessage
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.ledger.machine import RoleView
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.monitoring.endpoint import collect_expiry, collect_server
from dledger_py.monitoring.health import describe_skew, describe_span
from dledger_py.monitoring.limit_reports import LimitEvents, collect_limits
from dledger_py.monitoring.samples import Samples
from dledger_py.runtime import reactor
from dledger_py.runtime.certificates import DAY_S, WARNING_DAYS, Expiry

log = structlog.get_logger()

CHECK_INTERVAL_S: Final = 1.0
# For this many checks after startup, a follower that has never responded is not reported as down.
# It may still be starting.
STARTUP_CHECKS: Final = 10
# The number of lag surveys in each `metrics.consumer_stuck_s` period. Scrapes can trigger more.
SURVEYS_PER_STUCK_PERIOD: Final = 5
FAILURE_PAUSE_S: Final = 60.0
SCRAPE_STEP_TIMEOUT_S: Final = 2.0
"""The timeout for each slow step of a scrape: the two surveys, and reading the message ages.

Prometheus times out after 10 s.
"""


class BrokerMonitor(SupervisedTask):
    """Monitors one member for as long as it serves clients."""

    def __init__(
        self,
        broker: BrokerContext,
        deliveries: Deliveries,
        redelivery: Redelivery,
        lag_meter: LagSource,
        shared_credentials: PeerCredentials | None,
    ) -> None:
        """Create the monitor.

        `shared_credentials` are the credentials of the peer listener, if that listener is shared by
        several broker groups.
        """
        self.events = Events(broker)
        self.group_events = GroupEvents(self.events)
        self.clock_events = ClockEvents(broker, self.events)
        self.sites = SiteMonitor(broker, self.events, lag_meter)
        self.counter = MessageCounter(broker)
        self._archive = ArchiveMonitor(broker, self.events)
        self._limit_events = LimitEvents(broker.limits)
        self._broker = broker
        self._deliveries = deliveries
        self._redelivery = redelivery
        self._shared_credentials = shared_credentials
        self._survey = LagSurvey(broker, self.events)
        self._state_survey = StateSurvey(self.counter)
        self._oldest = OldestMessage(broker.ledger, broker.reader, broker.state.log_losses)
        self._running = False
        self._scrape_scope = trio.CancelScope()
        self._disk_low = False
        self._reported_expiries: set[Expiry] = set()

    def role_changed(self, view: RoleView) -> None:
        is_active = self._broker.ledger.sites.state == "active"
        self.group_events.role_changed(view, at_active_site=is_active)

    def why_not_ready(self) -> list[str]:
        config = self._broker.config
        if (ledger := self._ledger()) is None or self._broker.stopping:
            return [f"{config.node} of {config.broker_name} is starting or stopping"]
        return readiness.why_not_ready(self._broker, ledger)

    def is_waiting(self) -> bool:
        return self._running and self._broker.watch.is_waiting

    def serves_as_leader(self) -> bool:
        """Check whether a load balancer should treat this member as the leader."""
        self._broker.probed_ms = self._broker.monotonic_ms()
        return self._running and self._broker.leadership.leads and not self._broker.stopping

    async def collect(self, samples: Samples) -> None:
        broker, config = self._broker, self._broker.config
        out = samples.labelled(
            cluster=config.cluster_name,
            node_type="broker",
            node_id=config.broker_name,
            member=config.node,
        )
        collect_server(out, broker.server.statistics(), ready=not self.why_not_ready())
        is_waiting = self.is_waiting()
        out.gauge("dledger_waiting", "1 if this process is not a member of its group.", is_waiting)
        if is_waiting:
            return
        for key in LEVELS:
            out.counter(
                "dledger_events_total",
                "The number of events reported.",
                self.events.counts[key],
                key=key,
            )
        collect_limits(out, broker.limits)
        if (ledger := self._ledger()) is None:
            return
        member_metrics.collect_consensus(out, broker, ledger)
        member_metrics.collect_clock(out, broker.clock)
        member_metrics.collect_storage(out, broker, ledger, self._oldest.stored_ms())
        self._archive.collect(out)
        self.sites.collect(out)
        member_metrics.collect_requests(out, broker, ledger)
        member_metrics.collect_timers(out, self._deliveries, self._redelivery)
        for purpose, expiry in self._expiries().items():
            collect_expiry(out, purpose, expiry.at.timestamp())
        with trio.CancelScope() as self._scrape_scope:
            await self._collect_name_metrics(NameMetrics(broker, out))

    async def work(self) -> None:
        self._broker.disk.check()  # The first scrape may precede the ticker's first disk check.
        self._running = True
        try:
            for second in count(1):
                await reactor.wait_period(CHECK_INTERVAL_S)
                try:
                    await self._check(second)
                except Exception:
                    log.exception("metrics.failed")
                    await trio.sleep(FAILURE_PAUSE_S)
        finally:
            self._running = False
            # Cancel any running scrape, because its files are about to be closed.
            self._scrape_scope.cancel()

    async def _collect_name_metrics(self, metrics: NameMetrics) -> None:
        await metrics.add_topics()
        await metrics.add_groups()
        await metrics.add_quotas()
        if self._broker.leadership.leads:
            metrics.add_lite_totals()
            await metrics.add_clients()
            with trio.move_on_after(SCRAPE_STEP_TIMEOUT_S):
                await self._survey.refresh()
            lags = self._survey.lags
            await metrics.add_lags(lags)
            with trio.move_on_after(SCRAPE_STEP_TIMEOUT_S):
                await metrics.add_ages(lags)
            with trio.move_on_after(SCRAPE_STEP_TIMEOUT_S):
                await self._state_survey.refresh()
            await metrics.add_states(self._state_survey.rows, self._state_survey.is_complete)

    async def _check(self, second: int) -> None:
        if self.is_waiting() or (ledger := self._ledger()) is None:
            return
        up = readiness.followers_up(self._broker, ledger)
        if second < STARTUP_CHECKS:
            up = {
                follower.peer: up[follower.peer] for follower in ledger.raft.peers if follower.match
            }
        self.group_events.update_followers(up)
        self._check_disk()
        self.clock_events.check()
        self._archive.check()
        self.sites.check()
        self._check_certificates()
        for limit, owner, text in self._limit_events.due(self._broker.monotonic_ms() / 1000):
            self.events.report("limit.reached", owner, text, limit=limit)
        if (
            second
            % max(1, self._broker.config.metrics.consumer_stuck_s // SURVEYS_PER_STUCK_PERIOD)
            == 0
        ):
            await self._survey.refresh()
        await self.counter.catch_up()

    def _check_disk(self) -> None:
        disk, node = self._broker.disk, self._broker.config.node
        if disk.low_on_space != self._disk_low:
            self._disk_low = disk.low_on_space
            free, floor = disk.free_bytes >> 20, disk.floor_bytes >> 20
            text = f"{node} has {free} MiB of free disk space; the required minimum is {floor} MiB"
            self.events.keep("disk.ran_low" if disk.low_on_space else "disk.recovered", node, text)

    def _check_certificates(self) -> None:
        warn_before_s = self._broker.now_ms() / 1000 + WARNING_DAYS * DAY_S
        expiries = self._expiries()
        self._reported_expiries.intersection_update(expiries.values())
        for purpose, expiry in expiries.items():
            if expiry.at.timestamp() < warn_before_s and expiry not in self._reported_expiries:
                self._reported_expiries.add(expiry)
                text = f"the certificate for {purpose} expires at {expiry.at:%Y-%m-%d %H:%M} UTC"
                self.events.keep("tls.certificate_expiring", expiry.file, text)

    def _expiries(self) -> dict[str, Expiry]:
        """Return the expiry of each certificate that the broker does not renew by itself."""
        members = self._shared_credentials or self._broker.ledger.parts.links.credentials
        return {
            purpose: expiry
            for purpose, source in (("clients", self._broker.tls), ("members", members))
            if source is not None and (expiry := source.status().deadline)
        }

    def _ledger(self) -> LedgerStatistics | None:
        return self._broker.ledger.statistics() if self._running else None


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
