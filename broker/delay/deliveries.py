"""Delivers delayed messages: the leader moves them to their topics when they are due.

Waiting messages are stored in the queues of the waiting topics, like all messages; memory holds
only the due time of the first message of each such queue. When that is due, the first messages of
the queue are read, encoded for their own topics, and proposed as one `MoveMessages`. One entry of a
queue is in flight at a time. Millions of waiting messages take no memory, a queue some hundred
bytes.

A message that has further to wait moves on to its next waiting queue (`state.timer_wheel`). A
message is dropped if it was recalled, if its topic was deleted since, even if a topic of that name
exists again, or if it names no topic.

Invariants:
- This task remembers nothing; a new leader derives everything from the replicated state. A move
  that was declined, or whose outcome is unknown, is derived again, not repeated.
- Messages with a delivery time of their own are delivered in the order of those times, however slow
  log and disk are: a queue waits while an earlier one is being read or has more to move.

See also: why no message is moved twice (`state.moves`); why the log is kept for waiting messages
(`retention`, which asks `first_needed_position`).
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

import structlog
from attrs import define, field, frozen

from dledger_py.broker.delay.waiting_records import unpacked
from dledger_py.broker.errors import MessagesGone
from dledger_py.broker.formats import UNIT, UNIT_PLACE
from dledger_py.broker.leadership.scheduler import Scheduler
from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.state.timer_wheel import WAITING_TOPICS, is_exact, longest_wait_ms, until
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_records, tags_code

log = structlog.get_logger()

MESSAGES_MAX: Final = 512
"""Of one entry; as many as the put batch has."""

BYTES_MAX: Final = 256 * 1024

PAUSE_MS: Final = 100
"""Before anything is moved after a move was refused, as the same reason refuses all moves."""

Queue = tuple[str, int]


@frozen(kw_only=True)
class DeliveryStatistics:
    """For metrics; counted since this process began."""

    delivered: int
    moved_on: int
    dropped: int
    waiting_queues: int


@frozen
class _Due:
    """The messages of a waiting queue that are due."""

    queue: Queue
    first_offset: int
    units: bytes
    next_offset: int


@define(eq=False)
class Deliveries(Scheduler[Queue]):
    """Schedules each waiting queue for the time of its first message."""

    delivered: int = field(default=0, init=False)
    moved_on: int = field(default=0, init=False)
    dropped: int = field(default=0, init=False)
    _unproposed: dict[Queue, int] = field(factory=dict, init=False)
    """By queue with a move in flight: the first offset that is not proposed yet."""
    _paused_until_ms: int = field(default=0, init=False)

    def all_keys(self) -> Iterable[Queue]:
        written = self.broker.state.queues.written
        return [(topic, each) for topic in sorted(WAITING_TOPICS) for each in written(topic)]

    def due_ms(self, key: Queue) -> int | None:
        return self._due_ms_at(key, self.broker.state.moves.cursor(*key))

    def role_changed(self) -> None:
        self._paused_until_ms = 0
        super().role_changed()

    def indexed(self, topic: str, queue_id: int) -> None:
        """A message was added to a waiting queue, behind those that it has."""
        if (topic, queue_id) not in self.due:
            self.schedule((topic, queue_id))

    def first_needed_position(self) -> int | None:
        """The log position of the first waiting message; None if there is none."""
        broker = self.broker
        positions = []
        for topic in WAITING_TOPICS:
            for queue_id in broker.state.queues.written(topic):
                cursor = broker.state.moves.cursor(topic, queue_id)
                unit = broker.queues.range(topic, queue_id, cursor, 1)
                if unit:
                    positions.append(UNIT_PLACE.unpack(unit)[0])
        return min(positions, default=None)

    def statistics(self) -> DeliveryStatistics:
        """Counts."""
        return DeliveryStatistics(
            delivered=self.delivered,
            moved_on=self.moved_on,
            dropped=self.dropped,
            waiting_queues=len(self.due),
        )

    def may_start(self) -> bool:
        """Not in a pause, and not before an earlier message of a queue in flight."""
        if not super().may_start() or self._pause_left_ms():
            return False
        due_ms, queue = self.due.first()
        others_ms = (
            self._due_ms_at(other, offset)
            for other, offset in self._unproposed.items()
            if is_exact(*other)
        )
        return not is_exact(*queue) or all(each is None or each >= due_ms for each in others_ms)

    def sleep_s(self) -> float:
        return self._pause_left_ms() / 1000 or super().sleep_s()

    def _pause_left_ms(self) -> int:
        left_ms = self._paused_until_ms - self.broker.now_ms()
        return left_ms if 0 < left_ms <= PAUSE_MS else 0  # more: the clock was set back

    def _due_ms_at(self, queue: Queue, offset: int) -> int | None:
        """When the message at this offset is due; None if there is none."""
        unit = self.broker.queues.range(*queue, offset, 1)
        if not unit:
            return None
        due_ms: int = UNIT.unpack(unit)[2]
        return self._corrected(queue, due_ms)

    def _corrected(self, queue: Queue, due_ms: int) -> int:
        """A due time, brought forward if a clock that was ahead has computed it."""
        wait_ms = longest_wait_ms(*queue)
        return self.broker.clock.not_in_future(due_ms - wait_ms) + wait_ms

    def begin(self, queue: Queue, now_ms: int) -> None:
        """Read the messages of a queue that are due, then propose to move them."""
        broker = self.broker
        first = broker.state.moves.cursor(*queue)
        units = broker.queues.range(*queue, first, MESSAGES_MAX)
        count = size = 0
        for _position, bytes_, due_ms in UNIT.iter_unpack(units):
            size += bytes_
            is_due = due_ms <= now_ms or self._corrected(queue, due_ms) <= now_ms
            if not is_due or (count and size > BYTES_MAX):
                break
            count += 1
        if not count:  # the clock was set back, or this member moved them when it led before
            self.finish(queue)
            return
        part = _Due(queue, first, units[: count * UNIT.size], first + count)
        self._unproposed[queue] = first
        broker.cold_reads.read(
            partial(self._read, part),
            partial(self._propose, part),
            lambda _error: self._finish(queue, pause=True),
        )

    def _read(self, part: _Due, *, nowait: bool) -> list[Record]:
        """**Blocks** unless `nowait`; may run in any thread. **Raises** `FailStop`."""
        chosen = range(len(part.units) // UNIT.size)
        try:
            fetched = self.broker.reader.read(
                part.units,
                part.first_offset,
                chosen,
                messages_max=len(chosen),
                bytes_max=1 << 62,
                nowait=nowait,
            )
        except MessagesGone:
            log.exception("deliveries.gone", queue=part.queue, offset=part.first_offset)
            return []
        return decode_records(fetched.body)

    def _propose(self, part: _Due, found: list[Record]) -> None:
        broker = self.broker
        if not broker.leadership.leads:
            self._finish(part.queue)
            return
        now_ms = broker.now_ms()
        copies = _Copies(machine=broker.state, now_ms=now_ms)
        for record in found:
            copies.add(record)
        topic, queue_id = part.queue
        move = Move(
            stamped_ms=now_ms,
            topic=topic,
            queue_id=queue_id,
            first_offset=part.first_offset,
            next_offset=part.next_offset,
            soonest_ms=min(copies.times_ms, default=0),
            latest_ms=max(copies.times_ms, default=0),
            recalls_seen=broker.state.moves.recalls_count,
        )
        put, moved_on = len(copies.messages), copies.moved_on

        def complete(outcome: object) -> None:
            if not isinstance(outcome, Declined):
                self.delivered += put - moved_on
                self.moved_on += moved_on
                self.dropped += part.next_offset - part.first_offset - put
            self._finish(part.queue)

        def failed(_error: Exception) -> None:
            self._finish(part.queue, pause=True)

        self._unproposed[part.queue] = part.next_offset
        broker.proposer.submit(encode_move(move, copies.messages), complete, failed)

    def _finish(self, queue: Queue, *, pause: bool = False) -> None:
        self._unproposed.pop(queue, None)
        if pause:
            self._paused_until_ms = self.broker.now_ms() + PAUSE_MS
        self.finish(queue)


@define(eq=False, kw_only=True)
class _Copies:
    """The messages of one move, as they are stored once more."""

    machine: ReplicatedState
    now_ms: int
    messages: list[Message] = field(factory=list)
    moved_on: int = 0
    times_ms: list[int] = field(factory=list)
    """The delivery times of those that are delivered and had one of their own."""

    def add(self, record: Record) -> None:
        """Add a message, unless it is dropped."""
        parsed = props.decode(record.properties)
        topic = self.machine.topics.get(parsed.get(props.REAL_TOPIC, ""))
        queue_id = parsed.get(props.REAL_QUEUE_ID, "")
        deletions, position = self.machine.deletions, record.physical_offset
        if (
            topic is None
            or not topic.queues
            or not queue_id.isdecimal()
            or deletions.is_void(topic.name, position)
            or deletions.is_void(parsed.get(props.RETRY_TOPIC, ""), position)
        ):
            log.warning(
                "deliveries.dropped",
                topic=parsed.get(props.REAL_TOPIC),
                unique_id=parsed.get(props.UNIQ_KEY),
            )
            return
        deliver_ms = parsed.get(props.TIMER_OUT_MS)
        if deliver_ms is not None and self.machine.moves.recalled(
            topic.name, parsed.get(props.UNIQ_KEY, ""), int(deliver_ms)
        ):
            return
        if deliver_ms is not None and int(deliver_ms) > self.now_ms:
            waiting = until(int(deliver_ms), self.now_ms)
            self.moved_on += 1
            self._put(record, waiting.topic, waiting.queue_id, waiting.due_ms, record.properties)
            return
        record = unpacked(record, parsed)
        properties = record.properties
        if deliver_ms is not None:
            self.times_ms.append(int(deliver_ms))
            properties = self._with_times(record)
        tag = record.property(props.TAGS)
        # The topic may have fewer queues by now.
        self._put(
            record,
            topic.name,
            int(queue_id) % topic.queues,
            tags_code(tag) if tag else 0,
            properties,
        )

    def _with_times(self, record: Record) -> str:
        """Its properties, with the begin and end of its last wait, which consumers may read."""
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
