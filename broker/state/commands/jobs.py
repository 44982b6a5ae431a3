"""Commands that purge a consumer group's queue and mark dead letters. They require level 8.

Running and cancelling one waiting job need no commands of their own (see `jobs.waiting_jobs`).
"""

from attrs import frozen

from dledger_py.broker.state import names
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.dead_letter_marks import QUEUE_RANGES_MAX
from dledger_py.broker.state.effects import Effect, LimitReached, OffsetsReset
from dledger_py.broker.state.feature_level import EXPIRED_MARKS, JOB_ACTIONS
from dledger_py.broker.state.pop_resets import reset_pops
from dledger_py.broker.state.purges import PURGES_MAX, PurgeKey
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.job_actions import QueueMarks
from dledger_py.remoting.commands.offset_ranges import Ranges, joined


@frozen(kw_only=True)
class PurgeMessages:
    """Drop the messages of a topic that a consumer group has not finished, and their retries.

    Messages that have been popped are dropped too, so they are not retried if they fail later. An
    ordered message keeps its lease, so that its successor cannot start while it is running. A lite
    group's offsets do not move; `ResetLiteOffsets` does that.
    """

    stamped_ms: int
    group: str
    topic: str
    pull_retries: bool
    """Whether to drop the retries of pull consumers. Those of pop consumers are always dropped."""
    scheduled: bool
    """Whether to drop the topic's scheduled messages, for all consumer groups."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(JOB_ACTIONS):
            return Applied(Done(changed=False))
        resets = [self.reset_to_end(tables, topic) for topic in self._reset_topics(tables)]
        for reset in resets:
            if declined := reset.check(tables):
                return declined
        keys = self._purge_keys(tables)
        if not all(map(tables.purges.has_room, keys)):
            detail = f"too many purges: at most {PURGES_MAX} can be recorded"
            reached = LimitReached("purges", f"group {self.group}")
            return decline(Reason.TABLE_FULL, detail, reached)
        effects: list[Effect] = []
        for reset in resets:
            effects += reset.move_offsets(tables)
        for topic in self.pop_retry_topics(tables):  # Pop consumers need no pending reset.
            for queue_id, end in tables.queues.ends(topic).items():
                group_queue = self.group, topic, queue_id
                reset_pops(tables, group_queue, end, self.stamped_ms)
                tables.put_progress(group_queue, end)
            effects.append(OffsetsReset(self.group, topic))
        for key in keys:
            tables.purges.put(*key, position)
        if keys:
            tables.moves.invalidate_moves()
        return Applied(Done(changed=True), effects)

    def reset_to_end(self, tables: Tables, topic: str) -> ResetOffsets:
        """Return the reset with which the purge skips the messages in a topic's queues."""
        config = tables.topics.get(topic)
        is_lite = tables.groups.options(self.group).lite_parent == topic
        queue_ids = range(0 if config is None or is_lite else config.queues)
        ends = tuple((number, tables.queues.next_offset(topic, number)) for number in queue_ids)
        return ResetOffsets(stamped_ms=self.stamped_ms, group=self.group, topic=topic, queues=ends)

    def _reset_topics(self, tables: Tables) -> list[str]:
        """Return the topic, and the pull retry topic unless it serves other topics as well."""
        retries = names.retry_topic_name(self.group)
        subscribed = tables.subscribed_topics(self.group)
        is_only_topic = [name for name in subscribed if not names.is_retry_topic(name)] == [
            self.topic
        ]
        if self.pull_retries and is_only_topic and tables.queues.ends(retries):
            return [self.topic, retries]
        return [self.topic]

    def pop_retry_topics(self, tables: Tables) -> list[str]:
        """Return the retry topics that the purge always empties."""
        current, legacy = names.pop_retry_topic_names(self.group, self.topic)
        # A topic with the legacy name may belong to another group.
        topics = [current, legacy] if tables.offsets.of_topic(self.group, legacy) else [current]
        return [topic for topic in topics if topic in tables.topics]

    def _purge_keys(self, tables: Tables) -> list[PurgeKey]:
        group, topic = self.group, self.topic
        keys = [(names.pop_retry_topic_name(group, topic), "")]
        if self.pull_retries:
            keys.append((names.retry_topic_name(group), topic))
        if self.scheduled:
            keys.append((topic, ""))
        return [key for key in keys if key[0] in tables.topics]


@frozen(kw_only=True)
class MarkDeadLetters:
    """Record that the dead letters at these offsets were resent or discarded.

    From level 10, it also marks expired transactions as resumed or discarded.
    """

    stamped_ms: int
    topic: str
    queue_id: int
    ranges: Ranges
    discard: bool

    def apply(self, tables: Tables, position: int) -> Applied:
        queue = self.topic, self.queue_id
        has_level = tables.feature_level.has
        if not (
            (names.is_dead_letter_topic(self.topic) and has_level(JOB_ACTIONS))
            or (self.topic == names.CHECKS_EXHAUSTED_TOPIC and has_level(EXPIRED_MARKS))
        ):
            return Applied(Done(changed=False))
        first, end = tables.first_readable_offset(*queue), tables.queues.next_offset(*queue)

        def stored(*ranges: tuple[int, int]) -> Ranges:
            return joined((max(first, low), min(end, high)) for low, high in ranges)

        old = tables.dead_letter_marks.get(*queue)
        marks = QueueMarks(
            queue_id=self.queue_id,
            handled=stored(*old.handled, *self.ranges),
            discarded=stored(*old.discarded, *(self.ranges if self.discard else ())),
        )
        if (marks.handled, marks.discarded) == (stored(*old.handled), stored(*old.discarded)):
            return Applied(Done(changed=False))
        if not tables.dead_letter_marks.has_room(self.topic, marks):
            detail = (
                f"too many separate ranges of dead letters are marked in {self.topic} (at most "
                f"{QUEUE_RANGES_MAX} fit); resend or discard the dead letters between them"
            )
            reached = LimitReached("dead_letter_marks", f"topic {self.topic}")
            return decline(Reason.TABLE_FULL, detail, reached)
        tables.dead_letter_marks.put(self.topic, marks)
        return Applied(Done(changed=True))
