"""Provides a member's metrics and readiness. `checks` reports its events."""

from typing import Final

import trio

from dledger_py.actors import Chore, SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.monitoring import member_metrics, readiness
from dledger_py.broker.monitoring.archive_monitor import ArchiveMonitor
from dledger_py.broker.monitoring.events import LEVELS, Events
from dledger_py.broker.monitoring.group_events import GroupEvents
from dledger_py.broker.monitoring.lag import LagSurvey
from dledger_py.broker.monitoring.name_metrics import NameMetrics
from dledger_py.broker.monitoring.own_files import backup_time_of, certificates_of
from dledger_py.broker.monitoring.site_monitor import LagSource, SiteMonitor
from dledger_py.broker.monitoring.state_survey import StateSurvey
from dledger_py.broker.monitoring.task_tree import tree_with_process
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.store.oldest_message import OldestMessage
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.monitoring.endpoint import collect_expiry, collect_rejected_files, collect_server
from dledger_py.monitoring.limit_reports import collect_limits
from dledger_py.monitoring.samples import Samples
from dledger_py.monitoring.task_reports import collect_tasks
from dledger_py.runtime.certificates import Expiry

SCRAPE_STEP_TIMEOUT_S: Final = 2.0
"""The timeout for each slow step of a scrape: the two surveys, and reading the message ages.

Prometheus times out after 10 s.
"""


class BrokerMonitor(SupervisedTask):
    """Monitors one member for as long as it serves clients."""

    def __init__(
        self,
        broker: BrokerContext,
        deliveries: Chore[Deliveries],
        redelivery: Chore[Redelivery],
        standby_lag: LagSource,
        shared_credentials: PeerCredentials | None,
    ) -> None:
        """Create the monitor.

        `shared_credentials` are the credentials of the peer listener, if that listener is shared by
        several broker groups.
        """
        self.events = Events(broker)
        self.group_events = GroupEvents(self.events)
        self.sites = SiteMonitor(broker, self.events, standby_lag)
        self.counter = MessageCounter(broker)
        self.archive = ArchiveMonitor(broker, self.events)
        self._broker = broker
        self._deliveries = deliveries
        self._redelivery = redelivery
        self._shared_credentials = shared_credentials
        self.lag_survey = LagSurvey(broker, self.events)
        self._state_survey = StateSurvey(self.counter)
        self._oldest = OldestMessage(broker.ledger, broker.reader, broker.state.log_losses)
        self._running = False
        self._scrape_scope = trio.CancelScope()

    def why_not_ready(self) -> list[str]:
        config = self._broker.config
        if (ledger := self.ledger_statistics()) is None or self._broker.stopping:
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
        collect_tasks(out, tree_with_process(broker))
        if (ledger := self.ledger_statistics()) is None:
            return
        member_metrics.collect_consensus(out, broker, ledger)
        member_metrics.collect_clock(out, broker.clock)
        member_metrics.collect_storage(out, broker, ledger, self._oldest.stored_ms())
        self.archive.collect(out)
        self.sites.collect(out)
        member_metrics.collect_requests(out, broker, ledger)
        member_metrics.collect_timers(out, self._deliveries.current, self._redelivery.current)
        for purpose, expiry in self.expiries().items():
            collect_expiry(out, purpose, expiry.at.timestamp())
        certificates = certificates_of(broker, self._shared_credentials)
        collect_rejected_files(out, broker.key_file, *certificates.values())
        if (backup_s := backup_time_of(broker)) is not None:
            help_text = "When the last backup was completed, or 0 if none has succeeded."
            out.gauge("dledger_backup_timestamp_seconds", help_text, backup_s)
        with trio.CancelScope() as self._scrape_scope:
            await self._collect_name_metrics(NameMetrics(broker, out))

    async def work(self) -> None:
        self._broker.disk.check()  # The first scrape may precede the first periodic disk check.
        self._running = True
        try:
            await trio.sleep_forever()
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
                await self.lag_survey.refresh()
            lags = self.lag_survey.lags
            await metrics.add_lags(lags)
            with trio.move_on_after(SCRAPE_STEP_TIMEOUT_S):
                await metrics.add_ages(lags)
            with trio.move_on_after(SCRAPE_STEP_TIMEOUT_S):
                await self._state_survey.refresh()
            await metrics.add_states(self._state_survey.rows, self._state_survey.is_complete)

    def expiries(self) -> dict[str, Expiry]:
        """Return the expiry of each certificate that the broker does not renew by itself."""
        certificates = certificates_of(self._broker, self._shared_credentials).items()
        return {purpose: expiry for purpose, status in certificates if (expiry := status.deadline)}

    def ledger_statistics(self) -> LedgerStatistics | None:
        return self._broker.ledger.statistics() if self._running else None
