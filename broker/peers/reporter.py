"""Reports this broker group's topics and subscriptions to the other groups whenever they change.

The leader keeps one connection to each group that a name server lists. A group that starts, or
elects a leader, makes itself known by sending its own reports.

Invariant: A report is built after a read barrier, which follows the response that determined the
report's number. A deposed leader therefore cannot replace a newer report with an older one.

See also: `reports` builds the reports, `receiver` applies them, and docs/decisions/peer-reports.md
explains the design.
"""

from collections.abc import Callable, Collection
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask, SharedNursery
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.peers.reports import Reports
from dledger_py.broker.registration.placements import is_shared
from dledger_py.broker.registration.registrar import LEADER_ID, PROPAGATION_TIMEOUT_S
from dledger_py.broker.state.commands.peers import EndPlans
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.peers import ReportTopics, Stage

log = structlog.get_logger()

FIRST_LOOKUP_PAUSE_S: Final = 0.1
LONGEST_LOOKUP_PAUSE_S: Final = 30.0
"""The pause between lookups of the other groups doubles, and starts again when a link breaks."""

REPORT_TIMEOUT_S: Final = 10.0  # The receiver may have to search its queues for many subscriptions.

PROBE_TIMEOUT_S: Final = 3.0
PROBE_INTERVAL_S: Final = 10.0
"""How often an idle link checks that the peer is alive, and has not lost or changed its record."""


@define(eq=False)
class _Link:
    """The state of the connection to one peer."""

    reports: Reports
    is_established: bool = False
    """Whether the peer has responded. Apache's brokers never do."""
    changed: trio.Event = field(factory=trio.Event)
    caught_up: trio.Event = field(factory=trio.Event)
    """Set when the peer has everything, or the link has ended. A change then replaces the event."""


@define(eq=False)
class PeerReporter(ChoreTask):
    """Sends the reports while this member is the leader."""

    broker: BrokerContext
    _links: dict[str, _Link] = field(factory=dict, init=False)
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)
    _term_scope: trio.CancelScope = field(factory=trio.CancelScope, init=False)
    _wake: trio.Event = field(factory=trio.Event, init=False)

    def subscribe(self) -> None:
        changes = self.broker.changes
        self.listen(changes.reports_due, self.changed)
        self.listen(changes.leading, self.restart)
        self.listen(changes.reporting, self.restart)

    def is_linked(self, peer: str) -> bool:
        """Check whether a peer is accepting this member's reports."""
        return peer in self._links and self._links[peer].is_established

    def has_reported_to(self, peer: str) -> bool:
        """Check whether a peer has all of this group's changes."""
        return self.is_linked(peer) and self._links[peer].caught_up.is_set()

    def restart(self) -> None:
        """Start or stop reporting, because the role or the closure has changed."""
        self._term_scope.cancel()

    def heard_from(self, peer: str) -> None:
        """Connect to a peer that has sent a report, unless there is a link already."""
        if not self.is_linked(peer):
            self._wake.set()

    def changed(self, topics: Collection[str], peer: str | None = None) -> None:
        """Report these topics again, to one peer or to all."""
        for name, link in self._links.items():
            if peer in (None, name):
                link.reports.changed(topics)
                if link.reports.is_due:
                    link.changed.set()
                    if link.caught_up.is_set():
                        link.caught_up = trio.Event()

    def defer_until_reported(self, callback: Callable[[], None]) -> bool:
        """Call `callback` once the linked peers have all changes, or after a short time.

        Return False, and never call it, if there is nothing to wait for.
        """
        links = [link for link in self._links.values() if link.is_established]
        events = [link.caught_up for link in links if not link.caught_up.is_set()]
        if self._nursery.current is None or not events:
            return False

        async def wait() -> None:
            try:
                with trio.move_on_after(PROPAGATION_TIMEOUT_S):
                    for event in events:
                        await event.wait()
            finally:
                callback()
                self.broker.flush()

        self._nursery.current.start_soon(wait)
        return True

    async def work(self) -> None:
        broker = self.broker
        async with self._nursery.open():
            while True:
                with trio.CancelScope() as self._term_scope:
                    # A retired group's report would undo its removal.
                    has_reports = broker.state.closure.stage != Stage.RETIRED
                    if has_reports and broker.leadership.leads:
                        await self._link_to_peers()
                    await trio.sleep_forever()

    async def _link_to_peers(self) -> None:
        broker, pause_s = self.broker, FIRST_LOOKUP_PAUSE_S
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                for name, group in (await broker.registrar.broker_groups()).items():
                    if name != broker.config.broker_name and name not in self._links:
                        self._links[name] = _Link(Reports(broker.state, name, self._is_shared))
                        nursery.start_soon(self._serve, name, group.broker_addrs[LEADER_ID])
                with trio.move_on_after(pause_s):
                    await self._wake.wait()
                pause_s = min(2 * pause_s, LONGEST_LOOKUP_PAUSE_S)
                if self._wake.is_set():
                    pause_s = FIRST_LOOKUP_PAUSE_S

    def _is_shared(self, topic: str) -> bool:
        return is_shared(self.broker.config, topic)

    async def _serve(self, peer: str, address: str) -> None:
        """Keep a peer up to date until the link fails."""
        link = self._links[peer]
        try:
            async with (
                self.broker.dialer.open_as_server(address, peer) as connection,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(_cancel_when_closed, connection, nursery)
                await self._send_reports(peer, link, connection)
                nursery.cancel_scope.cancel()
        except* (ClientError, LedgerError, ValueError) as errors:
            log.debug("peer.not_reached", peer=peer, reason=str(errors.exceptions[0]))
        finally:
            del self._links[peer]
            link.caught_up.set()
        if link.is_established:
            await trio.sleep(FIRST_LOOKUP_PAUSE_S)
            self._wake.set()

    async def _send_reports(self, peer: str, link: _Link, connection: Connection) -> None:
        """Send reports until the peer's record is not the one that this link has left."""
        broker = self.broker
        sequence = await self._report(connection, 0)
        link.is_established = True
        while True:
            while not link.reports.is_due:
                link.caught_up.set()
                link.changed = trio.Event()
                with trio.move_on_after(PROBE_INTERVAL_S):
                    await link.changed.wait()
                if not link.reports.is_due and await self._report(connection, 0) != sequence:
                    return
            await broker.ledger.read_barrier()
            report, sequence = link.reports.next_report(broker.now_ms()), sequence + 1
            await self._report(connection, sequence, encode_body(report))
            if planned := tuple(plan.config.topic_name for plan in report.planned):
                command = EndPlans(stamped_ms=broker.now_ms(), peer=peer, topics=planned)
                await broker.proposer.commit(command)

    async def _report(self, connection: Connection, sequence: int, body: bytes = b"") -> int:
        config = self.broker.config
        request = ReportTopics(
            cluster_name=config.cluster_name, broker_name=config.broker_name, sequence=sequence
        )
        timeout_s = REPORT_TIMEOUT_S if body else PROBE_TIMEOUT_S
        return (await connection.call(request, body, timeout_s=timeout_s)).header.sequence


async def _cancel_when_closed(connection: Connection, nursery: trio.Nursery) -> None:
    await connection.wait_closed()
    nursery.cancel_scope.cancel()
