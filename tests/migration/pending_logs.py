"""A commit log in memory, and a driver that surveys it for pending messages as the import does."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from attrs import frozen

from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.timer_wheel import LEVELS_MS
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.pending import PendingMessages, PendingSummary
from dledger_py.remoting.wire.message import Record, decode_record


@frozen
class MemoryLog:
    records: Sequence[Record]

    @property
    def last_stored_ms(self) -> int:
        return max((record.store_timestamp_ms for record in self.records), default=0)

    def queue_range(self, topic: str, queue_id: int) -> tuple[int, int]:
        offsets = [
            record.queue_offset
            for record in self.records
            if (record.topic, record.queue_id) == (topic, queue_id)
        ]
        return (offsets[0], offsets[-1] + 1) if offsets else (0, 0)

    def records_since(self, stored_ms: int) -> list[Record]:
        return [record for record in self.records if record.store_timestamp_ms >= stored_ms]

    def record_at(self, physical_offset: int) -> Record | None:
        found = (record for record in self.records if record.physical_offset == physical_offset)
        return next(found, None)


@frozen
class Outcome:
    summary: PendingSummary
    messages: list[Message]

    @property
    def labels(self) -> list[str]:
        """The bodies of the converted messages."""
        return [decode_record(message[3]).body.decode() for message in self.messages]

    def in_flight(self, group: str) -> list[int]:
        """Return the offsets that the commands put in flight for a group."""
        return [
            offset
            for command in self.summary.commands
            for pop in command.pops
            if pop.group == group
            for first, count in pop.lease_requests[0].runs
            for offset in range(first, first + count)
        ]


def survey(
    store: Path,
    metadata: Metadata,
    records: Sequence[Record],
    *,
    now_ms: int,
    levels_ms: Sequence[int] = LEVELS_MS,
) -> Outcome:
    pending = PendingMessages(store, metadata, levels_ms=levels_ms, now_ms=now_ms)
    with closing(pending):
        for record in records:
            if pending.wants(record.topic):
                pending.observe(record)
            elif record.prepared_offset:
                pending.observe_commit(record.prepared_offset)
        summary = pending.finish(MemoryLog(records))
    wanted = [record for record in records if pending.wants(record.topic)]
    return Outcome(summary, list(filter(None, map(pending.convert, wanted))))
