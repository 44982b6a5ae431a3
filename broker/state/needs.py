"""Determines which messages the replicated state still needs, regardless of their age and size.

A message is *pending* while it waits in a delay queue, belongs to an open transaction, or is in
flight after a pop. The leader plans a trim with these functions, and every member calls them again
when it applies the trim.

See also: `commands.trims` contains the command, and `retention.archiver` plans it.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import takewhile
from operator import itemgetter

from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.readers import subscribers_of
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.remoting.commands.gaps import Range as Range
from dledger_py.remoting.commands.offset_ranges import joined


def pending_ranges(
    tables: Tables, topic: str, queue_id: int, within: Range, now_ms: int
) -> list[Range]:
    """Return the offsets of a queue's pending messages within a range."""
    start, end = within
    offsets: list[int] = []
    if topic == HALF_TOPIC:
        offsets += takewhile(end.__gt__, tables.transactions.offsets())
    for (_group, _topic, popped_queue_id), queue in tables.pops.of_topic(topic):
        first = queue.first_needed_offset(now_ms) if popped_queue_id == queue_id else None
        if first is None or first >= end:
            continue
        offsets += (offset for offset in queue.order.held if offset >= first)
        for checkpoint in queue.checkpoints.values():
            if checkpoint.lowest < end:
                offsets += checkpoint.in_flight()
    ranges = [(offset, offset + 1) for offset in offsets if start <= offset < end]
    if topic in DELAY_TOPICS:
        ranges += tables.moves.waiting(topic, queue_id, within)
    return list(joined(ranges))


def consumed_offset(tables: Tables, topic: str, queue_id: int) -> int | None:
    """Return the lowest offset among a topic's consumer groups, or None if it has no groups.

    A subscribed group that has no offset in this queue has consumed nothing of it.
    """
    groups = subscribers_of(tables, topic)
    return min((tables.offsets.get(group, topic, queue_id) or 0 for group in groups), default=None)


def count_within(ranges: Sequence[Range], within: Range) -> int:
    """Return how many offsets of `within` are in the ranges."""
    start, end = within
    count = 0
    for index in range(bisect_right(ranges, start, key=itemgetter(1)), len(ranges)):
        if ranges[index][0] >= end:
            break
        count += max(0, min(end, ranges[index][1]) - max(start, ranges[index][0]))
    return count
