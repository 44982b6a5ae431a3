"""The checks that need a member's state, which the model never sees."""

from collections.abc import Iterator
from math import inf

import trio
from attrs import define, field

from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from chaos.sim.search.cluster import Cluster
from chaos.sim.search.model.history import RECOVERY_S, History, Span
from dledger_py.broker.state.errors import SnapshotRefused
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE

REGISTRATION_S = 1.0
"""The time in which a closure reaches the routes."""
ALL_ROUTES = ""
"""Stands for a topic's name while the routes of all topics must show a group as closed."""


class BrokenInvariant(Violation):
    """A violation that is not a crash. Its text starts with the invariant's name and a colon."""


def check_snapshots(cluster: Cluster, history: History) -> None:
    """Check that a snapshot restores closures, resizes and the messages in flight exactly."""
    groups = sorted({consumer.group for consumer in history.consumers})
    for leader in cluster.members:
        if not leader.leads or leader.broker is None:
            continue
        state = leader.broker.context.state
        snapshot = encode_snapshot(state, AppliedPoint(index=1, term=1, position=0))
        try:
            restored = restore_snapshot(snapshot)[0]
        except SnapshotRefused as error:
            raise BrokenInvariant(f"snapshot: that of {leader.name} is refused: {error}") from error
        keys = (key for group in groups for key in state.pops.queues_of_group(group))
        for original, copy in (
            (state.closure, restored.closure),
            (state.resizes, restored.resizes),
            *((state.pops.get(key), restored.pops.get(key)) for key in keys),
        ):
            if copy != original:
                raise BrokenInvariant(f"snapshot: {original} is restored as {copy}")


@define(eq=False)
class Closures:
    """Records when a broker group is closed or sealed, or has paused a topic."""

    cluster: Cluster
    _spans: list[tuple[str, str, Span]] = field(factory=list)
    """A broker group, a topic that it must reject, and the time for which that applies."""
    _open_spans: dict[str, dict[str, Span]] = field(factory=dict)

    def observe(self, member: Member) -> None:
        """Look at a member that may have applied entries."""
        if member.broker is None or not member.leads:
            return
        group, state = member.config.broker_name, member.broker.context.state
        rejected = set(state.resizes.paused)
        if state.closure.is_closed:
            is_sealed = state.closure.stage >= Stage.SEALED
            rejected.add(ALL_ROUTES)
            rejected.update(topic.name for topic in state.topics if is_sealed or topic.order)
        earlier = self._open_spans.get(group, {})
        if not (rejected or earlier) or self.cluster.servers(f"{group}/leader") != [member]:
            return
        now_s = trio.current_time()
        for topic in sorted(rejected - earlier.keys()):
            earlier[topic] = Span(began_s=now_s)
            self._spans.append((group, topic, earlier[topic]))
        for span in earlier.values():
            span.ended_s = now_s
        self._open_spans[group] = {topic: earlier[topic] for topic in rejected}

    def violations(self, history: History) -> Iterator[str]:
        """Yield the sends that were accepted meanwhile, and the routes that invited them."""
        losses = [fault for fault in history.disturbances() if fault.loses_since_s < inf]
        for group, topic, span in self._spans:
            if any(span.overlaps(loss.loses_since_s, loss.ended_s) for loss in losses):
                continue
            for message in history.messages.values():
                is_during = span.began_s < message.began_s <= message.ended_s < span.ended_s
                is_during &= not message.is_idempotent  # Its repetition may have come later.
                if is_during and (message.broker, message.topic) == (group, topic):
                    yield f"closed: {group} accepted {message.name}, but had to reject {topic}"
            if topic == ALL_ROUTES:
                yield from _writable_routes(history, group, span)


def _writable_routes(history: History, group: str, closure: Span) -> Iterator[str]:
    for query in history.results("topicRoute"):
        since_s = query.began_s - REGISTRATION_S
        if not closure.began_s < since_s <= query.ended_s < closure.ended_s:
            continue
        if any(f.overlaps(since_s - RECOVERY_S, query.ended_s) for f in history.disturbances()):
            continue
        for row in query.result["queueDatas"]:
            if row["brokerName"] == group and row["perm"] & PERM_WRITE:
                yield f"closed: {query} offers {group} to producers"
