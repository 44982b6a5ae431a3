"""Passes the records of Apache's internal topics to the code for each kind of pending message.

Invariant: No message is lost, and a message is repeated only if the store cannot show that it was
finished.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from attrs import frozen

from dledger_py.broker.state import names
from dledger_py.broker.state.commands.pops import PopMessages
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.pending.delays import Delays, Kind
from dledger_py.migration.pending.destinations import REVIVE_PREFIX, Destinations
from dledger_py.migration.pending.evidence import EARLY_MS, Copies, SurveyedLog
from dledger_py.migration.pending.pop_commands import PopCommands
from dledger_py.migration.pending.pop_records import read_ordered_pops
from dledger_py.migration.pending.pops import Pops
from dledger_py.migration.pending.scratch import Scratch
from dledger_py.migration.pending.transactions import HALF_TOPICS, OP_TOPICS, Transactions
from dledger_py.remoting.wire.message import Record

_STAGING_TOPICS: Final = DELAY_TOPICS | HALF_TOPICS | OP_TOPICS


@frozen(kw_only=True)
class PendingSummary:
    """What is pending in a store, and what the import must add for it."""

    delayed: int
    """The number of messages that wait for a delay level, not counting retries."""
    retries: int
    timers: int
    transactions: int
    pops: int
    """The number of popped messages that have not been acknowledged."""
    record_bytes: int
    """The approximate size of the converted records."""
    notes: Sequence[str]
    topics: Sequence[TopicConfig]
    """The topics to create in addition to the metadata's."""
    offsets: Mapping[GroupQueue, int]
    """The offsets that replace the metadata's."""
    commands: Sequence[PopMessages]
    """The commands to append after all messages and offsets."""


class PendingMessages:
    """Surveys the internal topics of one store, and then converts their pending records.

    `levels_ms` contains the old broker's delay levels, which are needed only for messages that are
    missing from its consume queues. Converted messages must be stored in log order, in entries that
    are stamped no earlier than `now_ms`.

    **Raises** `MigrationRefused` from any method except `convert` if a file cannot be used.
    """

    def __init__(
        self, store: Path, metadata: Metadata, *, levels_ms: Sequence[int], now_ms: int
    ) -> None:
        self._store, self._metadata, self._now_ms = store, metadata, now_ms
        self._scratch = scratch = Scratch()
        with ExitStack() as on_error:
            on_error.callback(scratch.close)
            self._copies = copies = Copies(scratch)
            self._destinations = destinations = Destinations(metadata.topics)
            self._delays = Delays(
                store, scratch, copies, destinations, levels_ms=levels_ms, now_ms=now_ms
            )
            self._transactions = Transactions(metadata, scratch, destinations)
            self._pops = Pops(store, metadata, scratch, copies, destinations)
            on_error.pop_all()

    def close(self) -> None:
        """Delete the temporary database. `finish` does this too."""
        self._scratch.close()

    def wants(self, topic: str) -> bool:
        """Check whether a topic's records must be observed and converted instead of copied."""
        return topic in _STAGING_TOPICS or topic.startswith(REVIVE_PREFIX)

    def observe(self, record: Record) -> None:
        """Note a record of a wanted topic. Records must be observed in log order."""
        topic = record.topic
        if record.prepared_offset:  # A committed message can be delayed.
            self.observe_commit(record.prepared_offset)
        if topic == names.TIMER_TOPIC:
            if self._delays.observe_timer(record):
                self._pops.observe(record)
        elif topic == names.SCHEDULE_TOPIC:
            self._delays.observe_level(record)
        elif topic in HALF_TOPICS:
            self._transactions.observe_half(record)
        elif topic in OP_TOPICS:
            self._transactions.observe_op(record)
        else:
            self._pops.observe_revive(record)

    def observe_commit(self, prepared_offset: int) -> None:
        """Note that a record of another topic commits the half message at this log position."""
        self._transactions.observe_commit(prepared_offset)

    def finish(self, log: SurveyedLog) -> PendingSummary:
        """Decide what is pending. Call this once, after the last record has been observed."""
        delays, transactions = self._delays, self._transactions
        with closing(self._scratch):
            self._collect_evidence(log)
            delays.finish()
            transactions.finish()
            pop_commands = self._pop_commands(log)
        return PendingSummary(
            delayed=delays.counts[Kind.LEVEL],
            retries=delays.counts[Kind.RETRY],
            timers=delays.counts[Kind.TIMER],
            transactions=len(transactions.pending),
            pops=pop_commands.message_count,
            record_bytes=delays.record_bytes + transactions.record_bytes,
            notes=(*self._destinations.notes(), *transactions.notes(), *pop_commands.notes),
            topics=tuple(self._destinations.added_topics.values()),
            offsets=pop_commands.offsets,
            commands=pop_commands.commands(),
        )

    def convert(self, record: Record) -> Message | None:
        """Return the message to store for a record of a wanted topic, if any, after `finish`."""
        converter = self._delays if record.topic in DELAY_TOPICS else self._transactions
        return converter.convert(record)

    def _collect_evidence(self, log: SurveyedLog) -> None:
        """Read the end of the log again, from when the first remaining record could have ended."""
        times_ms = (
            self._delays.narrow(log.last_stored_ms),
            self._pops.narrow(),
            self._transactions.evidence_since_ms(),
        )
        earliest_ms = min((time_ms for time_ms in times_ms if time_ms is not None), default=None)
        if earliest_ms is not None and earliest_ms - EARLY_MS <= log.last_stored_ms:
            for record in log.records_since(earliest_ms - EARLY_MS):
                self._transactions.observe_recent(record)
                if record.topic not in _STAGING_TOPICS:
                    self._copies.add_if_delivered(record)
        self._copies.complete()

    def _pop_commands(self, log: SurveyedLog) -> PopCommands:
        stopped_ms = max(log.last_stored_ms, self._delays.timer_progress.running_ms)
        offsets = self._pops.unsaved_offsets(log, stopped_ms)
        commands = PopCommands(self._metadata, log, self._now_ms, offsets)
        for key, due_times_ms in self._pops.unacknowledged(log):
            commands.add_unordered(key, due_times_ms)
        for key, pop in read_ordered_pops(self._store).items():
            commands.add_ordered(key, pop)
        return commands
