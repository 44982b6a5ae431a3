"""Checks the lease request of a pop against the queues, before `commands.pops` applies it."""

from collections.abc import Sequence
from itertools import pairwise

from dledger_py.broker.state.feature_level import POP_FAILURES
from dledger_py.broker.state.lease_requests import (
    DeferringLeaseRequest,
    KeyedLeaseRequest,
    LeaseRequest,
    Run,
    count_offsets,
)
from dledger_py.broker.state.pops import MESSAGES_MAX, GroupQueue
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.commands.lite import split_lite_queue_name


def readable_range(tables: Tables, group_queue: GroupQueue) -> Reason | tuple[int, int]:
    """Return a queue's first and next offset, or the reason why the group cannot pop from it."""
    group, topic, queue_id = group_queue
    lite_name = split_lite_queue_name(topic)
    config = tables.topics.get(topic if lite_name is None else lite_name[0])
    if config is None:
        return Reason.UNKNOWN_TOPIC
    if group not in tables.groups:
        return Reason.UNKNOWN_GROUP
    if lite_name is not None:
        lite_topic = tables.lite_topics.get(*lite_name, queue_id)
        return Reason.UNKNOWN_QUEUE if lite_topic is None else (0, lite_topic.next_offset)
    if not 0 <= queue_id < config.queues:
        return Reason.UNKNOWN_QUEUE
    return tables.first_readable_offset(topic, queue_id), tables.queues.next_offset(topic, queue_id)


def continues(request: LeaseRequest, current: int | None, offset_range: tuple[int, int]) -> bool:
    """Check that a request starts at the group's current position, and ends within the queue."""
    first, end = offset_range
    if not request.first_offset <= request.next_offset <= end:
        return False
    return current is None or current > end or request.first_offset == max(current, first)


def includes_deleted(tables: Tables, request: LeaseRequest) -> bool:
    """Check whether a trim has overtaken a pop, whose messages could then not be redelivered."""
    first_in_log = tables.queues.min_offset(request.topic, request.queue_id)
    for first, count in request.runs:
        offset = first
        while offset < min(first + count, first_in_log):
            placed = tables.archive.find(request.topic, request.queue_id, offset)
            expired = tables.archive.expired_offset(request.topic, request.queue_id)
            if placed is None or offset < max(placed[0].first_offset, expired):
                return True
            offset = placed[0].next_offset
    return False


def are_ascending(runs: Sequence[Run], start: int) -> bool:
    """Check that the runs ascend from `start`, and that they fit in a checkpoint."""
    for first, count in runs:
        if first < start or count < 1:
            return False
        start = first + count
    return count_offsets(runs) <= MESSAGES_MAX


def fit_in_checkpoint(runs: Sequence[Run]) -> bool:
    """Check that no run is empty, and that one checkpoint could hold them all."""
    room = MESSAGES_MAX
    for _first, count in runs:
        if not 1 <= count <= room:
            return False
        room -= count
    return True


def is_well_formed_keyed(request: KeyedLeaseRequest) -> bool:
    """Check that a lease request admits ascending offsets from the range that it has examined."""
    bounds = (
        request.first_offset - 1,
        *(offset for offset, _key in request.admitted),
        request.next_offset,
    )
    is_sorted = all(earlier < later for earlier, later in pairwise(bounds))
    return is_sorted and request.first_offset >= 0 and are_ascending(request.runs, 0)


def is_well_formed_deferring(tables: Tables, request: DeferringLeaseRequest) -> bool:
    """Check that a request's deferrals and refills lie within their ranges, and do not repeat."""
    refilled = [offset for refill in request.refills for offset in refill.offsets]
    return (
        tables.feature_level.has(POP_FAILURES)
        and all(
            request.first_offset <= offset < request.next_offset for offset, _key in request.passed
        )
        and len({refill.key for refill in request.refills}) == len(request.refills)
        and len(set(refilled)) == len(refilled)
        and all(
            earlier < later
            for refill in request.refills
            for earlier, later in pairwise(
                (refill.first_offset - 1, *refill.offsets, refill.next_offset)
            )
        )
    )
