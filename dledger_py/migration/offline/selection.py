"""Decides which of the surveyed queues are imported, and which offsets each of them has."""

from collections import Counter
from collections.abc import Iterable, Mapping

from attrs import frozen

from dledger_py.broker.state.queue_tables import Queue
from dledger_py.broker.state.topics import QUEUES_MAX, TopicConfig
from dledger_py.migration.offline.commit_log import read_record
from dledger_py.migration.offline.consume_queues import ConsumeQueueEnds
from dledger_py.migration.offline.queue_history import (
    CHECKSUM,
    LAST_POSITION,
    LAST_STORED_MS,
    QueueHistory,
)
from dledger_py.migration.offline.survey import Survey
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.wire.message import Record


@frozen(kw_only=True)
class Selection:
    """The queues to import. This class implements `pending.evidence.SurveyedLog`."""

    survey: Survey
    histories: Mapping[Queue, QueueHistory]
    """The queues that have messages."""
    ranges: Mapping[Queue, range]
    """The new offsets of these queues, and of the queues whose messages have all expired."""
    lite_topics: Mapping[tuple[str, str], QueueHistory]
    deleted_messages: Counter[str]
    """The number of messages per topic that were stored before the topic was re-created."""
    undefined_messages: Counter[str]
    """The number of messages per topic that is deleted, internal or invalid."""

    @property
    def last_stored_ms(self) -> int:
        return self.survey.newest_ms

    def queue_range(self, topic: str, queue_id: int) -> tuple[int, int]:
        """Return the first and the next offset of a queue, in Apache's numbering."""
        if self.is_renumbered((topic, queue_id)):
            runs = self.histories[topic, queue_id].runs
            return min(run.start for run in runs), max(run.stop for run in runs)
        offsets = self.ranges.get((topic, queue_id), range(0))
        return offsets.start, offsets.stop

    def records_since(self, stored_ms: int) -> Iterable[Record]:
        return self.survey.records_since(stored_ms)

    def record_at(self, physical_offset: int) -> Record | None:
        if physical_offset >= self.survey.reader.end.position:
            return None
        return read_record(self.survey.store.files, physical_offset)

    @property
    def left_out(self) -> Counter[str]:
        """The number of messages per topic that are not imported."""
        return self.deleted_messages + self.undefined_messages + self.survey.oversized_messages

    def is_renumbered(self, queue: Queue) -> bool:
        """Check whether a queue's offsets skip or repeat in the source."""
        return queue in self.histories and bool(self.histories[queue].earlier_runs)

    def checksum(self, queue: Queue) -> int:
        """Return the CRC-32 of a queue's records, with blank offset fields."""
        return self.histories[queue].counters[CHECKSUM] if queue in self.histories else 0

    def new_offset(self, queue: Queue, offset: int) -> int:
        """Convert one of Apache's consumer offsets, and limit it to the queue's range."""
        history = self.histories.get(queue)
        first_offset = self.ranges.get(queue, range(0)).start
        return first_offset + (0 if history is None else history.consumed_count(offset))


def select_queues(
    survey: Survey,
    topics: Mapping[str, TopicConfig],
    ends: ConsumeQueueEnds,
    consumer_offsets: Mapping[tuple[str, str, int], int],
) -> Selection:
    """Select the queues of `topics`, without the messages that were deleted with a topic."""
    histories: dict[Queue, QueueHistory] = {}
    deleted_messages: Counter[str] = Counter()
    undefined_messages: Counter[str] = Counter()
    for queue, history in survey.queues.items():
        topic, queue_id = queue
        if topic not in topics or not 0 <= queue_id < QUEUES_MAX:
            undefined_messages[topic] += history.count
        elif _was_deleted(queue, history, survey, ends):
            deleted_messages[topic] += history.count
        else:
            histories[queue] = history
    next_offsets = {queue: end.next_offset for queue, end in ends.by_queue.items()}
    if not next_offsets:  # Without consume queues, only the consumers know where a queue ends.
        for (_group, topic, queue_id), offset in consumer_offsets.items():
            next_offsets[topic, queue_id] = max(offset, next_offsets.get((topic, queue_id), 0))
    ranges = {
        (topic, queue_id): range(offset, offset)
        for (topic, queue_id), offset in next_offsets.items()
        if offset and topic in topics and queue_id < QUEUES_MAX
    }
    for queue, history in histories.items():
        ranges[queue] = range(history.first_offset, history.first_offset + history.count)
    return Selection(
        survey=survey,
        histories=histories,
        ranges=ranges,
        lite_topics={
            key: history
            for key, history in survey.lite_topics.items()
            if lite_name_error(key[1]) is None
        },
        deleted_messages=deleted_messages + survey.deleted_messages,
        undefined_messages=+undefined_messages,
    )


def _was_deleted(
    queue: Queue, history: QueueHistory, survey: Survey, ends: ConsumeQueueEnds
) -> bool:
    """Check whether the queue's topic was re-created after the queue's last message."""
    position = history.counters[LAST_POSITION]
    if queue not in ends.by_queue and position < survey.deleted_after.get(queue[0], 0):
        return True
    return ends.was_removed(queue, position, history.counters[LAST_STORED_MS])
