"""Commands that say how far a consumer group has consumed a topic."""

from attrs import frozen

from dledger_py.broker.state import topics as topic_settings
from dledger_py.broker.state.effects import OffsetsReset
from dledger_py.broker.state.feature_level import LIFECYCLES
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.resets import RESETS_MAX
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

Commit = tuple[str, str, int, int]
"""(group, topic, queue id, offset)."""

QueuePosition = tuple[int, int]
"""(queue id, offset)."""


@frozen(kw_only=True)
class CommitOffsets:
    """Store offsets of consumer groups; later entries of the tuple win."""

    stamped_ms: int
    commits: tuple[Commit, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        for commit in self.commits:
            if _counts(tables, *commit):
                tables.offsets.put(*commit)
        return Applied(Done(changed=True))


def _counts(tables: Tables, group: str, topic: str, queue_id: int, offset: int) -> bool:
    """Whether a committed offset is stored; a commit that came too late is ignored."""
    if tables.feature_level.has(LIFECYCLES) and (
        group not in tables.groups or 0 <= offset < tables.deletions.first_offset(topic, queue_id)
    ):
        return False  # the group, or an earlier topic of this name, was deleted meanwhile
    # A commit after its topic's deletion must not count for the next topic of that name. After its
    # queue's removal it does count: the queue comes back as it was if the topic grows.
    if topic not in tables.topics or not 0 <= queue_id < topic_settings.QUEUES_MAX:
        return False
    if tables.resets.count:
        reset = tables.resets.get(group, topic, queue_id)
        if reset is not None and not tables.resets.end(group, topic, queue_id, offset):
            return False  # it is about messages that were consumed before the reset
    # While messages are in flight, the group's offset follows from them.
    return not tables.pops.count or tables.pops.get((group, topic, queue_id)) is None


@frozen(kw_only=True)
class ResetOffsets:
    """Let a group continue at these offsets of a topic.

    Other commits of its consumers are ignored until a consumer continues there.
    """

    stamped_ms: int
    group: str
    topic: str
    queues: tuple[QueuePosition, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        group, topic = self.group, self.topic
        config = tables.topics.get(topic)
        if config is None:
            return Applied(
                Declined(reason=Reason.UNKNOWN_TOPIC, detail=f"there is no topic {topic!r}")
            )
        if group not in tables.groups:
            return Applied(
                Declined(reason=Reason.UNKNOWN_GROUP, detail=f"there is no group {group!r}")
            )
        for queue_id, offset in self.queues:
            if not 0 <= queue_id < config.queues or offset < 0:
                detail = f"offset {offset} of queue {queue_id} of {topic!r} cannot be"
                return Applied(Declined(reason=Reason.UNKNOWN_QUEUE, detail=detail))
        if not tables.resets.has_room(group, topic, (queue_id for queue_id, _ in self.queues)):
            detail = f"only {RESETS_MAX} queues may wait for consumers to take up a reset"
            return Applied(Declined(reason=Reason.TABLE_FULL, detail=detail))
        for queue_id, offset in self.queues:
            tables.offsets.put(group, topic, queue_id, offset)
            tables.resets.put(group, topic, queue_id, (offset, self.stamped_ms))
            tables.pops.drop((group, topic, queue_id))
        return Applied(Done(changed=True), [OffsetsReset(group, topic)])


@frozen(kw_only=True)
class EndResets:
    """Consumers of a group have continued at these offsets, as a reset asked them to."""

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
