"""Decides where a consumer group starts in a queue in which it has no offset.

A queue's *history* is what it contained when the group subscribed to the topic. A consumer may
choose to skip the history, but it receives every later message. A queue that had not been trimmed
from the log, or did not exist, has no history, so the group starts at its first readable message.
The messages that have waited for a topic's first reader are not history either.

See also: `consume.skipped_history` gives offsets to a Python consumer that asks for the end, and
docs/decisions/subscriptions.md explains the reasons.
"""

from typing import Final

from dledger_py.broker.state import names
from dledger_py.broker.state.change_times import SUBSCRIPTION, subscription_name
from dledger_py.broker.state.feature_level import SUBSCRIPTIONS, UNREAD_TOPICS
from dledger_py.broker.state.readers import first_unread_offsets, subscribers_of
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.limits import has_room

SPECULATIVE_ROWS_MAX: Final = 200_000
"""A subscription whose topic or group does not exist is recorded only within the group's share of
this limit, because clients can name any topic. The limit affects the results of commands.
"""


def history_end(tables: Tables, group: str, topic: str, queue_id: int) -> int | None:
    """Return the highest offset at which a group without an offset in the queue may start.

    Return None if it must start at the first readable message.
    """
    if (subscriber := tables.subscribers.by_pair.get((group, topic))) is not None:
        end = subscriber.history_ends.get(queue_id, 0)
        return end if end > tables.first_readable_offset(topic, queue_id) else None
    if names.is_retry_topic(topic):
        return None
    if tables.offsets.of_topic(group, topic) and can_subscribe(tables, group, topic):
        return None
    return history_end_for_new_group(tables, topic, queue_id)


def history_end_for_new_group(tables: Tables, topic: str, queue_id: int) -> int | None:
    """Return the end of a queue if it has been trimmed from the log, and otherwise None.

    A group may only seem to be new because the log has lost its subscription. The history therefore
    ends at the earliest gap after which the log still has every message.
    """
    queues = tables.queues
    gaps, first_in_log = queues.gaps(topic, queue_id), queues.min_offset(topic, queue_id)
    if not gaps.count(tables.deletions.first_offset(topic, queue_id), first_in_log):
        return None
    gap_ends = (end for _start, end in gaps.ranges if first_in_log <= end)
    return next(gap_ends, queues.next_offset(topic, queue_id))


def without_unread_history(tables: Tables, row: SubscriberRow) -> SubscriberRow:
    """Return a subscription whose history lacks the messages that have waited for a reader."""
    if not row.history_ends or not tables.feature_level.has(UNREAD_TOPICS):
        return row
    if (unread := first_unread_offsets(tables, row.topic)) is None:
        return row
    ends = ((queue_id, min(end, unread.get(queue_id, 0))) for queue_id, end in row.history_ends)
    return row._replace(history_ends=tuple((queue_id, end) for queue_id, end in ends if end))


def undecided_history_end(tables: Tables, group: str, topic: str, queue_id: int) -> int | None:
    """Return `history_end` if a subscribed group has yet to choose where it starts, or None."""
    subscriber = tables.subscribers.by_pair.get((group, topic))
    if subscriber is None or queue_id not in subscriber.history_ends:
        return None
    has_offset = tables.offsets.get(group, topic, queue_id) is not None
    return None if has_offset else history_end(tables, group, topic, queue_id)


def start_after_hidden_messages(tables: Tables, row: SubscriberRow) -> None:
    """Start a new subscriber at the end of the queues that a resized topic no longer has.

    Their keys have continued in other queues. If such a queue returned, its messages would arrive
    after their successors. A subscription of unknown age may precede them, so it skips nothing.
    Only feature level 8 has resizes.
    """
    topic = tables.topics.get(row.topic)
    if topic is None or row.topic not in tables.resizes.by_topic or not row.since_ms:
        return
    for queue_id, end in sorted(tables.queues.ends(row.topic).items()):
        if queue_id >= topic.queues and tables.offsets.get(row.group, row.topic, queue_id) is None:
            tables.offsets.put(row.group, row.topic, queue_id, end)


def position_of(tables: Tables, group: str, topic: str, queue_id: int) -> int:
    """Return the offset from which a group misses none of the readable messages in a queue."""
    offset = tables.offsets.get(group, topic, queue_id)
    if offset is None:
        offset = history_end(tables, group, topic, queue_id) or 0
    first = tables.first_readable_offset(topic, queue_id)
    return tables.queues.gaps(topic, queue_id).skip(max(offset, first))


def position_before_gap(tables: Tables, group: str, topic: str, queue_id: int) -> int | None:
    """Return a group's position in a queue, if it has messages left there from before a loss."""
    queues, is_gap_due = tables.queues, tables.log_losses.is_gap_due
    if not (queues.lowest_new_offset or is_gap_due):
        return None
    position = position_of(tables, group, topic, queue_id)
    end = queues.next_offset(topic, queue_id)
    return (
        position if position < (end if is_gap_due else min(end, queues.lowest_new_offset)) else None
    )


def needs_subscription(tables: Tables, group: str, topic: str) -> bool:
    """Check whether a subscription should be recorded for a group that reads a topic."""
    return (
        (group, topic) not in tables.subscribers.by_pair
        and not tables.offsets.of_topic(group, topic)
        and can_subscribe(tables, group, topic)
    )


def was_unsubscribed(tables: Tables, group: str, topic: str) -> bool:
    """Check whether an operator has unsubscribed a group that has not subscribed again since."""
    unsubscribed_ms = tables.change_times.get(SUBSCRIPTION, subscription_name(group, topic))
    return unsubscribed_ms is not None and needs_subscription(tables, group, topic)


def subscription_times(tables: Tables, topic: str) -> dict[str, int] | None:
    """Return `Subscriber.since_ms` for the topic's groups, or None below feature level 7."""
    if not tables.feature_level.has(SUBSCRIPTIONS):
        return None
    recorded = tables.subscribers.by_pair
    return {
        group: recorded[group, topic].since_ms if (group, topic) in recorded else 0
        for group in sorted(subscribers_of(tables, topic))
    }


def can_subscribe(tables: Tables, group: str, topic: str) -> bool:
    """Check whether a subscription can be recorded.

    System groups are shared by tools. Retry topics and lite topics are always read from their first
    message, so they need no subscription.
    """
    if not tables.feature_level.has(SUBSCRIPTIONS):
        return False
    if names.is_system_group(group) or names.is_retry_topic(topic):
        return False
    if tables.groups.options(group).lite_parent == topic:
        return False
    if topic in tables.topics and group in tables.groups:
        return True
    is_valid = not (names.topic_name_error(topic) or names.group_name_error(group))
    rows = tables.subscribers.by_pair
    return is_valid and has_room(
        SPECULATIVE_ROWS_MAX, total=len(rows), used=rows.count_with(0, group)
    )
