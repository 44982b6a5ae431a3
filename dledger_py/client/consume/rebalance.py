"""Computes which queues a member reads. Pure: every member computes it alone, with the same result.

Invariants: the order in which queues and members are given does not matter. Each queue has exactly
one reader. Shares differ by at most one queue and are contiguous. Members of other languages take
part, so this is RocketMQ's AVG strategy (Java: `AllocateMessageQueueAveragely`).

See also: `assignment`, which applies the result.
"""

from collections.abc import Collection

from attrs import frozen

from dledger_py.client.queues import Queue


def averaged(
    queues: Collection[Queue], members: Collection[str], member: str
) -> tuple[Queue, ...] | None:
    """The queues of *member*; None if it is not among *members*, and should keep what it has.

    With seven queues and three members the shares are 0-2, 3-4, 5-6.
    """
    ranked = sorted(set(members))
    if member not in ranked:
        return None
    place = ranked.index(member)
    ordered = sorted(set(queues))
    share, left_over = divmod(len(ordered), len(ranked))
    size = share + (place < left_over)
    start = place * share + min(place, left_over)
    return tuple(ordered[start : start + size])


@frozen
class AssignmentChange:
    """The queues that an assignment takes from a member, and those that it adds."""

    lost: tuple[Queue, ...]
    gained: tuple[Queue, ...]

    def __bool__(self) -> bool:
        return bool(self.lost or self.gained)


def change(held: Collection[Queue], wanted: Collection[Queue]) -> AssignmentChange:
    """The difference between the queues *held* and those *wanted*, in queue order."""
    held, wanted = set(held), set(wanted)
    return AssignmentChange(lost=tuple(sorted(held - wanted)), gained=tuple(sorted(wanted - held)))
