"""Selects the messages that a pop takes next; the replicated state decides whether the pop gets
them.

The next offset of a group advances when a pop is applied. The next pop need not wait for that: a
*cursor* says what the next offset will be once everything proposed is applied. If that turns out
wrong, because another leader came first or an operator has reset the group, the state declines the
pop, the cursor is dropped, and the pop selects again. So cursors may be lost or wrong at any time;
that costs time, never a message.

Messages that the filter does not match are skipped. That advances the group like any pop, but is
proposed only with the next match, after a long range, or when a held pop ends.

See also: which messages may be taken (`state.pops`); waiting, reading and answering
(`pop_handler`).
"""

from collections.abc import Callable, Sequence
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.formats import UNIT, UNIT_PLACE
from dledger_py.broker.state import pops
from dledger_py.broker.state.commands.pops import next_pop_offset
from dledger_py.broker.state.pops import Claim, PopKey, PopQueue, runs_of
from dledger_py.broker.store.message_reader import Fetched, matching
from dledger_py.remoting.commands.pop import FROM_FIRST, Origin
from dledger_py.remoting.wire.message import decode_records

MessageFilter = frozenset[int] | SqlFilter | None

SCANNED_MAX: Final = 4_000
"""Index entries read for one queue at a time: a third of a millisecond. Pulls read fewer, as they
do not record how far they read."""

SKIPPED_MAX: Final = 2_000
"""A range without a match is proposed once it has so many messages."""

FILTERING_MS_MAX: Final = 5
"""Evaluation of an SQL92 expression, per queue on the event loop."""

RECHECK_MS: Final = 200
"""When to look again at a queue that has proposals in flight."""

CURSORS_MAX: Final = 100_000
"""Beyond this, cursors without proposals in flight are dropped."""


@frozen(kw_only=True)
class QueueQuery:
    """What a pop asks of one queue."""

    key: PopKey
    origin: Origin
    message_filter: MessageFilter
    init_mode: int
    ordered: bool = False
    attempt_id: str = ""


@frozen(kw_only=True)
class Selected:
    """The messages selected from one queue, and where they are."""

    key: PopKey
    origin: Origin
    claim: Claim
    units: bytes
    units_at: int
    """The offset of the first unit."""
    chosen: Sequence[int]
    """Indexes of the selected units."""
    size: int
    fetched: Fetched | None = None
    """The records, if the filter had to read them."""
    follows_failure: bool = False
    """Whether these are messages in order that were popped before and not acknowledged."""

    @property
    def offsets(self) -> list[int]:
        """The queue offsets of the selected messages."""
        return [self.units_at + number for number in self.chosen]


@frozen
class Blocked:
    """The queue is consumed in order and has messages in flight, so nothing can be taken."""

    until_ms: int


class Full(Exception):
    """So many messages are in flight that no more can be taken."""


@define(eq=False)
class Cursor:
    """The expected progress of a group in a queue."""

    next_offset: int
    """The offset that the group will go on from; valid while proposals are in flight."""
    in_flight: int = 0
    scanned_to: int = 0
    """No message before this offset matches `message_filter`."""
    message_filter: MessageFilter = None


