"""Trimmed logs, and members that need trimmed entries.

Retention decides for all members up to where the log may be trimmed. Each member trims that much
when it comes to it, and no more than it has applied. A member that was down, cut off or slow for
too long then falls behind, and gets a copy of another member's log: mostly of the leader that
refused it.

See also: when retention decides (nemesis.py), what a copy is (disk.py).
"""

from random import Random

from chaos.sim.disk import Copy, State
from chaos.sim.node import Node
from chaos.sim.world import World
from dledger_py.raft.far_behind import may_replace
from dledger_py.raft.types import FellBehind, Index, NodeId, Trimmed

COPY_US = 400_000
"""A copy takes up to this long; leaders come and go meanwhile."""


class Retention:
    """Drops and copies in one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        world.on_fell_behind = self.fell_behind
        self._random = Random(f"{world.seed}/retention")
        self.first_index: Index = 1
        """What lies before it may be trimmed."""
        self.drops = 0
        self.installs = 0

    def decide(self, leader: Node) -> None:
        """A leader finds that some of its log is old; now and then all that is applied."""
        up_to = leader.applied + 1
        first = up_to if self._random.random() < 0.3 else self._random.randrange(1, up_to + 1)
        if first > self.first_index:
            self.first_index = first
            for node in self._world.nodes.values():
                delay = self._random.randrange(1, 500_000)
                self._world.at(delay, self._drop, node)

    def _drop(self, node: Node) -> None:
        first = min(self.first_index, self._reach(node))
        if not node.up or first <= node.disk.first_index:
            return
        self.drops += 1
        self._world.checker.check_drop(node, first)
        node.disk.trim_before(first, State(index=node.applied, state=node.state))
        self._world.post(node, Trimmed(first_index=first))

    def _reach(self, node: Node) -> Index:
        return node.applied + 1

    def fell_behind(self, node: Node, incarnation: int, effect: FellBehind) -> None:
        """A member needs a copy. Half of them stop at once, as they should; the others go on for
        as long as the copying takes and hear of other leaders, so that `may_replace` is asked.
        """
        world = self._world
        if not node.up or node.incarnation != incarnation:
            return
        if self._random.random() < 0.5:
            world.crash(node)
        delay = self._random.randrange(1, COPY_US)
        world.at(delay, self._arrived, node, incarnation, effect.leader)

    def _arrived(self, node: Node, incarnation: int, leader: NodeId) -> None:
        if node.incarnation != incarnation:
            return  # It came back by itself; if it is still behind, it will report so again.
        if node.up:
            self._world.crash(node)
        copy = self._copy(node, leader)
        if copy is not None and self.fits(node, copy):
            self.installs += 1
            self.install(node, copy)
        self._world.restart(node)

    def _copy(self, node: Node, leader: NodeId) -> Copy | None:
        nodes = self._world.nodes
        if not nodes[leader].up or self._random.random() < 0.3:
            others = [each for each in nodes.values() if each.up and each is not node]
            return self.copy_of(self._random.choice(others)) if others else None
        return self.copy_of(nodes[leader])

    def copy_of(self, source: Node) -> Copy:
        """What `source` can give: no more than it knows to be committed."""
        return source.disk.copy(State(index=source.applied, state=source.state))

    def fits(self, node: Node, copy: Copy) -> bool:
        """Whether the copy may replace the log of a member as its disk has it now."""
        return may_replace(
            node.disk.log_view(), copy.first_index, copy.previous_term, copy.last_index
        )

    def install(self, node: Node, copy: Copy) -> None:
        """Give the copy to the disk of a member that is down."""
        self._world.checker.check_install(node, copy)
        node.disk.install(copy)
