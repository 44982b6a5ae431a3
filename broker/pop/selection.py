"""Selects the messages for a pop. The state machine then decides whether the pop gets them.

A consumer group's next offset advances when a pop is applied, but another pop may be proposed
before that happens. A *cursor* predicts the next offset after all proposals have been applied. The
prediction can be wrong, for example because another leader wrote to the log first or an operator
reset the group. In that case the state machine declines the pop, the cursor is dropped, and the
selection is repeated. A lost or incorrect cursor therefore costs time, but never loses a message.

Messages that do not match the filter are skipped. Skipping advances the consumer group's offset
just as a pop does. However, the broker defers proposing a skip until a message matches, many
messages have been skipped, or a suspended pop finishes.

See also: `state.pops` defines which messages can be leased. `operation` suspends pops, reads the
messages and sends the response.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, islice, takewhile
from typing import Final

from attrs import define, evolve, field

from dledger_py.actors import Chore
from dledger_py.broker.consume.reserved_messages import RESERVED_RECHECK_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.pop.handovers import handover, needs_early_move, needs_handover
from dledger_py.broker.pop.keyed_selection import KeyedSelection, admission_room, deliverable_prefix
from dledger_py.broker.pop.other_tags import OwnMessages
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.pop.running_keys import RunningKeys, running_keys
from dledger_py.broker.pop.selected import (
    NO_OFFSETS,
    RECHECK_MS,
    Cursor,
    InFlightLimitReached,
    QueueBlocked,
    QueueQuery,
    SelectedMessages,
    Span,
    index_of,
    leading_offsets,
    next_message,
    pick,
    skip_to,
    spans_of,
    unit_sizes,
)
from dledger_py.broker.pop.single_keys import SingleKeys
from dledger_py.broker.pop.turns import Turns
from dledger_py.broker.pop.waiting_keys import WaitingKeys
from dledger_py.broker.state import pops
from dledger_py.broker.state.commands.pops import next_admitted_offset, next_pop_offset
from dledger_py.broker.state.feature_level import FAIR_POPS
from dledger_py.broker.state.lease_requests import (
    DeferringLeaseRequest,
    KeyedLeaseRequest,
    LeaseRequest,
    offsets_to_runs,
)
from dledger_py.broker.state.mode_changes import blocking_lock
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.state.positions import history_end
from dledger_py.broker.store.message_reader import FetchedRecords, MessageReader, matching_indexes
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX
from dledger_py.remoting.commands.pop import BATCH_BYTES_MAX, FROM_FIRST, Origin
from dledger_py.remoting.wire.message import decode_records

SCANNED_MAX: Final = 4_000
"""The number of index entries to read from a queue at a time. Each read takes about 0.3 ms.

