"""Finds the messages that are waiting for a delay level or a timer, and converts them.

A record is pending unless a checkpoint has passed it, a later record cancels it, or the log holds a
later copy of it. The checkpoints only save work, and they are not trusted near the end of the log:
on a follower, or after a power failure, they can describe deliveries that the log does not contain.

Invariants: Each of our delay queues receives its messages in due order, to the precision of its
slot, and no message is due later than one that the broker adds to the same queue after the import.

**Source**: RocketMQ's `ScheduleMessageService.java`, `TimerMessageStore.java` and `Timeline.java`.
"""

from collections import Counter
from collections.abc import Sequence
from enum import IntEnum
from pathlib import Path
from typing import Final

from attrs import evolve

from dledger_py.broker.delay.delayed_records import delayed_record_content
from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.timer_wheel import (
    LEVELS_MS,
    DelayQueue,
    queue_for_level,
    queue_for_time,
)
from dledger_py.migration.pending.checkpoints import read_level_offsets, read_timer_progress
from dledger_py.migration.pending.consume_queues import ConsumeQueues
from dledger_py.migration.pending.destinations import (
    REVIVE_PREFIX,
    Destinations,
    destination_of,
    integer_property,
)
from dledger_py.migration.pending.evidence import Copies, digest, identity
from dledger_py.migration.pending.scratch import Positions, Scratch
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

CANCELLED_KEY: Final = "TIMER_DEL_UNIQKEY"
_ROLL_PROPERTIES: Final = ("TIMER_ROLL_TIMES", "TIMER_ROLL_LABEL")
_TIMER_PROPERTIES: Final = (
    *_ROLL_PROPERTIES,
    *(props.TIMER_OUT_MS, props.TIMER_ENQUEUE_MS, props.TIMER_DEQUEUE_MS),
)

CHECKPOINT_LEAD_MAX_MS: Final = 600_000
"""How far the timer checkpoint may be ahead of the log without a timer being missed."""

DISTRUSTED_MS: Final = 5_000
"""The checkpoints are ignored for messages that were due this shortly before the log's end."""

OVERDUE_SPAN_MS: Final = 5_000
"""Overdue messages are spread over the wheel's slots for this period before the import. No other
message uses those slots, so an overdue message never waits behind one that is not due yet.
"""

UNKNOWN_LEVEL_MS: Final = 1_000  # Apache uses this delay for a level that is not configured.


class Kind(IntEnum):
    """Why a record is waiting."""

    LEVEL = 0
    RETRY = 1
    TIMER = 2
    POP = 3
    """The record is a checkpoint or an acknowledgement on its way to the revive topic."""


