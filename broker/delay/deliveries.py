"""The leader's task that moves delayed messages to their destination topics when they are due.

Delayed messages are stored like any other message, in the queues of two internal *delay topics*.
For each queue, only the first message's due time is kept in memory. When that time
arrives, the task reads the first messages of the queue, encodes them for their destination topics,
and proposes them as one `MoveMessages` command. Each queue has at most one entry in flight. A queue
uses a few hundred bytes of memory, even if millions of messages are waiting in it. After a move,
the task rests for `REST_MS`, so that a stream of due messages is moved in batches.

If a message becomes due in its queue before its delivery time, it moves to another delay queue (see
`state.timer_wheel`). A message is dropped if it was recalled or purged, or has no destination
topic. It is also dropped if the topic was deleted after the send, even if it has been re-created.
While its topic has no queues, a message that is due keeps waiting.

Messages in a chunk that cannot be read stay in their queue, and are tried again regularly. The
later messages of the queue overtake them.

Invariants:

- This task keeps no essential state, so a new leader derives everything from the replicated state.
  If a move is declined or its outcome is unknown, the task computes a new move instead of repeating
  the old one.
- A topic's messages in ring 0 are delivered in time order, even if the log or the disk is slow. A
  slot is not processed while another slot that may hold the same topics still has earlier messages
  to read or move. It also waits while a recall could decline an earlier move without declining its
  own. It never waits for the other lanes (see `lanes`).

See also: `state.moves` explains why no message is moved twice.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

import structlog
from attrs import define, field, frozen

from dledger_py import native
from dledger_py.broker.delay.delayed_records import PACKED_SIZE_PROPERTY, unpack_record
from dledger_py.broker.delay.lanes import DueLanes, Queue, may_share_topics, timer_lane
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.formats import UNIT
from dledger_py.broker.leadership.scheduler import SLEEP_MAX_S, Scheduler
from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.state.archive import ChunkId
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.recalls import MINUTE_MS
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.state.timer_wheel import (
    DELAY_TOPICS,
    LEVELS_MS,
    DelayQueue,
    is_exact_slot,
    longest_wait_ms,
    queue_for_level,
    queue_for_time,
)
from dledger_py.broker.store.disk_monitor import COPIES_SHARE
from dledger_py.broker.store.passed_over import PassedOver
from dledger_py.broker.store.units import Units
from dledger_py.native.interface import MessageTuple
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_record, tags_code

log = structlog.get_logger()

MESSAGES_MAX: Final = 512
"""The maximum number of messages per log entry. The put batch has the same limit."""

BYTES_MAX: Final = 256 * 1024

REST_MS: Final = 25
"""How long to let messages accumulate after a move. Each move needs a log entry and wakes the
consumers of its queues, which costs as much as moving dozens of messages.
"""

PAUSE_MS: Final = 100
"""How long to pause all moves after a rejection, since other moves would be rejected for the same
reason.
"""

NO_QUEUE_LEVEL: Final = LEVELS_MS.index(10 * MINUTE_MS) + 1
"""The delay level in which a due message waits while its topic has no queues. The message is
rewritten after each wait, so a shorter one would fill the log.
"""

_SLOW_PATH_MARKERS: Final = (PACKED_SIZE_PROPERTY.encode(),)
"""The compiled code declines a record if any of these strings appears in its properties."""


@frozen(kw_only=True)
class _DueRange:
    """The messages of a delay queue that are due."""

    queue: Queue
    first_offset: int
    units: Units
    count: int
    """The number of leading units that are due."""
    is_full: bool
    """Whether the move may have no room for all the due messages of its queue."""
    next_offset: int
    due_ms: int
    """The due time of the first message, or 0 if the range is only a gap."""
    chunk_id: ChunkId | None
    recalls_seen: int
    """The count when the read started, at which time it was the same for all moves in flight."""


@frozen
class _Stretch:
    """Offsets of a delay queue that have not been moved, and are in one chunk or in none."""

    first_offset: int
    next_offset: int
    stored_offset: int
    """The offset from which the messages are looked up. There are none before it."""
    chunk_id: ChunkId | None = None


@define(eq=False)
class Deliveries(Scheduler[Queue]):
    """Schedules each delay queue to be processed when its first message is due."""

    due: DueLanes = field(factory=DueLanes, init=False)
    delivered: int = field(default=0, init=False)
    rescheduled: int = field(default=0, init=False)
    dropped: int = field(default=0, init=False)
    """These three count messages since this task started."""
    _moving: dict[Queue, _DueRange] = field(factory=dict, init=False)
    """The messages that are being read or moved."""
    _unproposed_offsets: dict[Queue, int] = field(factory=dict, init=False)
    """For each queue with a move in flight, the first offset that has not been proposed yet."""
    _unapplied: dict[Queue, Move] = field(factory=dict, init=False)
    """The proposed moves that deliver messages with explicit delivery times."""
    _unreadable: PassedOver = field(factory=PassedOver, init=False)
    _paused_until_ms: int = field(default=0, init=False)
    _has_moved: bool = field(default=False, init=False)
    """Whether the last call of `start_due` started a move."""

    def all_keys(self) -> Iterable[Queue]:
        queue_ids = self.broker.state.queues.queue_ids
        return [
            (topic, queue_id) for topic in sorted(DELAY_TOPICS) for queue_id in queue_ids(topic)
        ]

    def due_ms(self, key: Queue) -> int | None:
        due_ms = self._due_ms_at(key, 0)
        if (retry_ms := self._unreadable.retry_ms(key)) is None:
            return due_ms
        return retry_ms if due_ms is None else min(due_ms, retry_ms)

    def subscribe(self) -> None:
        super().subscribe()
        self.listen(self.broker.changes.delay_queue, self.indexed)

    def role_changed(self) -> None:
        self._paused_until_ms = 0
        self._unreadable.clear()
        super().role_changed()

    def indexed(self, topic: str, queue_id: int) -> None:
        """Schedule a delay queue that has received a message, unless an earlier one is next."""
        if (topic, queue_id) not in self.due or self._unreadable.retry_ms((topic, queue_id)):
            self.schedule((topic, queue_id))

    def may_start(self) -> bool:
        return (
            super().may_start()
            and not self._pause_left_ms()
            and not self.broker.disk.is_below(COPIES_SHARE)
        )

    def pop_next(self, now_ms: int) -> Queue | None:
        """Choose among the lanes in turn, so that one with a backlog does not starve the others."""
        for due_ms, queue in self.due.heads():
            if due_ms <= now_ms and not self._must_wait(queue, due_ms):
                return self.due.pop_head(queue)
        return None

    def _must_wait(self, queue: Queue, due_ms: int) -> bool:
        """Check whether a lane's first queue could overtake earlier messages of the same topic."""
        if not is_exact_slot(*queue):
            return False
        unproposed_ms = (
            self._due_ms_at(other, offset)
            for other, offset in self._unproposed_offsets.items()
            if is_exact_slot(*other) and may_share_topics(queue, other)
        )
        return (
            any(other_ms is not None and other_ms < due_ms for other_ms in unproposed_ms)
            or any(
                head < (due_ms, queue) and may_share_topics(queue, head[1])
                for head in self.due.heads()
            )
            or self._could_overtake(queue, due_ms)
        )

    def _could_overtake(self, queue: Queue, due_ms: int) -> bool:
        """Check whether a new move for this time could be accepted after one in flight is declined.

        A recall declines all the moves for its minute that have not seen it.
        """
        recalls_count = self.broker.state.moves.recalls_count
        return any(
            move.recalls_seen < recalls_count or move.soonest_ms // MINUTE_MS < due_ms // MINUTE_MS
            for other, move in self._unapplied.items()
            if may_share_topics(queue, other)
        )

    def start_due(self) -> None:
        self._has_moved = False
        super().start_due()

    def rest_s(self) -> float:
        """Rest after a move, unless there are more messages that are already due."""
        if not self._has_moved or any(due_range.is_full for due_range in self._moving.values()):
            return 0
        is_behind = self.due and self.due.first()[0] <= self.broker.now_ms()
        return 0 if is_behind else REST_MS / 1000

    def sleep_s(self) -> float:
        if not self.may_start():
            return self._pause_left_ms() / 1000 or SLEEP_MAX_S
        for due_ms, queue in sorted(self.due.heads()):
            if not self._must_wait(queue, due_ms):
                return min(max(due_ms - self.broker.now_ms(), 0) / 1000, SLEEP_MAX_S)
        return SLEEP_MAX_S

    def _pause_left_ms(self) -> int:
        left_ms = self._paused_until_ms - self.broker.now_ms()
        # A larger value means that the clock was set back.
        return left_ms if 0 < left_ms <= PAUSE_MS else 0

    def _due_ms_at(self, queue: Queue, offset: int) -> int | None:
        """Return the due time of the next readable message from this offset on, or None."""
        if (found := self._look_up(queue, offset, 1)) is None:
            return None
        _stretch, unit = found
        if not unit:
            return self.broker.now_ms()
        return self._corrected_due_ms(queue, UNIT.unpack(unit.data)[2])

    def _look_up(self, queue: Queue, offset: int, limit: int) -> tuple[_Stretch, Units] | None:
        """Return the first readable stretch and its leading units."""
        for stretch in self._stretches(queue, offset):
            if not self._unreadable.has(queue, stretch.chunk_id):
                if stretch.stored_offset >= stretch.next_offset:
                    return stretch, Units(b"", (), stretch.next_offset)
                try:
                    units = self.broker.queues.range(*queue, stretch.stored_offset, limit)
                except ArchiveUnavailable:
                    self._unreadable.add(queue, stretch.chunk_id, self.broker.now_ms())
                else:
                    return stretch, units.before(stretch.next_offset)
        return None

    def _stretches(self, queue: Queue, offset: int) -> Iterator[_Stretch]:
        """Divide the waiting offsets from this one on. A stretch may have lost all its messages."""
        state = self.broker.state
        log_offset, end_offset = self.broker.queues.log_bounds(*queue)
        min_offset = self.broker.queues.min_offset(*queue)
        for first, end in state.moves.waiting(*queue, (offset, end_offset)):
            for span, chunk in state.archive.spans(*queue, first):
                if max(first, span.first_offset) >= min(end, log_offset):
                    break
                stop = min(span.next_offset, end, log_offset)
                yield _Stretch(first, stop, max(first, span.first_offset, min_offset), chunk.id)
                first = stop
            if first < end:
                yield _Stretch(first, end, max(first, log_offset))

    def _corrected_due_ms(self, queue: Queue, due_ms: int) -> int:
        """Return the due time, corrected if it was computed from a fast clock."""
        wait_ms = longest_wait_ms(*queue)
        return self.broker.clock.clamp_timestamp(due_ms - wait_ms) + wait_ms

    def begin(self, queue: Queue, now_ms: int) -> None:
        """Read a queue's due messages, and then propose a move for them."""
        broker = self.broker
        self._unreadable.expire(queue, broker.now_ms())
        if (found := self._look_up(queue, 0, MESSAGES_MAX)) is None:
            self.finish(queue)
            return
        stretch, units = found
        count = size = 0
        for _position, record_size, due_ms in UNIT.iter_unpack(units.data):
            size += record_size
            is_due = due_ms <= now_ms or self._corrected_due_ms(queue, due_ms) <= now_ms
            if not is_due or (count and size > BYTES_MAX):
                break
            count += 1
        if units and not count:  # The clock was set back, or the messages were moved.
            self.finish(queue)
            return
        self._has_moved = True
        first = stretch.first_offset
        if count:
            next_offset = units.offsets[count - 1] + 1
        else:  # The move only passes a gap.
            next_offset = min(stretch.next_offset, units.next_offset)
        assert first < next_offset
        self._moving[queue] = due_range = _DueRange(
            queue=queue,
            first_offset=first,
            units=units,
            count=count,
            is_full=count == MESSAGES_MAX or size > BYTES_MAX,
            next_offset=next_offset,
            due_ms=UNIT.unpack_from(units.data)[2] if count else 0,
            chunk_id=stretch.chunk_id,
            recalls_seen=broker.state.moves.recalls_count,
        )
        self._unproposed_offsets[queue] = first
        self.read(
            partial(self._read, due_range),
            partial(self._propose, due_range),
            partial(self._on_read_failed, due_range),
        )

    def _on_read_failed(self, due_range: _DueRange, error: Exception) -> None:
        """Try again later. If the log has just been trimmed, the next read uses the archive."""
        if is_unavailable := isinstance(error, ArchiveUnavailable):
            self._unreadable.add(due_range.queue, due_range.chunk_id, self.broker.now_ms())
        self._finish(due_range.queue, pause=not is_unavailable)

    def _read(self, due_range: _DueRange, *, nowait: bool) -> bytes:
        """Read the records of the due messages.

        This method blocks unless `nowait` is set, and it can run in any thread.

        **Raises** `FailStop` if the log is corrupt or cannot be read, `MessagesTrimmed` if the
        messages have just been trimmed, or `ArchiveUnavailable`.
        """
        fetched = self.broker.reader.read(
            due_range.units,
            range(due_range.count),
            messages_max=due_range.count,
            bytes_max=1 << 62,
            nowait=nowait,
        )
        return bytes(fetched.body)

    def _propose(self, due_range: _DueRange, records: bytes) -> None:
        broker = self.broker
        if not broker.leadership.leads:
            self._finish(due_range.queue)
            return
        now_ms = broker.now_ms()
        copies = MoveBuilder(machine=broker.state, now_ms=now_ms)
        copies.add_all(records)
        topic, queue_id = due_range.queue
        move = Move(
            stamped_ms=now_ms,
            topic=topic,
            queue_id=queue_id,
            first_offset=due_range.first_offset,
            next_offset=due_range.next_offset,
            soonest_ms=min(*copies.times_ms, self._earliest_due_ms()) if copies.times_ms else 0,
            latest_ms=max(copies.times_ms, default=0),
            recalls_seen=due_range.recalls_seen,
        )
        copy_count, rescheduled_count = len(copies.messages), copies.rescheduled

        def complete(outcome: object) -> None:
            if not isinstance(outcome, Declined):
                self.delivered += copy_count - rescheduled_count
                self.rescheduled += rescheduled_count
                self.dropped += due_range.count - copy_count
            self._finish(due_range.queue)

        def failed(_error: Exception) -> None:
            self._finish(due_range.queue, pause=True)

        self._unproposed_offsets[due_range.queue] = due_range.next_offset
        if copies.times_ms:
            self._unapplied[due_range.queue] = move
        payload = encode_move(move, copies.messages)
        proposer = broker.proposer
        # On an idle leader, several moves overlap instead of waiting for each other's rounds.
        submit = proposer.submit_with_round if proposer.pacer.is_busy() else proposer.submit
        submit(payload, self.guarded(complete), self.guarded(failed))
        proposer.propose_batches()

    def _earliest_due_ms(self) -> int:
        """Return the earliest due time in all queues. At least one move must be in flight."""
        moving_ms = min(due_range.due_ms for due_range in self._moving.values())
        return min(moving_ms, self.due.first()[0]) if self.due else moving_ms

    def _finish(self, queue: Queue, *, pause: bool = False) -> None:
        self._moving.pop(queue, None)
        self._unproposed_offsets.pop(queue, None)
        self._unapplied.pop(queue, None)
        if pause:
            self._paused_until_ms = self.broker.now_ms() + PAUSE_MS
        self.finish(queue)


