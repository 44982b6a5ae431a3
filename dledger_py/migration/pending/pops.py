"""Finds the popped messages that have not been acknowledged.

Apache advances a group's offset when it pops, and writes a checkpoint. Checkpoints and
acknowledgements wait as timers until the invisible time ends, and then move to the revive topic.
There, the broker matches them and copies the unacknowledged messages to a retry topic.

Invariant: A message is unacknowledged if an unprocessed checkpoint names it, no acknowledgement has
the same handle, and the log holds no retry of it. A changed invisible time is a new checkpoint and
an acknowledgement of the old one, so it needs no rule of its own.

See also: `pop_commands` puts these messages in flight.

**Source**: RocketMQ's `PopMessageProcessor.java` and `PopReviveService.java`.
"""

from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

import msgspec

from dledger_py.broker.state import names
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.pending.consume_queues import ConsumeQueues
from dledger_py.migration.pending.destinations import Destinations
from dledger_py.migration.pending.evidence import Copies, SurveyedLog, identity
from dledger_py.migration.pending.pop_records import (
    decode_acknowledgement,
    decode_checkpoint,
    read_rocksdb_pops,
)
from dledger_py.migration.pending.scratch import Scratch
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

REVIVE_GROUP: Final = "CID_RMQ_SYS_REVIVE_GROUP"

UNSAVED_MS: Final = 30_000
"""How long before a kill a pop may be missing from the saved offsets. A broker saves them every
5 s, and a follower copies them every 10 s. Older pops must not advance an offset, because an
operator may have reset it since.
"""


