"""Commands that subscribe and unsubscribe consumer groups, and commit and reset offsets."""

from attrs import frozen

from dledger_py.broker.state import topics as topic_settings
from dledger_py.broker.state.change_times import BACKLOG_SKIP, SUBSCRIPTION, subscription_name
from dledger_py.broker.state.commands.idle_groups import end_idleness
from dledger_py.broker.state.commands.unread_topics import release_without_readers
from dledger_py.broker.state.effects import (
    Effect,
    LimitReached,
    OffsetsReset,
    QueueFreed,
    SubscribersAdded,
)
from dledger_py.broker.state.feature_level import (
    IDLE_GROUPS,
    KEPT_TOPIC_LOCKS,
    LIFECYCLES,
    MODE_CHANGES,
    RESET_STARTS,
)
from dledger_py.broker.state.pop_resets import reset_pops
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.positions import (
    can_subscribe,
    needs_subscription,
    start_after_hidden_messages,
    undecided_history_end,
    was_unsubscribed,
    without_unread_history,
)
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.resets import RESETS_MAX
from dledger_py.broker.state.retention_rules import record_rule_change
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

Commit = tuple[str, str, int, int]
"""(group, topic, queue id, offset)."""

QueuePosition = tuple[int, int]
"""(queue id, offset)."""


