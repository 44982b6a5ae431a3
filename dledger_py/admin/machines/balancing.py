"""Spreads the seats of broker groups evenly over machines. This module does no I/O.

A *seat* is a place that a group has on a machine: that of a member, or that of its leader.
"""

from collections import Counter, deque
from collections.abc import Collection, Mapping

Seats = dict[str, set[str]]
"""The machines on which each group has a seat."""

_Change = tuple[str, str, str]  # a group, and the machines from and to which its seat moves


def fill(seats: Seats, wanted: Mapping[str, int], allowed: Mapping[str, set[str]]) -> None:
    """Add seats on the least loaded machines, until each group has enough or none is allowed."""
    loads = loads_of(seats)
    for group, taken in seats.items():
        while len(taken) < wanted[group] and (free := allowed[group] - taken):
            node = min(free, key=lambda node: (loads[node], node))
            taken.add(node)
            loads[node] += 1


def even_out(
    seats: Seats, allowed: Mapping[str, set[str]], fixed: Collection[tuple[str, str]] = ()
) -> None:
    """Move seats until no machine can pass one to a machine that has at least two fewer.

    *fixed* has the group and the machine of each seat that must stay.
    """
    changes: Counter[str] = Counter()
    while True:
        # Changing each group equally often keeps the groups on different sets of machines.
        movable = {
            group: {node for node in seats[group] if (group, node) not in fixed}
            for group in sorted(seats, key=lambda group: (changes[group], group))
        }
        free = {group: allowed[group] - seats[group] for group in seats}
        loads = loads_of(seats)
        sources = sorted(loads, key=lambda node: (-loads[node], node))
        paths = (_relief(source, movable, free, loads) for source in sources)
        if (path := next(filter(None, paths), None)) is None:
            return
        for group, old, new in path:
            seats[group] ^= {old, new}
            changes[group] += 1


def loads_of(seats: Seats) -> Counter[str]:
    return Counter(node for taken in seats.values() for node in taken)


def _relief(source: str, movable: Seats, free: Seats, loads: Counter[str]) -> list[_Change]:
    """Return the shortest chain of moves that passes a seat from *source* to a lighter machine.

    A chain is needed if no group can sit on both machines. The result is empty if there is none.
    """
    paths: dict[str, list[_Change]] = {source: []}
    pending = deque([source])
    while pending:
        old = pending.popleft()
        for group in (group for group, nodes in movable.items() if old in nodes):
            for new in sorted(free[group] - paths.keys()):
                paths[new] = [*paths[old], (group, old, new)]
                pending.append(new)
        lightest = min(paths, key=lambda node: (loads[node], node))
        if loads[lightest] <= loads[source] - 2:
            return paths[lightest]
    return []