class Pops:
    """The checkpoints and acknowledgements that Apache has not processed yet."""

    def __init__(
        self,
        store: Path,
        metadata: Metadata,
        scratch: Scratch,
        copies: Copies,
        destinations: Destinations,
    ) -> None:
        self._store, self._offsets = store, metadata.offsets
        self._scratch, self._copies, self._destinations = scratch, copies, destinations
        self._consume_queues = ConsumeQueues(store)
        self._queue_numbers: dict[GroupQueue, int] = {}
        message = ("queue", "queue_offset", "first_offset", "pop_ms")
        self._popped = scratch.table("popped", *message, "due_ms", "position", "is_timer")
        self._acknowledged = scratch.table("acknowledged", *message)
        self._ranges = scratch.table(
            "ranges", "queue", "first_offset", "next_offset", "pop_ms", "position"
        )

    def observe_revive(self, record: Record) -> None:
        """Note a record of the revive topic, whose saved offset is the last one processed."""
        key = (REVIVE_GROUP, record.topic, record.queue_id)
        if record.queue_offset > self._offsets.get(key, -1):
            self.observe(record)

    def observe(self, record: Record) -> None:
        """Note a checkpoint or an acknowledgement."""
        tag = record.property(props.TAGS)
        try:
            if tag == "ck":
                self._add_checkpoint(record)
            elif tag in ("ack", "bAck"):
                ack = decode_acknowledgement(record.body)
                queue = self._queue_number(ack.key)
                for offset in ack.batch or (ack.offset,):
                    self._acknowledged.add(queue, offset, ack.first_offset, ack.pop_ms)
        except msgspec.DecodeError, UnicodeDecodeError:
            self._destinations.malformed(record)

    def narrow(self) -> int | None:
        """Remove the acknowledged messages, and return the earliest due time of the others."""
        message = "queue, queue_offset, first_offset, pop_ms"
        self._scratch.run(f"CREATE INDEX by_message ON acknowledged ({message})")
        self._scratch.run(
            "DELETE FROM popped WHERE EXISTS (SELECT 1 FROM acknowledged AS a"
            " WHERE a.queue = popped.queue AND a.queue_offset = popped.queue_offset"
            " AND a.first_offset = popped.first_offset AND a.pop_ms = popped.pop_ms)"
        )
        # Apache retries a message only after its checkpoint has reached the revive topic.
        return self._scratch.number("SELECT min(due_ms) FROM popped WHERE NOT is_timer")

    def unsaved_offsets(self, log: SurveyedLog, stopped_ms: int) -> dict[GroupQueue, int]:
        """Return the offsets that the last pops had reached if the broker was killed.

        An offset advances only across consecutive checkpoints, because a gap could be a pop whose
        checkpoint was only in memory.
        """
        if not (self._store / "abort").exists():
            return {}
        keys = list(self._queue_numbers)
        offsets: dict[GroupQueue, int] = {}
        for queue, first_offset, next_offset, position in self._scratch.rows(
            "SELECT queue, first_offset, next_offset, position FROM ranges WHERE pop_ms >= ?"
            " ORDER BY first_offset",
            stopped_ms - UNSAVED_MS,
        ):
            key = keys[queue]
            offset = offsets.get(key, self._offsets.get(key, first_offset))
            if not first_offset <= offset < next_offset <= log.queue_range(*key[1:])[1]:
                continue
            # A message that follows its checkpoint belongs to a new topic with the same name.
            unit = self._consume_queues.unit(key[1], key[2], first_offset)
            if unit is None or unit.position < position:
                offsets[key] = next_offset
        return offsets

    def unacknowledged(self, log: SurveyedLog) -> Iterator[tuple[GroupQueue, dict[int, int]]]:
        """Yield each queue with the due time of every unacknowledged offset.

        The table `waiting` must be final.
        """
        messages = self._scratch.table("unacknowledged", "queue", "queue_offset", "due_ms")
        for key, offset, due_ms in read_rocksdb_pops(self._store):
            messages.add(self._queue_number(key), offset, due_ms)
        keys = list(self._queue_numbers)
        for queue, offset, due_ms, position, is_timer in self._scratch.rows(
            "SELECT queue, queue_offset, due_ms, position, is_timer FROM popped"
            " WHERE NOT is_timer OR position IN (SELECT position FROM waiting)"
            " ORDER BY queue, queue_offset"
        ):
            if is_timer or not self._was_retried(log, keys[queue], offset, position):
                messages.add(queue, offset, due_ms)
        rows = self._scratch.rows(
            "SELECT queue, queue_offset, min(due_ms) FROM unacknowledged"
            " GROUP BY queue, queue_offset ORDER BY queue, queue_offset"
        )
        for queue, queue_rows in groupby(rows, itemgetter(0)):
            yield keys[queue], {offset: due_ms for _queue, offset, due_ms in queue_rows}

    def _was_retried(self, log: SurveyedLog, key: GroupQueue, offset: int, position: int) -> bool:
        """Check whether a retry of a message follows the checkpoint at this log position."""
        group, topic, queue_id = key
        first_offset, next_offset = log.queue_range(topic, queue_id)
        if not first_offset <= offset < next_offset:
            return False
        unit = self._consume_queues.unit(topic, queue_id, offset)
        record = None if unit is None else log.record_at(unit.position)
        if record is None or (record.topic, record.queue_offset) != (topic, offset):
            return False
        is_retry = names.is_retry_topic(topic)
        return any(
            self._copies.exists(identity(record, retry_topic, 0, times), after_position=position)
            for retry_topic in ((topic,) if is_retry else names.pop_retry_topic_names(group, topic))
            # A suspended message keeps its count.
            for times in (record.reconsume_times + 1, record.reconsume_times)
        )

    def _add_checkpoint(self, record: Record) -> None:
        checkpoint = decode_checkpoint(record.body)
        queue, offsets = self._queue_number(checkpoint.key), checkpoint.offsets()
        first_offset, pop_ms = checkpoint.first_offset, checkpoint.pop_ms
        if offsets:
            self._ranges.add(queue, first_offset, max(offsets) + 1, pop_ms, record.physical_offset)
        for index, offset in enumerate(offsets):
            if not checkpoint.acknowledged_bits >> index & 1:
                self._popped.add(
                    *(queue, offset, first_offset, pop_ms, pop_ms + checkpoint.invisible_ms),
                    *(record.physical_offset, record.topic == names.TIMER_TOPIC),
                )

    def _queue_number(self, key: GroupQueue) -> int:
        return self._queue_numbers.setdefault(key, len(self._queue_numbers))
