"""Commands that record the other broker groups, and place topics.

They require feature level 8.
"""

from typing import NamedTuple

from attrs import frozen

from dledger_py.broker.state.change_times import TOPIC
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.effects import PeerChanged
from dledger_py.broker.state.feature_level import PEERS
from dledger_py.broker.state.peers import FOREIGN_ROWS_MAX, PEERS_MAX, Peer, PeerTopic, Plan
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.machine import Applied


class NameRange(NamedTuple):
    """The names from `first` up to but excluding `end`. An empty `end` means that there is none."""

    first: str
    end: str

    def contains(self, name: str) -> bool:
        return self.first <= name and (not self.end or name < self.end)


@frozen(kw_only=True)
class RecordPeerTopics:
    """Apply a peer's report on its topics, unless another report has come first."""

    stamped_ms: int
    peer: str
    cluster: str
    sequence: int
    version: int
    """The peer's new version, or 0 if more changes will follow."""
    topics: tuple[tuple[str, PeerTopic], ...] = ()
    deleted: tuple[str, ...] = ()
    complete: NameRange | None = None
    """The range in which the peer has no topics except `topics`.

    A topic that it shared with this group keeps its row, and is planned again, so no key moves.
    """
    is_retiring: bool = False

    def apply(self, tables: Tables, position: int) -> Applied:
        peers = tables.peers
        if declined := _check_peer(tables, self.peer):
            return declined
        previous = peers.by_name.get(self.peer)
        sequence, version = (previous.sequence, previous.version) if previous else (0, 0)
        if self.sequence != sequence + 1:
            return decline(Reason.OUTDATED, "another report came first")
        if self.version:
            version = max(self.version, version + 1)
        peers.by_name[self.peer] = Peer(
            self.peer, self.cluster, self.sequence, version, is_retiring=self.is_retiring
        )
        changed = self._store_topics(tables)
        if changed or previous is None or previous.is_removed:
            return Applied(Done(changed=True), [PeerChanged(self.peer, changed)])
        return Applied(Done(changed=False))

    def _store_topics(self, tables: Tables) -> tuple[str, ...]:
        """Store the rows, and return the names of those that changed."""
        rows, reported = tables.peers.topics.setdefault(self.peer, {}), dict(self.topics)
        omitted = {*filter(self.complete.contains, rows)} - reported.keys() if self.complete else ()
        # The peer may have lost these topics with its log. It declines a plan if it deleted one.
        missed = {name for name in omitted if name in tables.topics and rows[name].write_queues}
        for name in missed:
            tables.peers.plan_again(name, self.peer)
        gone = {*self.deleted, *omitted} - missed
        changed = [*sorted(missed), *(name for name in sorted(gone) if rows.pop(name, None))]
        room = FOREIGN_ROWS_MAX - sum(map(len, tables.peers.topics.values()))
        for name, row in reported.items():
            if rows.get(name) != row and (room > 0 or name in rows or name in tables.topics):
                room -= name not in rows
                rows[name] = row
                changed.append(name)
        if not rows:
            del tables.peers.topics[self.peer]
        return tuple(changed)


@frozen(kw_only=True)
class RemovePeer:
    """Remove a peer from all queue lists. It is added again if it ever sends another report."""

    stamped_ms: int
    name: str

    def apply(self, tables: Tables, position: int) -> Applied:
        peers = tables.peers
        if declined := _check_peer(tables, self.name):
            return declined
        previous = peers.by_name.get(self.name, Peer(self.name, ""))
        peers.by_name[self.name] = previous._replace(
            sequence=previous.sequence + 1,
            version=max(self.stamped_ms, previous.version + 1),
            is_removed=True,
        )
        planned = [topic for topic in list(peers.plans) if peers.end_plan(topic, self.name)]
        topics = tuple(sorted({*peers.topics.pop(self.name, ()), *planned}))
        return Applied(Done(changed=not previous.is_removed), [PeerChanged(self.name, topics)])


@frozen(kw_only=True)
class PlaceTopic:
    """Create a topic, and plan to have these peers create it too.

    Nothing happens if the topic exists, or if it has been deleted since the decision was made.
    """

    stamped_ms: int
    topic: TopicConfig
    since_ms: int
    is_automatic: bool
    peers: tuple[str, ...]

    @property
    def topics(self) -> tuple[TopicConfig, ...]:
        """The topics to create, as in `EnsureTopics`."""
        return (self.topic,)

    def apply(self, tables: Tables, position: int) -> Applied:
        name, peers = self.topic.name, tables.peers
        if name in tables.topics or (tables.change_times.get(TOPIC, name) or 0) > self.since_ms:
            return Applied(Done(changed=False))
        creation = EnsureTopics(stamped_ms=self.stamped_ms, topics=self.topics)
        applied = creation.apply(tables, position)
        planned = tuple(peer.name for peer in peers.members() if peer.name in self.peers)
        if planned and name in tables.topics:
            peers.plans[name] = Plan(name, self.since_ms, self.is_automatic, planned)
        return applied


@frozen(kw_only=True)
class EndPlans:
    """Record that a peer has created these planned topics, or has declined to."""

    stamped_ms: int
    peer: str
    topics: tuple[str, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        ended = tuple(topic for topic in self.topics if tables.peers.end_plan(topic, self.peer))
        return Applied(Done(changed=bool(ended)), [PeerChanged(self.peer, ended)] if ended else [])


def _check_peer(tables: Tables, peer: str) -> Applied | None:
    """Return the result for a peer that cannot be recorded, or None if it can be."""
    if not tables.feature_level.has(PEERS):
        return Applied(Done(changed=False))
    if peer in tables.peers.by_name or len(tables.peers.by_name) < PEERS_MAX:
        return None
    detail = f"a broker group can know at most {PEERS_MAX} other broker groups"
    return decline(Reason.TABLE_FULL, detail)
