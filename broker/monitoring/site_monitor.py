"""Reports the metrics and events of a broker group that has two sites."""

from collections.abc import Callable

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring.events import Events
from dledger_py.monitoring.health import describe_outdated
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.commands.sites import StandbyLag
from dledger_py.terms import epoch_of, first_term_of

LagSource = Callable[[], StandbyLag | None]
"""Returns the lag that `sites.lag` has measured."""


@define(eq=False)
class SiteMonitor:
    """Watches the state of this member's site."""

    broker: BrokerContext
    events: Events
    lag: LagSource
    _state: str = field(default="", init=False)
    _followed: tuple[str | None, int] = field(default=(None, 0), init=False)  # Leader and term.
    _awaits_first_leader: bool = field(default=False, init=False)

    def check(self) -> None:
        self._check_state()
        self._check_contact()

    def _check_contact(self) -> None:
        view, voters = self.broker.ledger.view, self.broker.ledger.members.voters
        (leader, term), self._followed = self._followed, (view.leader, view.term)
        # A leader that steps down after a switch is not a voter.
        if self._state == "standby" and leader in voters and self._followed == (None, term):
            text = f"the standby member {self.broker.config.node} lost contact with {leader}"
            self.events.report("site.contact_lost", leader, text)

    def _check_state(self) -> None:
        """Report that this member was superseded, or is the first leader of a newly active site."""
        ledger, node = self.broker.ledger, self.broker.config.node
        previous, self._state = self._state, ledger.sites.state
        site, view = ledger.members.own_site, ledger.view
        if self._state == "superseded" != previous:
            self.events.report("site.superseded", site, f"{node} {describe_outdated(self._state)}")
        if ledger.sites.is_at_inactive_site:
            self._awaits_first_leader = True
        elif self._awaits_first_leader and view.leader in ledger.members.voters_at(site):
            self._awaits_first_leader = False
            if view.leader != node:
                return
            if view.term == first_term_of(epoch_of(view.term)):
                self.events.keep("site.promoted", site, f"the site {site} was promoted by force")
            else:
                self.events.keep("site.switched", site, f"the group switched to the site {site}")

    def collect(self, out: Samples) -> None:
        ledger, gauge = self.broker.ledger, out.gauge
        state = ledger.sites.state
        gauge(
            "dledger_site_active",
            "1 if this member's site has the voters.",
            state in ("active", "switching"),
            site=ledger.members.own_site,
        )
        gauge(
            "dledger_site_superseded",
            "1 if the other site was promoted, and this member has not rejoined.",
            state == "superseded",
        )
        if state == "superseded" or (lag := self.lag()) is None:
            return
        gauge(
            "dledger_standby_lag_seconds",
            "The period whose writes a promotion with this member's data may lose.",
            lag.behind_ms / 1000,
        )
        if lag.messages is not None:
            gauge(
                "dledger_standby_lag_messages",
                "The number of messages that this member is known to lack.",
                lag.messages,
            )
        gauge(
            "dledger_standby_missing_chunks",
            "The number of chunks that this member cannot read.",
            lag.missing_chunks,
        )
        gauge("dledger_standby_in_contact", "1 if the leader is responding.", lag.in_contact)
