"""Pure functions that compute majorities.

Each function works on one set of members. For a joint configuration (§6), call the function once
for each set and use the stricter result: `all(is_majority(...))` or `min(agreed(...))`.
"""

from collections.abc import Container, Mapping, Sequence

from dledger_py.raft.types import NodeId


def is_majority(members: Sequence[NodeId], granted: Container[NodeId]) -> bool:
    """Check whether more than half of `members` are in `granted`."""
    return sum(member in granted for member in members) > len(members) // 2


def agreed(members: Sequence[NodeId], values: Mapping[NodeId, int]) -> int:
    """Return the highest value that more than half of `members` have reached.

    For match indices, this is the last entry that a majority has stored (§5.3). For ticks, it is
    the time of the last contact with a majority. For rounds, it is the last round that a majority
    has responded to. For example, the result for 3, 7, 9 is 7, and the result for 3, 5, 7, 9 is 5.
    """
    ordered = sorted(map(values.__getitem__, members))
    return ordered[(len(ordered) - 1) // 2]