@define(eq=False)
class PopSelection:
    """Searches queues for messages that a pop may take."""

    broker: BrokerContext
    _cursors: dict[PopKey, Cursor] = field(factory=dict, init=False)

    def select(self, query: QueueQuery, limit: int, bytes_max: int) -> Selected | Blocked | None:
        """Up to `limit` messages of a queue, with `bytes_max` altogether; the first may be larger.
        None if there are none. The result may have no messages and only advance the group.

        **Raises** `Full`; `BlockingIOError` if records have to be read from the disk first.
        """
        broker = self.broker
        queue = broker.state.pops.get(query.key)
        if broker.state.pops.count >= pops.CHECKPOINTS_MAX or (
            queue is not None and queue.in_flight >= pops.IN_FLIGHT_MAX
        ):
            raise Full
        limit = min(limit, pops.IN_FLIGHT_MAX - (queue.in_flight if queue is not None else 0))
        if queue is not None and query.ordered and queue.checkpoints:
            # Messages popped without order are in flight; order begins when they are acknowledged
            # or moved.
            return Blocked(max(queue.due_ms or 0, broker.now_ms() + RECHECK_MS))
        if queue is not None and queue.order.held:
            return self._select_released(query, queue, limit, bytes_max)
        at = self._next_offset(query.key, query.init_mode)
        _group, topic, queue_id = query.key
        end = broker.queues.next_offset(topic, queue_id)
        if at > end:
            return self._skip_to(query, end, end)
        if at == end:
            return None
        if query.ordered and self._is_in_flight(query.key):
            return Blocked(broker.now_ms() + RECHECK_MS)
        return self._select_next(query, at, end, limit, bytes_max)

    def available(self, query: QueueQuery) -> bool:
        """Whether a pop might find a message, whatever its filter is."""
        broker = self.broker
        queue = broker.state.pops.get(query.key)
        if queue is not None and query.ordered and queue.checkpoints:
            return False
        if queue is not None and queue.order.held:
            return self._blocked_until_ms(query, queue) <= broker.now_ms()
        _group, topic, queue_id = query.key
        end = broker.queues.next_offset(topic, queue_id)
        return self._next_offset(query.key, query.init_mode) != end

    def reader_for(self, query: QueueQuery) -> Callable[[], object]:
        """What a thread has to run before `select` is called again, if that raised
        `BlockingIOError`."""
        _group, topic, queue_id = query.key
        at = self._next_offset(query.key, query.init_mode)
        cursor = self._cursors.get(query.key)
        if cursor is not None and cursor.message_filter == query.message_filter:
            at = max(at, cursor.scanned_to)
        units = self.broker.queues.range(topic, queue_id, at, SCANNED_MAX)
        message_filter = query.message_filter
        assert isinstance(message_filter, SqlFilter)
        return lambda: self.broker.reader.select(units, at, message_filter.matches)

    def count_left(self, query: QueueQuery) -> int:
        """How many messages of a queue the group was not given yet."""
        _group, topic, queue_id = query.key
        end = self.broker.queues.next_offset(topic, queue_id)
        return max(0, end - self._next_offset(query.key, query.init_mode))

    def skipped(self, query: QueueQuery) -> Selected | None:
        """The range that was scanned without a match and is not proposed yet."""
        cursor = self._cursors.get(query.key)
        if cursor is None or cursor.message_filter != query.message_filter or not cursor.scanned_to:
            return None
        at = self._next_offset(query.key, query.init_mode)
        return self._skip_to(query, at, cursor.scanned_to) if at < cursor.scanned_to else None

    def mark_proposed(self, part: Selected) -> Cursor:
        """Note that these messages are proposed. Returns the cursor for `mark_completed`."""
        cursor = self._cursor(part.key)
        cursor.next_offset = part.claim.next_offset
        cursor.in_flight += 1
        cursor.scanned_to = 0
        return cursor

    def mark_completed(self, part: Selected, cursor: Cursor, *, taken: bool) -> None:
        """Note that the proposal was applied. If it was declined or lost, the cursor is dropped."""
        cursor.in_flight -= 1
        over = not taken or (cursor.in_flight <= 0 and not cursor.scanned_to)
        if over and self._cursors.get(part.key) is cursor:
            del self._cursors[part.key]

    def forget(self) -> None:
        """Drop all cursors, as another member leads or has led."""
        self._cursors.clear()

    def _next_offset(self, key: PopKey, init_mode: int) -> int:
        """The offset that the next pop begins at. It is beyond the end if the queue was created
        anew."""
        broker = self.broker
        _group, topic, queue_id = key
        first = broker.queues.min_offset(topic, queue_id)
        cursor = self._cursors.get(key)
        if cursor is not None and cursor.in_flight > 0:
            return max(cursor.next_offset, first)
        stands = next_pop_offset(broker.state, key)
        if stands is None:
            # As for pulls, a group begins with the first message of a queue that still has all its
            # messages.
            begins_at = broker.state.deletions.first_offset(topic, queue_id)
            if init_mode == FROM_FIRST or first == begins_at:
                return first
            return max(first, broker.queues.next_offset(topic, queue_id) - 1)
        return max(stands, first)

    def _is_in_flight(self, key: PopKey) -> bool:
        cursor = self._cursors.get(key)
        return cursor is not None and cursor.in_flight > 0

    def _cursor(self, key: PopKey) -> Cursor:
        cursor = self._cursors.get(key)
        if cursor is None:
            if len(self._cursors) >= CURSORS_MAX:
                self._cursors = {k: c for k, c in self._cursors.items() if c.in_flight > 0}
            cursor = self._cursors[key] = Cursor(0)
        return cursor

    def _skip_to(self, query: QueueQuery, first: int, following: int) -> Selected:
        _group, topic, queue_id = query.key
        claim = Claim(
            topic=topic, queue_id=queue_id, first_offset=first, next_offset=following, runs=()
        )
        return Selected(
            key=query.key,
            origin=query.origin,
            claim=claim,
            units=b"",
            units_at=first,
            chosen=(),
            size=0,
        )

    def _select_next(
        self, query: QueueQuery, at: int, end: int, limit: int, bytes_max: int
    ) -> Selected | None:
        """Select messages that the group was not given yet."""
        _group, topic, queue_id = query.key
        cursor = self._cursors.get(query.key)
        scanned_to = at
        if (
            cursor is not None
            and cursor.message_filter == query.message_filter
            and at <= cursor.scanned_to <= end
        ):
            scanned_to = cursor.scanned_to
        if scanned_to == end:
            return None
        some = limit if query.message_filter is None else SCANNED_MAX
        units = self.broker.queues.range(topic, queue_id, scanned_to, some)
        chosen, following, fetched = self._matching(
            query.message_filter, units, scanned_to, limit, bytes_max
        )
        if not chosen:
            is_retry = query.origin is not Origin.TOPIC  # the end of a wait does not skip these
            if following < end or following - at >= SKIPPED_MAX or is_retry:
                return self._skip_to(query, at, following)
            cursor = self._cursor(query.key)
            cursor.scanned_to, cursor.message_filter = following, query.message_filter
            return None
        offsets = [scanned_to + number for number in chosen]
        claim = Claim(
            topic=topic,
            queue_id=queue_id,
            first_offset=at,
            next_offset=following,
            runs=runs_of(offsets),
        )
        return Selected(
            key=query.key,
            origin=query.origin,
            claim=claim,
            units=units,
            units_at=scanned_to,
            chosen=chosen,
            size=_size(units, chosen),
            fetched=fetched,
        )

    def _matching(
        self, message_filter: MessageFilter, units: bytes, at: int, limit: int, bytes_max: int
    ) -> tuple[Sequence[int], int, Fetched | None]:
        """The indexes of the units that match, within the limits; the offset to go on from; the
        records, if they were read."""
        broker = self.broker
        if isinstance(message_filter, SqlFilter):
            until_ms = broker.monotonic_ms() + FILTERING_MS_MAX
            fetched = broker.reader.select(
                units,
                at,
                message_filter.matches,
                messages_max=limit,
                bytes_max=bytes_max,
                is_enough=lambda: broker.monotonic_ms() >= until_ms,
                nowait=True,
            )
            numbers = [record.queue_offset - at for record in decode_records(fetched.body)]
            return numbers, fetched.next_offset, fetched
        numbers = list(matching(units, message_filter))
        chosen = _within(units, numbers, limit, bytes_max)
        if len(chosen) < len(numbers):
            return chosen, at + chosen[-1] + 1, None
        return chosen, at + len(units) // UNIT.size, None

    def _select_released(
        self, query: QueueQuery, queue: PopQueue, limit: int, bytes_max: int
    ) -> Selected | Blocked | None:
        """Select messages that were popped in order and may be popped again."""
        broker = self.broker
        until_ms = self._blocked_until_ms(query, queue)
        if self._is_in_flight(query.key):
            return Blocked(max(until_ms, broker.now_ms() + RECHECK_MS))
        if until_ms > broker.now_ms():
            return Blocked(until_ms)
        _group, topic, queue_id = query.key
        held = tuple(queue.order.held)[:limit]
        first = held[0]
        units = broker.queues.range(topic, queue_id, first, held[-1] - first + 1)
        chosen = _within(units, [offset - first for offset in held], limit, bytes_max)
        taken = [first + number for number in chosen]
        claim = Claim(
            topic=topic,
            queue_id=queue_id,
            first_offset=first,
            next_offset=taken[-1] + 1,
            runs=runs_of(taken),
        )
        return Selected(
            key=query.key,
            origin=query.origin,
            claim=claim,
            units=units,
            units_at=first,
            chosen=chosen,
            size=_size(units, chosen),
            follows_failure=until_ms > 0,  # 0 if the pop is repeated with the same attempt id
        )

    def _blocked_until_ms(self, query: QueueQuery, queue: PopQueue) -> int:
        if query.attempt_id and query.ordered and query.attempt_id == queue.order.attempt_id:
            return 0
        return queue.order.blocked_until_ms()


def _within(units: bytes, numbers: Sequence[int], limit: int, bytes_max: int) -> Sequence[int]:
    """The first units that fit the limits, at least one."""
    chosen: list[int] = []
    total = 0
    for number in numbers[:limit]:
        total += UNIT_PLACE.unpack_from(units, number * UNIT.size)[1]
        if chosen and total > bytes_max:
            break
        chosen.append(number)
    return chosen


def _size(units: bytes, chosen: Sequence[int]) -> int:
    return sum(UNIT_PLACE.unpack_from(units, number * UNIT.size)[1] for number in chosen)
