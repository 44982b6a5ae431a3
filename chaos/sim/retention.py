"""Simulates log trimming, including the recovery of members that need trimmed entries.

`Retention` chooses an index, and all members may trim their logs up to that index. Each member
trims its log some time later, but never past its applied index. As a result, a member falls behind
if it is down, partitioned or slow for too long. That member receives a copy of another member's
log, usually from the leader that sent `TooFarBehind`.

See also: nemesis.py (when retention runs), disk.py (the contents of a copy).
"""

from random import Random

from chaos.sim.disk import LogCopy, State
from chaos.sim.node import Node
from chaos.sim.world import World
from dledger_py.raft.far_behind import may_replace
from dledger_py.raft.types import FellBehind, Index, NodeId, Trimmed

COPY_DURATION_MAX_US = 400_000
"""The longest time that a copy takes. The leader may change in the meantime."""


class Retention:
    """Trims and copies the logs of one simulated cluster."""

    def __init__(self, world: World) -> None:
        self._world = world
        world.on_fell_behind = self.fell_behind
        self._random = Random(f"{world.seed}/retention")
        self.first_index: Index = 1
        """Entries before this index may be trimmed."""
        self.drops = 0
        self.installs = 0

    def decide(self, leader: Node) -> None:
        """Expire a random prefix of the leader's log, which may include all applied entries."""
        up_to = leader.applied + 1
        first = up_to if self._random.random() < 0.3 else self._random.randrange(1, up_to + 1)
        if first > self.first_index:
            self.first_index = first
            for node in self._world.nodes.values():
                delay = self._random.randrange(1, 500_000)
                self._world.at(delay, self._trim, node)

    def _trim(self, node: Node) -> None:
        first = min(self.first_index, self._trim_limit(node))
        if not node.up or first <= node.disk.first_index:
            return
        self.drops += 1
        self._world.checker.check_trim(node, first)
        node.disk.trim_before(first, State(index=node.applied, state=node.state))
        self._world.post(node, Trimmed(first_index=first))

    def _trim_limit(self, node: Node) -> Index:
        return node.applied + 1

    def fell_behind(self, node: Node, incarnation: int, effect: FellBehind) -> None:
        """Start copying a log to a member that has fallen behind.

        Half of the time the member stops immediately, as it should. Otherwise it keeps running
        during the copy and may hear from other leaders, which exercises `may_replace`.
        """
        world = self._world
        if not node.up or node.incarnation != incarnation:
            return
        if self._random.random() < 0.5:
            world.crash(node)
        delay = self._random.randrange(1, COPY_DURATION_MAX_US)
        world.at(delay, self._finish_copy, node, incarnation, effect.leader)

    def _finish_copy(self, node: Node, incarnation: int, leader: NodeId) -> None:
        if node.incarnation != incarnation:
            return  # The member has restarted. It will report again if it is still behind.
        if node.up:
            self._world.crash(node)
        copy = self._copy(node, leader)
        if copy is not None and self.may_install(node, copy):
            self.installs += 1
            self.install(node, copy)
        self._world.restart(node)

    def _copy(self, node: Node, leader: NodeId) -> LogCopy | None:
        nodes = self._world.nodes
        if not nodes[leader].up or self._random.random() < 0.3:
            others = [peer for peer in nodes.values() if peer.up and peer is not node]
            return self.copy_of(self._random.choice(others)) if others else None
        return self.copy_of(nodes[leader])

    def copy_of(self, source: Node) -> LogCopy:
        """Return a copy of the entries that `source` knows to be committed."""
        return source.disk.copy(State(index=source.applied, state=source.state))

    def may_install(self, node: Node, copy: LogCopy) -> bool:
        """Check whether the copy may replace the log that is currently on the member's disk."""
        return may_replace(
            node.disk.log_view(), copy.first_index, copy.previous_term, copy.last_index
        )

    def install(self, node: Node, copy: LogCopy) -> None:
        """Install the copy on the disk of a member that is down."""
        self._world.checker.check_install(node, copy)
        node.disk.install(copy)