Pulls read fewer entries, because the broker does not remember how far a pull has scanned.
"""

SKIPPED_MESSAGES_MAX: Final = 2_000
"""A skip is proposed after this many consecutive non-matching messages."""

FILTERING_MS_MAX: Final = 5
"""How long an SQL92 filter may run on the event loop for each queue."""

OFFSET_SPREAD_MAX: Final = 8 * BATCH_BYTES_MAX
"""How far apart the offsets of a lease request may be, so that one bitmap can acknowledge them."""

CURSORS_MAX: Final = 100_000
"""The maximum number of cursors. At this limit, cursors without proposals in flight are dropped."""


@define(eq=False)
class PopSelection:
    """Searches queues for messages that a pop can lease."""

    broker: BrokerContext
    redelivery: Chore[Redelivery]
    own_messages: OwnMessages = field(factory=OwnMessages, init=False)
    _cursors: dict[GroupQueue, Cursor] = field(factory=dict, init=False)
    _proposals: dict[tuple[str, str], list[SelectedMessages]] = field(factory=dict, init=False)
    """The lease requests in flight, by group and topic, even if their cursor has been dropped."""
    _awaited: set[GroupQueue] = field(factory=set, init=False)
    """The queues in which a pop waits for another consumer to take a reserved message."""
    _turns: Turns = field(factory=Turns, init=False)
    _single_keys: SingleKeys = field(factory=SingleKeys, init=False)

    def select(
        self, query: QueueQuery, limit: int, bytes_max: int
    ) -> SelectedMessages | QueueBlocked | None:
        """Select up to `limit` messages from a queue, or return None if there are none.

        The total size is at most `bytes_max`, unless the first message alone is larger. The
        selection may be empty, in which case it only advances the consumer group's offset.

        **Raises** `InFlightLimitReached` if too many messages are in flight, `BlockingIOError`
        if records must be read first, or `ArchiveUnavailable`.
        """
        broker, (group, topic, _queue_id) = self.broker, query.group_queue
        queue = broker.state.pops.get(query.group_queue)
        if query.ordered:
            if until_ms := self._locked_until_ms(query):
                return QueueBlocked(until_ms)
            self._record_kind_of_order(query, queue)
        if not broker.state.pops.has_room(group, broker.state):
            broker.limits.record("pops_in_flight", f"group {group}")
            raise InFlightLimitReached
        may_be_fair = self._may_be_fair(query, queue)
        in_flight = (
            0 if queue is None else queue.unordered_count if may_be_fair else queue.in_flight
        )
        if query.fair and in_flight > pops.IN_FLIGHT_MAX // 2:
            # Otherwise, the postponed messages of one key could take the room of the others.
            self.redelivery.current.move_early(query.group_queue)
        if in_flight >= pops.IN_FLIGHT_MAX:
            broker.limits.record("messages_in_flight_per_queue", f"group {group}")
            raise InFlightLimitReached
        limit = min(limit, pops.IN_FLIGHT_MAX - in_flight)
        if queue is not None and query.ordered and queue.checkpoints:
            # Messages from unordered pops are in flight. Ordered consumption starts once they have
            # been acknowledged or redelivered.
            return QueueBlocked(broker.now_ms() + RECHECK_MS)
        if self._is_keyed(query, queue):
            return self._select_keyed(query, queue, limit, bytes_max)
        if topic.startswith(QUEUE_NAME_PREFIX) and (skip := self._skip_trimmed_lite(query)):
            return skip
        if may_be_fair:
            query = query._replace(fair=query.fair and not (query.other_tags or query.reserved))
            if self._needs_turns(query, queue, limit):
                return self._keyed_selection(query, queue, limit).select(bytes_max)
        elif queue is not None and queue.order.is_active:
            return self._select_released(query, queue, limit, bytes_max)
        offset, end = self._remaining(query)
        if offset > end:
            return skip_to(query, end, end)
        if offset == end and not query.expects_message:
            return None
        if self._must_wait_for_proposals(query):
            return QueueBlocked(broker.now_ms() + RECHECK_MS)
        if offset == end:
            return next_message(query, end)
        if not query.has_suspects:
            return self._select_next(query, offset, end, limit, bytes_max)
        part = self._select_next(query, offset, end, 1, bytes_max)
        return part and evolve(part, is_suspect=part.count > 0)

    def peek(
        self, query: QueueQuery, limit: int, bytes_max: int
    ) -> SelectedMessages | QueueBlocked | None:
        """Like `select`, but look past a gap in the archive, which a pop would skip first."""
        part = self.select(query, limit, bytes_max)
        if (
            isinstance(part, SelectedMessages)
            and not part.lease_request.runs
            and not query.group_queue[1].startswith(QUEUE_NAME_PREFIX)
        ):
            offset, end = part.lease_request.next_offset, self._remaining(query)[1]
            if offset < end:
                return self._select_next(query, offset, end, limit, bytes_max)
        return part

    def unblock(self, query: QueueQuery) -> SelectedMessages | None:
        """Act on retries from another kind of pop, and return a handover if one is needed."""
        broker, queue = self.broker, self.broker.state.pops.get(query.group_queue)
        if queue is None or self._is_in_flight(query.group_queue):
            return None
        if query.ordered and self._locked_until_ms(query):
            return None
        if needs_early_move(broker, query, queue):
            self.redelivery.current.move_early(query.group_queue)
        if needs_handover(broker, query, queue):
            return handover(broker.queues, query, queue)
        return None

    def running_keys(self, query: QueueQuery) -> RunningKeys | None:
        """Return the keys that an ordered pop must leave, because other queues are running them."""
        return running_keys(self.broker, query.group_queue, self._proposals)

    def available_at_ms(self, query: QueueQuery) -> float:
        """Return 0 if a pop might find a message, ignoring its filter.

        Otherwise, return when the queue's ordered messages are unblocked, or infinity.
        """
        if query.ordered and (locked_until_ms := self._locked_until_ms(query)):
            return locked_until_ms
        broker = self.broker
        queue = broker.state.pops.get(query.group_queue)
        if queue and (
            needs_handover(broker, query, queue) or needs_early_move(broker, query, queue)
        ):
            return 0  # Only a pop on the leader can unblock the queue.
        if queue is not None and query.ordered and queue.checkpoints:
            return broker.now_ms() + RECHECK_MS  # Nothing announces their end.
        until_ms = math.inf
        if queue is not None and queue.order.is_active:
            until_ms = self.blocked_until_ms(query)
            if until_ms <= broker.now_ms():
                return 0
            if (
                not self._is_keyed(query, queue)
                or admission_room(broker.state.pops, query.group_queue[0], queue.order) <= 0
            ):
                return until_ms
        offset, end = self._remaining(query)
        return until_ms if offset == end else 0

    def blocked_until_ms(self, query: QueueQuery) -> float:
        """Return when an ordered queue's unacknowledged messages can next be popped.

        The result is 0 if the query repeats an earlier pop, and infinity if there are no such
        messages.
        """
        queue = self.broker.state.pops.get(query.group_queue)
        if queue is None or not queue.order.is_active:
            return math.inf
        order = queue.order
        if not self._is_keyed(query, queue):
            is_retry = query.ordered and order.is_retry(query.attempt_id)
            return 0 if is_retry else order.blocked_until_ms()
        indexes = order.indexes()
        if indexes.drained or indexes.attempt_id.keys_with(query.attempt_id):
            return 0
        return indexes.unblock_ms.lowest()

    def loader_for(
        self, query: QueueQuery, reader: MessageReader, limit: int
    ) -> Callable[[], object]:
        """Return a function that loads the uncached records that `select` needs.

        Run the function in a worker thread before calling `select` again with this reader.
        """
        _group, topic, queue_id = query.group_queue
        offset = self._next_offset(query)
        queue = self.broker.state.pops.get(query.group_queue)
        message_filter = query.message_filter
        if (
            query.keyed
            or (queue is not None and queue.order.deferred)
            or not isinstance(message_filter, SqlFilter)
            or (self._may_be_fair(query, queue) and self._needs_turns(query, queue, limit))
        ):
            return self._keyed_selection(query, queue, limit).loader(reader)
        cursor = self._cursors.get(query.group_queue)
        if cursor is not None:
            offset = cursor.scan_start(offset, query.message_filter)
        units = self.broker.queues.range(topic, queue_id, offset, SCANNED_MAX)
        return lambda: reader.select(units, message_filter.matches, messages_max=limit)

    def count_left(self, query: QueueQuery) -> int:
        """Count the messages in a queue that have not been delivered to the consumer group yet."""
        offset, end = self._remaining(query)
        if offset >= end:
            return 0
        return self.broker.state.queues.gaps(*query.group_queue[1:]).count(offset, end)

    def skipped(self, query: QueueQuery) -> SelectedMessages | None:
        """Return a lease request that skips the non-matching messages scanned so far, if any."""
        cursor = self._cursors.get(query.group_queue)
        if cursor is None or not cursor.unmatched:
            return None
        offset = self._next_offset(query)
        scanned_to = cursor.scan_start(offset, query.message_filter)
        return skip_to(query, offset, scanned_to) if offset < scanned_to else None

    def wait_at_reserved(self, group_queue: GroupQueue) -> QueueBlocked:
        """Arrange to wake a queue's pops when one of them has made progress."""
        if len(self._awaited) >= CURSORS_MAX:
            self._awaited.clear()
        self._awaited.add(group_queue)
        return QueueBlocked(self.broker.now_ms() + RESERVED_RECHECK_MS)

    def mark_proposed(self, part: SelectedMessages) -> Cursor:
        """Record that these messages have been proposed. Return the cursor for `mark_completed`."""
        cursor = self._cursor(part.group_queue)
        cursor.next_offset = part.lease_request.next_offset
        cursor.proposed.append(part)
        self._proposals.setdefault(part.group_queue[:2], []).append(part)
        cursor.unmatched = NO_OFFSETS
        if part.served:
            end = self.broker.queues.next_offset(*part.group_queue[1:])
            self._turns.record(part.group_queue, part.served, end - 1)
        return cursor

    def mark_completed(self, part: SelectedMessages, cursor: Cursor, *, succeeded: bool) -> None:
        """Record a proposal's completion. If the proposal was declined or lost, drop the cursor."""
        cursor.proposed.remove(part)
        (proposals := self._proposals[part.group_queue[:2]]).remove(part)
        if not proposals:
            del self._proposals[part.group_queue[:2]]
        is_obsolete = not succeeded or not (cursor.proposed or cursor.unmatched)
        if is_obsolete and self._cursors.get(part.group_queue) is cursor:
            del self._cursors[part.group_queue]
        if isinstance(part.lease_request, KeyedLeaseRequest) and not cursor.proposed:
            # Other pops may have skipped the keys of the lease requests while they were in flight.
            self.broker.held_pops.wake_unblocked(*part.group_queue)
        elif part.group_queue in self._awaited:
            self._awaited.remove(part.group_queue)
            self.broker.held_pops.wake_unblocked(*part.group_queue)

    def forget(self) -> None:
        """Drop all cursors after a leader change."""
        self._cursors.clear()
        self.broker.queues_popped_whole.clear()

    def _locked_until_ms(self, query: QueueQuery) -> int:
        """Return when a push consumer's lock on the queue expires, or 0 if a pop may be proposed.

        A lock from a fast clock does not count, because only a declined pop would shorten it.
        """
        state = self.broker.state
        if state.locks.get(*query.group_queue) is None:  # Most pops need not read the clock.
            return 0
        now_ms = self.broker.now_ms()
        lock = blocking_lock(state, query.group_queue, now_ms)
        return lock.until_ms if lock and lock.renewed_ms <= now_ms else 0

    def _record_kind_of_order(self, query: QueueQuery, queue: PopQueue | None) -> None:
        queues = self.broker.queues_popped_whole
        if query.keyed or queue is None or not queue.order.by_key:
            queues.discard(query.group_queue)
            return
        if len(queues) >= CURSORS_MAX:
            queues.clear()
        queues.add(query.group_queue)

    @staticmethod
    def _is_keyed(query: QueueQuery, queue: PopQueue | None) -> bool:
        return query.keyed and (queue is None or queue.allows_keyed_pops)

    def _may_be_fair(self, query: QueueQuery, queue: PopQueue | None) -> bool:
        """Check whether an unordered pop wants turns, or may find messages that wait for theirs."""
        if query.ordered or query.has_suspects:
            return False
        proposed = self._proposed(query.group_queue)
        return (
            (
                query.fair
                or bool(queue and queue.order.is_active)
                or any(p.is_fair for p in proposed)
            )
            and self.broker.state.feature_level.has(FAIR_POPS)
            and (queue is None or queue.allows_fair_pops)
            and not any(type(part.lease_request) is DeferringLeaseRequest for part in proposed)
        )

    def _needs_turns(self, query: QueueQuery, queue: PopQueue | None, limit: int) -> bool:
        """Check whether a pop that `_may_be_fair` must choose among the keys of a queue.

        Any unordered pop first receives the messages that earlier pops have admitted or deferred.
        """
        if WaitingKeys.predict(queue or PopQueue(0), self._proposed(query.group_queue)):
            return True
        if not query.fair:
            return False
        offset, end = self._remaining(query)
        return end - offset > limit and not self._single_keys.has_one_key(
            self.broker, query.group_queue, offset, end
        )

    def _proposed(self, group_queue: GroupQueue) -> Sequence[SelectedMessages]:
        cursor = self._cursors.get(group_queue)
        return () if cursor is None else cursor.proposed

    def _next_offset(self, query: QueueQuery) -> int:
        return self._remaining(query)[0]

    def _remaining(self, query: QueueQuery) -> tuple[int, int]:
        """Return the offset at which the next pop starts, and the end of the queue.

        The offset can be past the end if the queue was re-created. The end includes a message that
        is not stored yet if this group has leased it early.
        """
        broker, group_queue = self.broker, query.group_queue
        _group, topic, queue_id = group_queue
        if topic.startswith(QUEUE_NAME_PREFIX):
            first, end = 0, broker.lite_index.next_offset(topic, queue_id)
        else:
            first, end = broker.queues.bounds(topic, queue_id)
        cursor = self._cursors.get(group_queue)
        if cursor is not None and cursor.proposed:
            if cursor.proposed[-1].is_early:
                end = max(end, cursor.next_offset)
            return max(cursor.next_offset, first), end
        if query.keyed and self._is_keyed(query, broker.state.pops.get(group_queue)):
            offset = next_admitted_offset(broker.state, group_queue)
        else:
            offset = next_pop_offset(broker.state, group_queue)
        if offset is None:
            start = (
                None if query.init_mode == FROM_FIRST else history_end(broker.state, *group_queue)
            )
            # As in RocketMQ, a group that skips the history still receives its last message.
            offset = first if start is None else start - 1
        return max(offset, first), end

    def _is_in_flight(self, group_queue: GroupQueue) -> bool:
        cursor = self._cursors.get(group_queue)
        return cursor is not None and bool(cursor.proposed)

    def _must_wait_for_proposals(self, query: QueueQuery) -> bool:
        """Check whether a pop that is not keyed must wait for the queue's lease requests in flight.

        A batch proposes its keyed lease requests last. If an unordered lease request overtook one
        of them, a group that has no offset yet would start after the keyed lease request's
        messages.
        """
        cursor = self._cursors.get(query.group_queue)
        if cursor is None or not cursor.proposed:
            return False
        return query.ordered or type(cursor.proposed[-1].lease_request) is DeferringLeaseRequest

    def _cursor(self, group_queue: GroupQueue) -> Cursor:
        cursor = self._cursors.get(group_queue)
        if cursor is None:
            if len(self._cursors) >= CURSORS_MAX:
                self._cursors = {
                    other_queue: other
                    for other_queue, other in self._cursors.items()
                    if other.proposed
                }
            cursor = self._cursors[group_queue] = Cursor(0)
        return cursor

    def _skip_trimmed_lite(self, query: QueueQuery) -> SelectedMessages | QueueBlocked | None:
        """Return a lease request that skips a lite topic's trimmed messages, if the group has to.

        The replicated state does not know the first offset of a lite topic, so trimming the log
        cannot move the group's offset.
        """
        if self._is_in_flight(query.group_queue):
            return None
        if self.broker.now_ms() < (until_ms := self.blocked_until_ms(query)) < math.inf:
            return QueueBlocked(int(until_ms))
        index, (_group, topic, queue_id) = self.broker.lite_index, query.group_queue
        offset, end = self._remaining(query)
        if offset >= end or index.range(topic, queue_id, offset, 1):
            return None
        return skip_to(query, offset, index.min_offset(topic, queue_id, offset))

    def _select_keyed(
        self, query: QueueQuery, queue: PopQueue | None, limit: int, bytes_max: int
    ) -> SelectedMessages | QueueBlocked | None:
        offset, end = self._remaining(query)
        if offset > end:
            return skip_to(query, end, end)
        now_ms = self.broker.now_ms()
        if offset == end and (until_ms := self.blocked_until_ms(query)) > now_ms:
            # Each change wakes every waiting pop, and most find no new message and no free key.
            if self._is_in_flight(query.group_queue):
                until_ms = min(until_ms, now_ms + RECHECK_MS)
            return QueueBlocked(int(until_ms)) if until_ms < math.inf else None
        return self._keyed_selection(query, queue, limit).select(bytes_max)

    def _keyed_selection(
        self, query: QueueQuery, queue: PopQueue | None, limit: int
    ) -> KeyedSelection:
        proposed = self._proposed(query.group_queue)
        is_refill_only = queue is not None and not self._is_keyed(query, queue) and not proposed
        return KeyedSelection(
            broker=self.broker,
            query=query,
            waiting=WaitingKeys.predict(queue or PopQueue(0), proposed),
            turns=self._turns.of(query.group_queue),
            proposed=proposed,
            running=self.running_keys(query) if query.ordered else None,
            first_offset=queue.next_offset
            if queue and is_refill_only and (query.ordered or queue.order.is_active)
            else self._next_offset(query),
            limit=limit,
        )

    def _select_next(
        self, query: QueueQuery, offset: int, end: int, limit: int, bytes_max: int
    ) -> SelectedMessages | None:
        """Select messages that have not been delivered to the consumer group yet."""
        _group, topic, queue_id = query.group_queue
        cursor = self._cursors.get(query.group_queue)
        scanned_to = offset
        if cursor is not None and offset < cursor.unmatched.stop <= end:
            scanned_to = cursor.scan_start(offset, query.message_filter)
        if scanned_to == end:
            return None
        scan_count = limit if query.message_filter is None else SCANNED_MAX
        units = index_of(self.broker, topic).range(topic, queue_id, scanned_to, scan_count)
        if not units.data and units.next_offset > scanned_to:  # The offset is in a gap.
            return skip_to(query, offset, units.next_offset)
        if units.chunks is not None:
            units = units.before(units.offsets[0] + OFFSET_SPREAD_MAX)
        selected_indexes, next_offset, fetched = self._apply_filter(query, units, limit, bytes_max)
        if not selected_indexes:
            # Skip non-matching retries now. The skip that is proposed at the end of a pop's wait
            # does not cover retries.
            is_retry = query.origin is not Origin.TOPIC
            if next_offset < end or next_offset - offset >= SKIPPED_MESSAGES_MAX or is_retry:
                return skip_to(query, offset, next_offset)
            cursor = self._cursor(query.group_queue)
            cursor.unmatched = range(offset, next_offset)
            cursor.message_filter = query.message_filter
            return None
        offsets = pick(units.offsets, selected_indexes)
        lease_request = LeaseRequest(
            topic=topic,
            queue_id=queue_id,
            first_offset=offset,
            next_offset=next_offset,
            runs=offsets_to_runs(offsets),
        )
        span = Span(units, selected_indexes)
        return SelectedMessages(
            group_queue=query.group_queue,
            origin=query.origin,
            lease_request=lease_request,
            spans=(span,),
            count=len(offsets),
            size=span.size,
            fetched=fetched,
        )

    def _apply_filter(
        self, query: QueueQuery, units: Units, limit: int, bytes_max: int
    ) -> tuple[Sequence[int], int, FetchedRecords | None]:
        """Apply the filter and the limits to the units.

        Return the indexes of the matching units, the offset to continue from, and the records if
        they had to be read.
        """
        broker, message_filter = self.broker, query.message_filter
        offsets = units.offsets
        if isinstance(message_filter, SqlFilter):
            until_ms = broker.monotonic_ms() + FILTERING_MS_MAX
            fetched = (query.reader or broker.reader).select(
                units,
                message_filter.matches,
                messages_max=limit,
                bytes_max=bytes_max,
                is_enough=lambda: broker.monotonic_ms() >= until_ms,
                nowait=True,
            )
            records = decode_records(fetched.body)
            matches = [bisect_left(offsets, record.queue_offset) for record in records]
            return matches, fetched.next_offset, fetched
        indexes = matching_indexes(units, message_filter)
        selected_indexes = _truncate_to_limits(units, indexes, limit, bytes_max)
        if len(selected_indexes) < len(indexes):
            return selected_indexes, offsets[selected_indexes[-1]] + 1, None
        return selected_indexes, units.next_offset, None

    def _select_released(
        self, query: QueueQuery, queue: PopQueue, limit: int, bytes_max: int
    ) -> SelectedMessages | QueueBlocked | None:
        """Select ordered messages that were popped earlier and are available again."""
        broker = self.broker
        until_ms = int(self.blocked_until_ms(query))
        if self._is_in_flight(query.group_queue):
            return QueueBlocked(max(until_ms, broker.now_ms() + RECHECK_MS))
        if until_ms > broker.now_ms():
            return QueueBlocked(until_ms)
        _group, topic, queue_id = query.group_queue
        index = index_of(self.broker, topic)
        order = queue.order
        held = list(takewhile(order.precedes_deferred, islice(order.held, limit)))
        if not held:  # The next message is one that keyed pops have deferred.
            if queue.checkpoints:
                return QueueBlocked(broker.now_ms() + RECHECK_MS)
            return self._keyed_selection(query, queue, limit).select_refill()
        first = order.held[held[0]]
        if first.deaths > query.deaths_max:
            return QueueBlocked(broker.now_ms() + RECHECK_MS)
        held = deliverable_prefix(order, held)
        offsets, are_missing = leading_offsets(index, query.group_queue, held, bytes_max)
        lease_request = LeaseRequest(
            topic=topic,
            queue_id=queue_id,
            first_offset=offsets[0],
            next_offset=offsets[-1] + 1,
            runs=offsets_to_runs(offsets),
        )
        spans = spans_of(index, query.group_queue, lease_request.runs)
        return SelectedMessages(
            group_queue=query.group_queue,
            origin=query.origin,
            lease_request=lease_request,
            spans=spans,
            count=0 if are_missing else len(offsets),
            are_missing=are_missing,
            size=sum(span.size for span in spans),
            follows_failure=until_ms > 0,  # `until_ms` is 0 if the pop reuses the attempt id.
            is_suspect=first.is_suspect and not are_missing,
            deaths=first.deaths,
        )


def _truncate_to_limits(
    units: Units, indexes: Sequence[int], limit: int, bytes_max: int
) -> Sequence[int]:
    """Return the longest prefix of the indexes that fits the limits (at least one index)."""
    indexes = indexes[:limit]
    totals = list(accumulate(unit_sizes(units, indexes)))
    return indexes[: max(1, bisect_right(totals, bytes_max))]
