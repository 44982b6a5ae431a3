"""What this broker group knows about the other broker groups, its *peers*.

Each peer reports its own topics, so no two groups ever decide the same row. The rows stay while the
peer is down. A topic's list of queues therefore does not depend on which groups are running.

Invariants: A peer's rows change only by its own reports, or when an operator removes the peer. A
plan exists only for a topic of this broker group, and names at least one peer.

See also: `commands.peers` changes this table, `broker.peers` exchanges the reports, and
docs/decisions/peer-reports.md explains the design.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from attrs import define, field

PEERS_MAX: Final = 256
"""The maximum number of peers, including removed ones. Real clusters have a few dozen."""

FOREIGN_ROWS_MAX: Final = 500_000
"""Beyond this number of rows, a peer's topic is recorded only if this broker group also has it."""
# Both limits affect the results of commands, so raising either requires a new feature level.


class Peer(NamedTuple):
    """Another broker group."""

    name: str
    cluster: str
    sequence: int = 0
    """The number of the latest report that was applied."""
    version: int = 0
    """The time, on the peer's clock, at which its rows were last known to be complete."""
    is_removed: bool = False
    """Whether an operator has declared that the peer will not return."""
    is_retiring: bool = False
    """Whether the peer is being retired, so that no new topic is planned for it."""


class PeerTopic(NamedTuple):
    """A topic in one peer."""

    write_queues: int
    """The number of queues that producers may use. It is 0 if the topic is read-only there."""
    has_sent_subscribers: bool
    """Whether the peer knows that this broker group has the topic, and reports its subscribers."""


class Plan(NamedTuple):
    """The decision that peers must also create a topic."""

    topic: str
    since_ms: int
    is_automatic: bool
    """Whether a send created the topic. A peer without `auto_create_topics` then declines."""
    peers: tuple[str, ...]
    """The peers that have yet to respond, sorted."""


PeerTopicRow = tuple[str, str, int, bool]
"""The peer, the topic, and the fields of `PeerTopic`."""


@define
class Peers:
    """The peers, their topics, and the topics that they have yet to create."""

    by_name: dict[str, Peer] = field(factory=dict)
    topics: dict[str, dict[str, PeerTopic]] = field(factory=dict)
    """The topics, keyed by peer and then by name."""
    plans: dict[str, Plan] = field(factory=dict)
    """The plans, keyed by topic."""

    def members(self) -> list[Peer]:
        """Return the peers that have not been removed, sorted by name."""
        return sorted(peer for peer in self.by_name.values() if not peer.is_removed)

    def hosts(self, topic: str) -> dict[str, PeerTopic]:
        """Return the peers that have a topic, keyed by name."""
        return {name: topics[topic] for name, topics in self.topics.items() if topic in topics}

    def plan_again(self, topic: str, peer: str) -> None:
        """Plan to have a peer re-create a topic, unless it has a record of deleting it."""
        plan = self.plans.get(topic, Plan(topic, since_ms=0, is_automatic=False, peers=()))
        self.plans[topic] = plan._replace(peers=tuple(sorted({*plan.peers, peer})))

    def end_plan(self, topic: str, peer: str) -> bool:
        """Remove a peer from a topic's plan. Return False if it was not part of one."""
        plan = self.plans.get(topic)
        if plan is None or peer not in plan.peers:
            return False
        if remaining := tuple(name for name in plan.peers if name != peer):
            self.plans[topic] = plan._replace(peers=remaining)
        else:
            del self.plans[topic]
        return True

    def restore_topic(self, row: PeerTopicRow) -> None:
        """Restore a row of a snapshot."""
        peer, topic, *fields = row
        self.topics.setdefault(peer, {})[topic] = PeerTopic._make(fields)


def peer_topic_rows(topics: Mapping[str, Mapping[str, PeerTopic]]) -> Iterator[PeerTopicRow]:
    """Yield the rows of `Peers.topics` in order of peer and topic."""
    for peer, by_name in sorted(topics.items()):
        for topic, (write_queues, has_sent_subscribers) in sorted(by_name.items()):
            yield peer, topic, write_queues, has_sent_subscribers