class Delays:
    """The table `waiting`, which holds the delayed records that may still be pending."""

    def __init__(
        self,
        store: Path,
        scratch: Scratch,
        copies: Copies,
        destinations: Destinations,
        *,
        levels_ms: Sequence[int],
        now_ms: int,
    ) -> None:
        self.timer_progress = read_timer_progress(store)
        self.counts: Counter[int] = Counter()
        self.record_bytes = 0
        self._level_offsets = read_level_offsets(store)
        self._consume_queues = ConsumeQueues(store)
        self._scratch, self._copies, self._destinations = scratch, copies, destinations
        self._levels_ms, self._now_ms = levels_ms, now_ms
        self._earliest_ms = now_ms
        self._topic_numbers: dict[str, int] = {}
        self._pending = Positions()
        self._waiting = scratch.table(
            "waiting",
            "position INTEGER PRIMARY KEY",
            *("kind", "topic", "size", "due_ms", "passed", "identity", "cancel_key"),
        )
        self._cancellations = scratch.table("cancellations", "cancel_key", "topic")

    def observe_level(self, record: Record) -> None:
        """Note a record of the schedule topic."""
        passed = record.queue_offset < self._level_offsets.get(record.queue_id, 0)
        destination = destination_of(record)
        if destination is not None:
            kind = Kind.RETRY if names.is_retry_topic(destination[0]) else Kind.LEVEL
            due_ms = record.store_timestamp_ms + self._level_delay_ms(record)
            self._add(record, kind, destination, due_ms, passed=passed)
        elif not passed:
            self._destinations.malformed(record)

    def observe_timer(self, record: Record) -> bool:
        """Note a record of the timer topic, and return whether it may be a waiting pop record."""
        progress, due_ms = self.timer_progress, integer_property(record, props.TIMER_OUT_MS)
        passed = record.queue_offset < progress.offset and (due_ms or 0) < progress.due_ms
        if passed and (due_ms or 0) < progress.due_ms - CHECKPOINT_LEAD_MAX_MS:
            return False
        destination = destination_of(record)
        if due_ms is None or destination is None:
            self._destinations.malformed(record)
            return False
        if cancelled := record.property(CANCELLED_KEY):
            # Without a topic, Apache cancels the messages of every topic.
            prefix = f"{destination[0]}+"
            topic = self._topic_number(destination[0]) if cancelled.startswith(prefix) else None
            self._cancellations.add(digest(cancelled.removeprefix(prefix), due_ms), topic)
            return False
        kind = Kind.POP if destination[0].startswith(REVIVE_PREFIX) else Kind.TIMER
        self._add(record, kind, destination, due_ms, passed=passed)
        return kind is Kind.POP

    def narrow(self, last_stored_ms: int) -> int | None:
        """Remove the passed and cancelled records, and return the earliest remaining due time."""
        run = self._scratch.run
        run("DELETE FROM waiting WHERE passed AND due_ms < ?", last_stored_ms - DISTRUSTED_MS)
        run("CREATE INDEX by_cancel_key ON cancellations (cancel_key, topic)")
        run(
            "DELETE FROM waiting WHERE EXISTS (SELECT 1 FROM cancellations AS c"
            " WHERE c.cancel_key = waiting.cancel_key"
            " AND (c.topic IS NULL OR c.topic = waiting.topic))"
        )
        return self._scratch.number("SELECT min(due_ms) FROM waiting")

    def finish(self) -> None:
        """Decide which records are pending, once the copies are complete."""
        self._scratch.run(
            "DELETE FROM waiting WHERE EXISTS (SELECT 1 FROM copies AS c"
            " WHERE c.identity = waiting.identity AND c.position > waiting.position"
            " AND c.due_max_ms >= waiting.due_ms)"
        )
        topics = list(self._topic_numbers)
        for position, kind, topic_number, size, due_ms in self._scratch.rows(
            "SELECT position, kind, topic, size, due_ms FROM waiting WHERE kind != ?"
            " ORDER BY position",
            int(Kind.POP),
        ):
            if self._destinations.admit(topics[topic_number]):
                self._pending.add(position)
                self.counts[kind] += 1
                self.record_bytes += size
                self._earliest_ms = min(self._earliest_ms, due_ms)

    def convert(self, record: Record) -> Message | None:
        """Return our message for a record of the schedule or timer topic, if it is pending."""
        if record.physical_offset not in self._pending:
            return None
        properties = props.decode(record.properties)
        waiting, deliver_ms = self._placement(record)
        for key in _TIMER_PROPERTIES:
            properties.pop(key, None)
        if deliver_ms is not None:
            properties[props.TIMER_OUT_MS] = str(deliver_ms)
        content = delayed_record_content(properties, record.body)
        assert content is not None  # The producer's properties fit, because Apache stored them.
        copy = copy_record(
            evolve(record, body=content.body),
            waiting.topic,
            waiting.queue_id,
            content.properties,
            now_ms=record.store_timestamp_ms,
            store_host=record.store_host,
        )
        return Message(waiting.topic, waiting.queue_id, waiting.due_ms, copy)

    def _placement(self, record: Record) -> tuple[DelayQueue, int | None]:
        """Return a record's delay queue, and its delivery time if that queue is in the wheel."""
        now_ms = self._now_ms
        if record.topic == names.TIMER_TOPIC:
            # Apache's recall handles contain the stored time plus one, and ours must match exactly.
            deliver_ms = int(record.property(props.TIMER_OUT_MS) or 0) + 1
        else:
            level, delay_ms = record.queue_id + 1, self._level_delay_ms(record)
            stored_ms = min(record.store_timestamp_ms, now_ms)
            if delay_ms in LEVELS_MS[level - 1 : level]:
                return queue_for_level(level, stored_ms), None
            deliver_ms = stored_ms + delay_ms
        if deliver_ms >= now_ms:
            return queue_for_time(deliver_ms, now_ms), deliver_ms
        overdue_max_ms = max(now_ms - self._earliest_ms, OVERDUE_SPAN_MS)
        before_ms = min(now_ms - deliver_ms, overdue_max_ms) * OVERDUE_SPAN_MS // overdue_max_ms
        return queue_for_time(now_ms - before_ms, now_ms), deliver_ms

    def _level_delay_ms(self, record: Record) -> int:
        """Return the delay that Apache applied, which its consume queue records as a due time."""
        unit = self._consume_queues.unit(record.topic, record.queue_id, record.queue_offset)
        if (
            unit is not None
            and unit.position == record.physical_offset
            and unit.code > record.store_timestamp_ms
        ):
            return unit.code - record.store_timestamp_ms
        levels_ms = self._levels_ms
        return levels_ms[record.queue_id] if record.queue_id < len(levels_ms) else UNKNOWN_LEVEL_MS

    def _add(
        self, record: Record, kind: Kind, destination: tuple[str, int], due_ms: int, *, passed: bool
    ) -> None:
        copy_identity = identity(record, *destination, record.reconsume_times)
        if copy_identity is None and passed:
            return  # The log could not confirm the delivery.
        cancel_key = None
        if copy_identity is not None and record.topic == names.TIMER_TOPIC:
            cancel_key = digest(record.property(props.UNIQ_KEY), due_ms)
            if any(map(record.property, _ROLL_PROPERTIES)):
                self._copies.add_rolled(record, copy_identity)
        self._waiting.add(
            *(record.physical_offset, int(kind), self._topic_number(destination[0]), record.size),
            *(due_ms, passed, copy_identity, cancel_key),
        )

    def _topic_number(self, topic: str) -> int:
        return self._topic_numbers.setdefault(topic, len(self._topic_numbers))
