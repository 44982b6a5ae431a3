"""The second pass over the commit log, which turns its records into `PutMessages` entries.

Invariants:

- An entry's timestamp is within `ENTRY_SPAN_MS` of its messages' store times, because retention,
  searches by key and the expiry of lite topics use that timestamp.
- Pending messages follow all others, so they cannot change the offset of a copied message. Until
  then, they wait in a temporary file.
"""

import struct
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from attrs import define, field

from dledger_py import native
from dledger_py.broker.state import feature_level
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.put_messages import Message, encode_put_messages, with_lite_version
from dledger_py.broker.state.replies import Declined, Reason
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.offline import conversion
from dledger_py.migration.offline.commit_log import (
    ENTRY_HEADER,
    PLAIN,
    CommitLogReader,
    SourceRecord,
    Span,
)
from dledger_py.migration.offline.plan import Plan
from dledger_py.migration.offline.selection import Selection
from dledger_py.migration.offline.target import GroupWriter
from dledger_py.native.interface import MessageTuple
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record
from dledger_py.runtime.progress import ProgressReporter
from dledger_py.storage.formats import End

ENTRY_BYTES: Final = 512 * 1024
"""The size at which an entry is full. Each entry has a fixed cost per queue, so large entries are
imported faster. A search by key reads whole entries, which limits their size.
"""

ENTRY_SPAN_MS: Final = 10_000
"""How far a store time may be from its entry's timestamp. A longer span gives fewer entries for a
broker with little traffic. It must stay below `key_ranges.TIMESTAMP_TOLERANCE_MS`.
"""

_LENGTH: Final = struct.Struct(">I")


def copy_log(plan: Plan, writer: GroupWriter, staging: Path, progress: ProgressReporter) -> End:
    """Append all messages and pending work to the new logs.

    Return the last entry before the pending messages.

    **Raises** MigrationRefused if the store has changed since the survey.
    """
    with tempfile.TemporaryFile(dir=staging) as spool:

        def postpone(payload: bytes) -> None:
            spool.writelines((_LENGTH.pack(len(payload)), payload))

        Copy(plan.selection, EntryPacker(writer.append), EntryPacker(postpone), plan.now_ms).run(
            progress
        )
        messages_end = writer.flush()
        spool.seek(0)
        while length := spool.read(_LENGTH.size):
            replies = writer.append(spool.read(*_LENGTH.unpack(length))).reply
            if reasons := [reply.name for reply in replies if isinstance(reply, Reason)]:
                raise MigrationRefused(f"a pending message could not be stored: {reasons[0]}")
    plan.finish_state(writer.state)
    for command in plan.pop_commands():
        if isinstance(reply := writer.append(encode_command(command)).reply, Declined):
            raise MigrationRefused(f"an unacknowledged pop could not be stored: {reply.detail}")
    # The members take the time of the last entry as the earliest possible time of their start.
    last = RaiseFeatureLevel(stamped_ms=plan.now_ms, level=feature_level.HIGHEST)
    writer.append(encode_command(last))
    return messages_end


@define(eq=False)
class EntryPacker:
    """Collects messages, and passes each full entry's payload to `emit`."""

    emit: Callable[[bytes], object]
    messages: list[MessageTuple] = field(factory=list, init=False)
    size_bytes: int = field(default=0, init=False)
    stamped_ms: int = field(default=0, init=False)
    _is_lite: bool | None = field(default=None, init=False)

    def add(self, message: Message, stored_ms: int, is_lite: bool | None = None) -> None:
        """Add a message. If it names a lite topic, `is_lite` says whether it is added to that."""
        size = len(message.record)
        if (
            self.size_bytes + size > ENTRY_BYTES
            or abs(stored_ms - self.stamped_ms) > ENTRY_SPAN_MS
            or {is_lite, self._is_lite} == {True, False}
        ):
            self.flush()
        if not self.messages:
            self.stamped_ms = stored_ms
        if is_lite is not None:
            self._is_lite = is_lite
        self.messages.append(message)
        self.size_bytes += size

    def flush(self) -> None:
        if self.messages:
            payload = encode_put_messages(self.stamped_ms, self.messages)
            self.emit(with_lite_version(payload) if self._is_lite else payload)
            self.messages, self.size_bytes, self._is_lite = [], 0, None


@define(eq=False)
class Copy:
    """Reads the surveyed part of the commit log, and packs the selected messages into entries."""

    selection: Selection
    entries: EntryPacker
    pending_entries: EntryPacker
    now_ms: int
    _topics: dict[bytes, str] = field(factory=dict, init=False)
    """The topic of each queue whose first selected message has been copied."""

    def run(self, progress: ProgressReporter) -> None:
        survey = self.selection.survey
        files, end = survey.store.files, survey.reader.end.position
        progress.begin("copying the messages", end - files[0].start if files else 0)
        reader = CommitLogReader(
            files, progress, start_position=survey.reader.start_position, stop_position=end
        )
        for source in reader.records(self._take_run if native.compiled else None):
            self._add(source)
        self.entries.flush()
        self.pending_entries.flush()
        progress.finish()

    def _take_run(self, span: Span) -> tuple[int, int, int]:
        assert native.compiled is not None
        entries, start = self.entries, span[1]
        if not entries.messages:
            return start, 0, 0
        stopped_at, count, last_at = native.compiled.copy_apache_records(
            span,
            self._topics,
            conversion.SPECIAL_PROPERTIES,
            entries.messages,
            ENTRY_BYTES - entries.size_bytes,
            max(entries.stamped_ms, ENTRY_SPAN_MS) - ENTRY_SPAN_MS,
            min(entries.stamped_ms, self.now_ms) + ENTRY_SPAN_MS,
        )
        entries.size_bytes += stopped_at - start - count * (span[5] != PLAIN) * ENTRY_HEADER.size
        return stopped_at, count, last_at

    def _add(self, source: SourceRecord) -> None:
        record, survey = source.record, self.selection.survey
        if survey.pending_topics.get(record.topic):
            if (message := survey.pending.convert(record)) is not None:
                self.pending_entries.add(message, self.now_ms)
            return
        history = self.selection.histories.get((record.topic, record.queue_id))
        if (
            history is None
            or record.physical_offset < history.first_position
            or record.size > conversion.RECORD_BYTES_MAX
            or not conversion.takes_offset(record)
        ):
            return
        self._topics[conversion.queue_key(record)] = record.topic
        is_lite = self._is_lite(record)
        for message in conversion.convert(source):
            self.entries.add(message, record.store_timestamp_ms, is_lite)

    def _is_lite(self, record: Record) -> bool | None:
        name = record.property(props.LITE_TOPIC)
        if not name:
            return None
        history = self.selection.lite_topics.get((record.topic, name))
        return history is not None and record.physical_offset >= history.first_position
