"""Keeps a leader from creating a topic that another broker group may have.

A second group with the topic would move its keys. The log lists the other groups' topics, but it
can be empty, restored or out of date, so it proves nothing until those groups have confirmed it.

Invariant: The confirmations are kept only in memory, so each leader starts without any.

See also: docs/decisions/peer-reports.md.
"""

from attrs import define, field

from dledger_py.broker.errors import GroupsAwaited
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state.tables import Tables


@define(eq=False)
class AwaitedGroups:
    """The other broker groups of the cluster that have not reported to this leader."""

    _config: BrokerConfig
    _state: Tables
    _registrar: Registrar
    _confirmed: set[str] = field(factory=set, init=False)
    _probed: dict[str, int] = field(factory=dict, init=False)
    """The number of each peer's latest report, when that peer last asked for it."""

    def forget(self) -> None:
        """Discard the confirmations, because this member has started or stopped leading."""
        self._confirmed.clear()
        self._probed.clear()

    def record_complete_report(self, peer: str) -> None:
        """Note that a peer has nothing more to report."""
        if peer in self._state.peers.by_name:  # The log's first feature level records no reports.
            self._confirmed.add(peer)

    def record_probe(self, peer: str, sequence: int) -> None:
        """Note a probe. Two with no report between them show that the peer has nothing to report.

        A peer of release 0.11 sends nothing else to a leader that took over from a running member.
        """
        if sequence and self._probed.get(peer) == sequence:
            self.record_complete_report(peer)
        self._probed[peer] = sequence

    def check_creation(self, topic: str) -> None:
        """**Raises** GroupsAwaited unless the log surely lists the other groups that have it."""
        own_name, cluster = self._config.broker_name, self._config.cluster_name
        reservation = self._registrar.reservation
        if self._config.namesrv and not (reservation.has_messages or reservation.has_response):
            raise GroupsAwaited(topic, own_name, [])
        peers = {peer.name for peer in self._state.peers.members() if peer.cluster == cluster}
        if awaited := (peers | self._strangers()) - self._confirmed:
            raise GroupsAwaited(topic, own_name, sorted(awaited))

    def check_creation_by_operator(self, topic: str) -> None:
        """**Raises** GroupsAwaited if a group may have the topic, and no tool could know that.

        The tools see the groups that are running or that a peer knows, and ask for confirmation.
        """
        if unlisted := self._strangers() - self._registrar.listed_groups.running:
            raise GroupsAwaited(topic, self._config.broker_name, sorted(unlisted))

    def _strangers(self) -> set[str]:
        """Return the groups that an empty group knows only from its settings or a name server."""
        reservation, listed = self._registrar.reservation, self._registrar.listed_groups
        if reservation.has_messages or not self._config.namesrv:
            return set()
        names = {*reservation.other_groups, *(name for name, _ in self._config.machine_groups)}
        return names - {self._config.broker_name, *self._state.peers.by_name, *listed.unrelated}
