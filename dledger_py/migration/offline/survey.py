"""The first pass over the commit log, which checks every record and summarises each queue.

Memory use grows with the number of queues and lite topics, but not with the number of messages.
"""

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Container, Iterator
from typing import Final

from attrs import define, field
from zlib_ng.zlib_ng import crc32

from dledger_py import native
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.offline import conversion
from dledger_py.migration.offline.commit_log import (
    ENTRY_HEADER,
    PLAIN,
    CommitLogReader,
    DamagedLog,
    SourceRecord,
    Span,
)
from dledger_py.migration.offline.queue_history import (
    CHECKSUM,
    LAST_POSITION,
    LAST_STORED_MS,
    NEXT_OFFSET,
    SIZE_BYTES,
    QueueHistory,
)
from dledger_py.migration.offline.store_files import Store
from dledger_py.migration.pending import PendingMessages
from dledger_py.migration.pending.destinations import integer_property
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, Record
from dledger_py.runtime.progress import ProgressReporter

OFFSET_MAX: Final = 1 << 56
"""A larger queue offset is treated as damage. Positions in consume queues must fit in 63 bits."""

SAMPLE_INTERVAL_BYTES: Final = 4 << 20
"""The distance between the places at which `records_since` can start. Each takes 16 bytes."""


@define(eq=False, kw_only=True)
class Survey:
    """The contents of a commit log. `run` fills in the results."""

    store: Store
    pending: PendingMessages
    lite_parents: Container[str]
    accept_data_loss: bool
    reader: CommitLogReader = field(init=False)
    queues: dict[Queue, QueueHistory] = field(factory=dict, init=False)
    lite_topics: dict[tuple[str, str], QueueHistory] = field(factory=dict, init=False)
    """The lite topics, by parent and name."""
    deleted_after: dict[str, int] = field(factory=dict, init=False)
    """For each re-created topic, the position of the last record known to precede its deletion."""
    deleted_messages: Counter[str] = field(factory=Counter, init=False)
    oversized_messages: Counter[str] = field(factory=Counter, init=False)
    light_queue_messages: Counter[str] = field(factory=Counter, init=False)
    """The number of messages per topic that Apache also indexes in light message queues."""
    pending_topics: dict[str, bool] = field(factory=dict, init=False)
    """Whether each topic's records are converted by `pending` instead of being copied."""
    largest_body_bytes: int = field(default=0, init=False)
    """The size of the largest body. It is exact only above the size of one read."""
    oldest_ms: int | None = field(default=None, init=False)
    newest_ms: int = field(default=0, init=False)
    damage: DamagedLog | None = field(default=None, init=False)
    """The damage at which the survey stopped, if the operator accepts the loss."""
    _counters: dict[bytes, array[int]] = field(factory=dict, init=False)
    _sample_times: array[int] = field(factory=lambda: array("q"), init=False)
    _sample_positions: array[int] = field(factory=lambda: array("q"), init=False)

    def run(self, progress: ProgressReporter) -> None:
        """Read the whole log. **Raises** UnreadableStore if it is damaged."""
        files = self.store.files
        progress.begin("reading the commit log", sum(file.allocated_bytes for file in files))
        self.reader = CommitLogReader(files, progress)
        try:
            for source in self.reader.records(self._take_run if native.compiled else None):
                self._add(source)
        except DamagedLog as damage:
            if not self.accept_data_loss:
                raise
            self.damage = damage
        self.newest_ms = max(self.newest_ms, self.reader.stored_ms)
        progress.finish()

    def records_since(self, stored_ms: int) -> Iterator[Record]:
        """Read the log again, starting at or before the first record with this store time."""
        if not self._sample_positions:
            return
        start = self._sample_positions[max(0, bisect_left(self._sample_times, stored_ms) - 1)]
        files = [file for file in self.store.files if file.end > start]
        stop = self.reader.end.position
        for source in CommitLogReader(files, start_position=start, stop_position=stop).records():
            yield source.record

    def _sample(self, record: Record) -> None:
        if self.oldest_ms is None:
            self.oldest_ms = record.store_timestamp_ms
        self.newest_ms = max(self.newest_ms, record.store_timestamp_ms)
        position = record.physical_offset - (self.reader.term != PLAIN) * ENTRY_HEADER.size
        positions = self._sample_positions
        if not positions or position >= positions[-1] + SAMPLE_INTERVAL_BYTES:
            positions.append(position)
            self._sample_times.append(self.newest_ms)

    def _take_run(self, span: Span) -> tuple[int, int, int]:
        assert native.compiled is not None
        return native.compiled.survey_apache_records(
            span, self._counters, conversion.SPECIAL_PROPERTIES
        )

    def _add(self, source: SourceRecord) -> None:
        record = source.record
        self._sample(record)
        is_pending = self.pending_topics.get(record.topic)
        if is_pending is None:
            is_pending = self.pending_topics[record.topic] = self.pending.wants(record.topic)
        if is_pending:
            self.pending.observe(record)
            return
        if record.prepared_offset:
            self.pending.observe_commit(record.prepared_offset)
        if conversion.takes_offset(record):
            self._add_to_queue(source)

    def _add_to_queue(self, source: SourceRecord) -> None:
        record = source.record
        if not 0 <= record.queue_offset <= OFFSET_MAX:
            raise self._error(record, f"invalid queue offset {record.queue_offset}")
        history = self._history(record)
        if record.size > conversion.RECORD_BYTES_MAX:
            self._skip_oversized(record)
            return
        try:
            messages = conversion.convert(source)
        except MalformedRecord as error:
            raise self._error(record, f"invalid inner batch: {error}") from error
        history.add(record.queue_offset, len(messages))
        counters = history.counters
        for _topic, _queue_id, _tags_code, encoded in messages:
            counters[CHECKSUM] = crc32(encoded, counters[CHECKSUM])
            counters[SIZE_BYTES] += len(encoded)
        counters[LAST_POSITION] = record.physical_offset
        counters[LAST_STORED_MS] = record.store_timestamp_ms
        self.largest_body_bytes = max(self.largest_body_bytes, len(record.body))
        lite_name = record.property(props.LITE_TOPIC)
        if lite_name and record.topic in self.lite_parents:
            self._add_to_lite_topic(record, lite_name)
        elif record.property(props.MULTI_DISPATCH) and not lite_name:
            self.light_queue_messages[record.topic] += 1

    def _history(self, record: Record) -> QueueHistory:
        """Return the history of the record's queue, and start a new one if necessary."""
        topic = record.topic
        history = self.queues.get((topic, record.queue_id))
        if history is not None:
            if not history.restarts_at(record.queue_offset):
                return history
            self.deleted_messages[topic] += history.count
            last_position = history.counters[LAST_POSITION]
            self.deleted_after[topic] = max(self.deleted_after.get(topic, 0), last_position)
        history = QueueHistory(record.physical_offset, record.queue_offset)
        self.queues[topic, record.queue_id] = history
        self._counters[conversion.queue_key(record)] = history.counters
        return history

    def _add_to_lite_topic(self, record: Record, name: str) -> None:
        history = self.lite_topics.get((record.topic, name))
        offset = integer_property(record, props.MULTI_QUEUE_OFFSET)
        if offset is None or offset > OFFSET_MAX:
            offset = 0 if history is None else history.counters[NEXT_OFFSET]
        if history is None or history.restarts_at(offset):
            history = QueueHistory(record.physical_offset, offset)
            self.lite_topics[record.topic, name] = history
        history.add(offset, 1)

    def _skip_oversized(self, record: Record) -> None:
        if not self.accept_data_loss:
            raise self._error(
                record,
                f"the message at offset {record.queue_offset} of topic {record.topic!r}, queue "
                f"{record.queue_id}, has {record.size} bytes, but at most "
                f"{conversion.RECORD_BYTES_MAX} can be delivered; use --accept-data-loss to leave "
                "such messages out",
            )
        self.oversized_messages[record.topic] += 1

    def _error(self, record: Record, reason: str) -> UnreadableStore:
        position = record.physical_offset
        file = next(file for file in self.store.files if file.start <= position < file.end)
        return UnreadableStore(file.path, reason, position - file.start)
