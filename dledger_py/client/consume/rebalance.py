"""Computes which queues a consumer reads. All consumers independently get the same result.

Invariants: the order of the input queues and consumers does not matter. Each queue has exactly one
reader. Each consumer gets a contiguous range of queues, and the ranges differ in size by at most
one. A group may include clients in other languages, so this module implements RocketMQ's AVG
strategy (`AllocateMessageQueueAveragely` in Java).

See also: `assignment`, which applies the result.
"""

from collections.abc import Collection

from dledger_py.client.queues import Queue


def allocate_evenly(
    queues: Collection[Queue], members: Collection[str], member: str
) -> tuple[Queue, ...] | None:
    """Return the queues that are assigned to the consumer *member*.

    With seven queues and three consumers, the ranges are 0-2, 3-4 and 5-6. Return None if *member*
    is not in *members*, in which case the consumer should keep its current queues.
    """
    sorted_members = sorted(set(members))
    if member not in sorted_members:
        return None
    rank = sorted_members.index(member)
    sorted_queues = sorted(set(queues))
    share, remainder = divmod(len(sorted_queues), len(sorted_members))
    size = share + (rank < remainder)
    start = rank * share + min(rank, remainder)
    return tuple(sorted_queues[start : start + size])