@define(eq=False, kw_only=True)
class MoveBuilder:
    """Builds the message copies that one move will store."""

    machine: ReplicatedState
    now_ms: int
    messages: list[MessageTuple] = field(factory=list)
    rescheduled: int = 0
    times_ms: list[int] = field(factory=list)
    """The explicit delivery times of the messages that this move delivers."""

    def add_all(self, records: bytes) -> None:
        """Add copies of these concatenated records, whose bodies must be intact."""
        compiled, rest = native.compiled, memoryview(records)
        deletion, recalled = self.machine.deletions.position, self.machine.moves.recalled
        rules = (_SLOW_PATH_MARKERS, self._destination, deletion, recalled, queue_for_time)
        while rest:
            if compiled:
                size, rescheduled = compiled.copy_due_records(
                    rest, self.now_ms, rules, self.messages, self.times_ms
                )
                self.rescheduled += rescheduled
                rest = rest[size:]
            if rest:
                record = decode_record(rest)
                self.add(record)
                rest = rest[record.size :]

    def _destination(self, name: str) -> tuple[str, int, int, int] | None:
        """Return a topic's name, queue count, position of its last deletion or purge, and lane.

        The compiled code leaves the records before that position to `add`.
        """
        machine = self.machine
        if (topic := machine.topics.get(name)) is None:
            return None
        position = max(machine.deletions.position(name), machine.purges.latest_position(name))
        return topic.name, topic.queues, position, timer_lane(machine, name)

    def add(self, record: Record, *, early: bool = False) -> None:
        """Add a copy of the message, unless the message has to be dropped.

        With `early`, the copy goes to the destination topic even if its time has not come.
        """
        property_map = props.decode(record.properties)
        topic = self.machine.topics.get(property_map.get(props.REAL_TOPIC, ""))
        queue_id = property_map.get(props.REAL_QUEUE_ID, "")
        origin, position = consumed_topic(property_map), record.physical_offset
        if topic is not None and position < self.machine.purges.position(topic.name, origin):
            return
        if (
            topic is None
            or not queue_id.isdecimal()
            or position < self.machine.dropped_before(topic.name, origin)
        ):
            log.warning(
                "deliveries.dropped",
                topic=property_map.get(props.REAL_TOPIC),
                unique_id=property_map.get(props.UNIQ_KEY),
            )
            return
        deliver_ms = property_map.get(props.TIMER_OUT_MS)
        if deliver_ms is not None and self.machine.moves.recalled(
            topic.name, property_map.get(props.UNIQ_KEY, ""), int(deliver_ms)
        ):
            return
        if deliver_ms is not None and int(deliver_ms) > self.now_ms and not early:
            lane = timer_lane(self.machine, topic.name)
            self._reschedule(record, queue_for_time(int(deliver_ms), self.now_ms, lane))
            return
        if not topic.queues:
            self._reschedule(record, queue_for_level(NO_QUEUE_LEVEL, self.now_ms))
            return
        record = unpack_record(record, property_map)
        properties = record.properties
        if deliver_ms is not None:
            self.times_ms.append(int(deliver_ms))
            properties = self._properties_with_delay_times(record)
        tag = record.property(props.TAGS)
        # The topic's queue count may have been reduced since the message was sent.
        self._put(
            record,
            topic.name,
            int(queue_id) % topic.queues,
            tags_code(tag) if tag else 0,
            properties,
        )

    def _reschedule(self, record: Record, queue: DelayQueue) -> None:
        self.rescheduled += 1
        self._put(record, queue.topic, queue.queue_id, queue.due_ms, record.properties)

    def _properties_with_delay_times(self, record: Record) -> str:
        """Add the start and end times of the last delay to the properties, and return them."""
        text = props.append(
            record.properties, props.TIMER_ENQUEUE_MS, str(record.store_timestamp_ms)
        )
        text = props.append(text, props.TIMER_DEQUEUE_MS, str(self.now_ms))
        fits = len(text.encode()) <= props.PROPERTIES_SIZE_MAX
        return text if fits else record.properties

    def _put(self, record: Record, topic: str, queue_id: int, code: int, properties: str) -> None:
        copy = copy_record(
            record,
            topic,
            queue_id,
            properties.encode(),
            now_ms=self.now_ms,
            store_host=record.store_host,
            prepared_offset=record.prepared_offset,
        )
        self.messages.append((topic, queue_id, code, copy))