@frozen(kw_only=True)
class Subscribe:
    """Record that consumer groups have subscribed to topics. The first subscription wins."""

    stamped_ms: int
    rows: tuple[SubscriberRow, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        recorded = tables.subscribers.by_pair
        topics = set()
        for row in [without_unread_history(tables, row) for row in self.rows]:
            if row[:2] not in recorded and can_subscribe(tables, row.group, row.topic):
                tables.subscribers.put(row)
                start_after_hidden_messages(tables, row)
                topics.add(row.topic)
        effects = [SubscribersAdded(tuple(sorted(topics)))] if topics else []
        return Applied(Done(changed=bool(topics)), effects)


@frozen(kw_only=True)
class Unsubscribe:
    """Delete a group's subscription to one topic, and its position there. This requires level 8.

    The time is recorded even if the group has not subscribed. It keeps late commits, and copies
    from other broker groups, from restoring the subscription.
    """

    stamped_ms: int
    group: str
    topic: str

    def apply(self, tables: Tables, position: int) -> Applied:
        group, topic = self.group, self.topic
        was_subscribed = group in tables.subscribed_groups(topic)
        tables.record_change(SUBSCRIPTION, subscription_name(group, topic), self.stamped_ms)
        tables.subscribers.drop(group, topic)
        tables.offsets.drop(group, topic)
        if was_subscribed and group in tables.groups:
            release_without_readers(tables, [topic])
        # A new leader may not know a running consumer yet, which still relies on its locks.
        if tables.feature_level.has(KEPT_TOPIC_LOCKS):
            tables.locks.sweep(group, self.stamped_ms)
        else:
            tables.locks.drop(group, topic)
        tables.resets.drop(group, topic)
        for group_queue in tables.pops.queues_of_group(group):
            if group_queue[1] == topic:
                tables.pops.drop(group_queue)
        return Applied(Done(changed=was_subscribed), [OffsetsReset(group, topic)])


@frozen(kw_only=True)
class StartQueue:
    """Store the offset of a group's first pull from a queue, at most the end of the history."""

    stamped_ms: int
    group: str
    topic: str
    queue_id: int
    offset: int

    def apply(self, tables: Tables, position: int) -> Applied:
        key = self.group, self.topic, self.queue_id
        if (end := undecided_history_end(tables, *key)) is None or self.topic not in tables.topics:
            return Applied(Done(changed=False))
        first = tables.first_readable_offset(self.topic, self.queue_id)
        tables.offsets.put(*key, max(first, min(self.offset, end)))
        return Applied(Done(changed=True))


@frozen(kw_only=True)
class CommitOffsets:
    """Store consumer offsets. If a queue appears more than once, the last commit wins."""

    stamped_ms: int
    commits: tuple[Commit, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        for group, topic, queue_id, offset in self.commits:
            if group in tables.idle_groups.since_ms:
                end_idleness(tables, group)
            if not _accepts_commit(tables, group, topic, queue_id, offset):
                continue
            if tables.pops.rows.total and tables.pops.get((group, topic, queue_id)) is not None:
                effects += _advance_pops(tables, (group, topic, queue_id), offset, self.stamped_ms)
                continue
            if tables.peers.by_name and needs_subscription(tables, group, topic):
                effects.append(SubscribersAdded((topic,)))  # An offset counts as one.
            previous = tables.offsets.get(group, topic, queue_id) or 0
            tables.offsets.put(group, topic, queue_id, offset)
            # A pop that was sent after this commit may already wait on a lagging follower.
            if not previous <= offset <= tables.queues.next_offset(topic, queue_id):
                effects.append(QueueFreed(group, topic, queue_id))
        return Applied(Done(changed=True), effects)


def _accepts_commit(tables: Tables, group: str, topic: str, queue_id: int, offset: int) -> bool:
    """Decide whether to store a committed offset. Outdated commits are ignored."""
    if tables.feature_level.has(LIFECYCLES) and (
        group not in tables.groups or 0 <= offset < tables.deletions.first_offset(topic, queue_id)
    ):
        return False  # The group, or an earlier topic with this name, was deleted.
    # Ignore a commit for a deleted topic, so that it cannot affect a later topic with the same
    # name. Accept a commit for a removed queue, because the queue reappears unchanged if the
    # topic's queue count is increased again.
    if topic not in tables.topics or not 0 <= queue_id < topic_settings.QUEUES_MAX:
        return False
    if not tables.offsets.of_topic(group, topic) and was_unsubscribed(tables, group, topic):
        return False
    if tables.resets.count:
        reset = tables.resets.get(group, topic, queue_id)
        if reset is not None and not tables.resets.end(group, topic, queue_id, offset):
            return False  # The commit refers to messages that were consumed before the reset.
    return True


def _advance_pops(
    tables: Tables, group_queue: GroupQueue, offset: int, stamped_ms: int
) -> list[Effect]:
    """Apply a commit to a queue that has popped messages, from which the offset is derived.

    The commit finishes the ordered messages that it passes, and later pops start at it. Checkpoints
    stay in flight, because the consumer may have started after them (see `PopQueue.pull_offset`).
    """
    pops, queue = tables.pops, tables.pops.get(group_queue)
    assert queue is not None
    if (
        not tables.feature_level.has(MODE_CHANGES)
        or not queue.pull_offset < offset <= tables.queues.next_offset(*group_queue[1:])
        or queue.order.has_lease(stamped_ms)
    ):
        return []
    was_ordered = queue.order.is_active
    pops.drop_purged(group_queue[0], queue, stamped_ms)
    if queue.is_rewinding:
        queue.purged_end = 0
    pops.advance(group_queue, offset, excuses=True)
    progress = pops.complete(group_queue)
    assert progress is not None
    tables.put_progress(group_queue, progress)
    return [QueueFreed(*group_queue)] if was_ordered else []


@frozen(kw_only=True)
class ResetOffsets:
    """Reset a consumer group's offsets in a topic.

    Until a consumer resumes from the new offset, commits of any other offset are ignored.
    """

    stamped_ms: int
    group: str
    topic: str
    queues: tuple[QueuePosition, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if declined := self.check(tables):
            return declined
        return Applied(Done(changed=True), self.move_offsets(tables))

    def check(self, tables: Tables) -> Applied | None:
        """Return the declined result if the reset is impossible."""
        group, topic = self.group, self.topic
        config = tables.topics.get(topic)
        if config is None:
            return decline(Reason.UNKNOWN_TOPIC, f"topic {topic!r} does not exist")
        if group not in tables.groups:
            return decline(Reason.UNKNOWN_GROUP, f"consumer group {group!r} does not exist")
        for queue_id, offset in self.queues:
            if not 0 <= queue_id < config.queues or offset < 0:
                detail = (
                    f"cannot reset queue {queue_id} of topic {topic!r} to offset {offset}: the "
                    "queue does not exist or the offset is negative"
                )
                return decline(Reason.UNKNOWN_QUEUE, detail)
        queue_ids = (queue_id for queue_id, _offset in self.queues)
        if not tables.resets.has_room(group, topic, queue_ids, tables):
            detail = f"too many resets: at most {RESETS_MAX} queues can have a pending offset reset"
            reached = LimitReached("offset_resets", f"group {group}")
            return decline(Reason.TABLE_FULL, detail, reached)
        return None

    def move_offsets(self, tables: Tables) -> list[Effect]:
        """Carry out a reset that has passed `check`."""
        group, topic = self.group, self.topic
        if tables.feature_level.has(RESET_STARTS) and needs_subscription(tables, group, topic):
            # The new offsets count as a subscription, so no `Subscribe` will follow.
            start_after_hidden_messages(tables, SubscriberRow(group, topic, self.stamped_ms))
        for queue_id, offset in self.queues:
            reset_pops(tables, (group, topic, queue_id), offset, self.stamped_ms)
            tables.offsets.put(group, topic, queue_id, offset)
            tables.resets.put(group, topic, queue_id, (offset, self.stamped_ms))
        self._record_skip(tables)
        rule = tables.retention_rule(topic)
        if tables.feature_level.has(IDLE_GROUPS) or (rule is not None and rule.until_consumed):
            record_rule_change(tables, topic)  # The group may need consumed messages again.
        return [OffsetsReset(group, topic)]

    def _record_skip(self, tables: Tables) -> None:
        """Record whether the group still wants messages that were lost before they reached it."""
        queues, name = tables.queues, subscription_name(self.group, self.topic)
        if queues.lowest_new_offset:
            is_skip = len(self.queues) >= len(queues.queue_ids(self.topic)) and all(
                offset >= min(queues.lowest_new_offset, queues.next_offset(self.topic, queue_id))
                for queue_id, offset in self.queues
            )
            tables.record_change(BACKLOG_SKIP, name, self.stamped_ms if is_skip else 0)


@frozen(kw_only=True)
class EndResets:
    """Record that a group's consumers have resumed from the new offsets after a reset."""

    stamped_ms: int
    group: str
    topic: str
    queues: tuple[QueuePosition, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        ended = [
            tables.resets.end(self.group, self.topic, queue_id, offset)
            for queue_id, offset in self.queues
        ]
        return Applied(Done(changed=any(ended)))
