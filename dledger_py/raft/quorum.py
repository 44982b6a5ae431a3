"""What a majority of a member set agrees on. Pure functions.

They take one member set. A joint configuration (§6) asks for both of its sets and takes the
stricter answer: `all(is_majority(...))`, `min(agreed(...))`.
"""

from collections.abc import Container, Mapping, Sequence

from dledger_py.raft.types import NodeId


def is_majority(members: Sequence[NodeId], granted: Container[NodeId]) -> bool:
    """Whether more than half of `members` are in `granted`."""
    return sum(member in granted for member in members) > len(members) // 2


def agreed(members: Sequence[NodeId], reached: Mapping[NodeId, int]) -> int:
    """Return the greatest number that more than half of `members` have reached.

    Applied to matching indices, it is the entry that a majority has (§5.3); to ticks, the last
    contact with a majority; to rounds, the last one that a majority has answered. Example: 3, 7, 9
    agree on 7; 3, 5, 7, 9 agree on 5.
    """
    ordered = sorted(map(reached.__getitem__, members))
    return ordered[(len(ordered) - 1) // 2]
