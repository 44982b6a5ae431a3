"""Tracks popped messages while they are in flight, including their handles and due times.

    pop         A consumer receives messages from a queue. They are then *in flight*, and are
                hidden from the other consumers in its group.
    ack         The consumer has finished processing a message.
    renew       The consumer keeps a message for a new invisible time, and gets a new handle. The
                leader also renews the leases of a busy consumer, without changing their handles.
    release     The consumer returns a message, and the delivery does not count as an attempt.
    fail        The consumer returns a message, and the new invisible time is a retry delay.
    interrupt   The consumer's connection has closed, so it may have died.
    expire      The consumer has left, so its messages become due immediately.
    redeliver   The invisible time of a message has expired, so it moves to a retry topic.

A group pops the messages of a queue in offset order. Its next pop starts at `next_offset`, and
every earlier message is either in flight or finished. The group's *progress* is the offset of the
first message in flight, or `next_offset` if there is none. The progress is stored in the offset
table. A queue appears in this table only while it has messages in flight.

The messages that one pop receives from one queue form a *checkpoint*. The checkpoint holds their
offsets, a bit mask of the messages that are still in flight, and their due time. A handle
identifies a checkpoint by its `PopId`. When a message's invisible time changes, the message moves
to a separate checkpoint.

A group that consumes in order has no checkpoints (see `ordered_pops`).

Invariants: A message is in flight under one handle at a time. A handle becomes invalid when it is
replaced or when its message is finished. A pop is declined unless its first offset matches the
group's position, so a message is delivered once even if the pop is proposed repeatedly. A due
message stays in flight until it is redelivered, and can still be acknowledged. The number of
in-flight messages is bounded.

See also: `commands.pops` contains the rules of each command, `pop.selection` selects the messages
for a pop, and `pop.redelivery` handles the messages that are due.

**Source**: RocketMQ's `PopMessageProcessor.java`, `PopCheckPoint.java` and
`ConsumerOrderInfoManager.java`. RocketMQ stores this state as messages in an internal topic.
"""

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile
from typing import Final

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.feature_level import EXACT_ATTEMPTS, MODE_CHANGES, FeatureLevel
from dledger_py.broker.state.handles import PopId
from dledger_py.broker.state.lease_requests import (
    DeferringLeaseRequest,
    FairLeaseRequest,
    KeyedLeaseRequest,
    LeaseRequest,
    Run,
    count_offsets,
    runs_to_offsets,
)
from dledger_py.broker.state.ordered_pops import NEVER_POPPED, OrderedMessage, OrderedQueue
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.state.teams import Shares
from dledger_py.limits import Usage
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX
from dledger_py.remoting.commands.pop import Outcome

IN_FLIGHT_MAX: Final = 10_000
"""The maximum number of in-flight messages per queue and group. This corresponds to RocketMQ's
`popInflightMessageThreshold`.
"""

CHECKPOINTS_MAX: Final = 100_000
"""The limit on checkpoints, which the groups share. This limit and `IN_FLIGHT_MAX` affect the
results of commands, so raising either requires a coordinated upgrade.
"""

KEYED_MESSAGES_MAX: Final = 8_192
"""The maximum number of messages that keyed pops may admit per queue and group. It is below
`IN_FLIGHT_MAX`, so that other kinds of pops can still take over these messages.
"""

FAILED_KEPT_MAX: Final = 256
"""When this many messages of a queue wait for their retry, they move to the timer wheel.

Fewer messages stay in this table, which saves writing them to the log a second time.
"""

MESSAGES_MAX: Final = 63
"""The maximum number of messages in a checkpoint, so that its bit mask fits in a signed 64-bit
integer. A pop in RocketMQ returns at most 32 messages.
"""

# A heap is rebuilt when stale entries outnumber live ones by more than this margin.
STALE_MAX: Final = 64

GroupQueue = tuple[str, str, int]
"""(group, topic, queue id). A *key*, in contrast, is the hash of a message group."""


@define
class PopQueue:
    """The in-flight messages of one consumer group in one queue."""

    next_offset: int
    """The offset of the group's next pop."""
    checkpoints: dict[PopId, Checkpoint] = field(factory=dict)
    order: OrderedQueue = field(factory=OrderedQueue)
    failed: set[PopId] = field(factory=set)
    """The checkpoints whose invisible time is a retry delay."""
    in_flight: int = 0
    """The number of unacknowledged messages, including those that wait for their key."""
    purged_end: int = 0
    """The messages below this offset were with an ordered consumer when its group was purged or
    reset. They block their sequences until their leases end, and are then dropped.
    """
    counted_keyed: int = field(default=0, eq=False)
    """This queue's share of `Pops.keyed_messages`."""
    _by_lowest: list[tuple[int, PopId]] = field(factory=list, eq=False)
    _by_time: list[tuple[int, PopId]] = field(factory=list, eq=False)
    # Both heaps are derived from the checkpoints, and may contain stale entries.

    @property
    def rows(self) -> int:
        """This queue's share of `Pops.rows`."""
        return len(self.checkpoints) + self.order.is_active

    @property
    def is_rewinding(self) -> bool:
        """Whether a reset will repeat running messages. All pops wait until their leases end."""
        return self.next_offset < self.purged_end

    @property
    def allows_keyed_pops(self) -> bool:
        """Whether a keyed pop may treat each key separately."""
        return self.order.allows_keyed_pops and not self.is_rewinding

    @property
    def allows_fair_pops(self) -> bool:
        """Whether an unordered pop may take the first admitted messages of any key."""
        return self.order.is_undelivered and not self.is_rewinding

    @property
    def unordered_count(self) -> int:
        """The number of messages in checkpoints."""
        return self.in_flight - len(self.order.held)

    @property
    def pull_offset(self) -> int:
        """Where a push consumer continues. It receives the messages of checkpoints as retries."""
        if self.is_rewinding:
            return self.next_offset
        return max(self.order.first_offset(self.next_offset), self.purged_end)

    @property
    def progress(self) -> int:
        """The first offset that is in flight and not purged, or `next_offset` if there is none."""
        lowest = self.pull_offset
        if self.is_rewinding:
            return lowest
        heap = self._by_lowest
        while heap:
            cached_lowest, pop_id = heap[0]
            checkpoint = self.checkpoints.get(pop_id)
            if checkpoint is None:
                heapq.heappop(heap)
            elif (current_lowest := checkpoint.lowest) != cached_lowest:
                heapq.heapreplace(heap, (current_lowest, pop_id))
            else:
                return min(lowest, cached_lowest)
        return lowest

    @property
    def due_ms(self) -> int | None:
        """The earliest due time of any checkpoint, or None if there are no checkpoints."""
        heap = self._by_time
        while heap:
            until_ms, pop_id = heap[0]
            checkpoint = self.checkpoints.get(pop_id)
            if checkpoint is not None and checkpoint.until_ms == until_ms:
                return until_ms
            heapq.heappop(heap)
        return None

    def first_needed_offset(self, now_ms: int) -> int | None:
        """Return the first offset that must be retained for this queue, or None.

        The log must retain messages that are in flight or awaiting redelivery. Expired messages
        from ordered pops are an exception. They are never copied to a retry topic, so normal
        retention applies to them.
        """
        unexpired_offsets = (
            offset for offset, message in self.order.held.items() if message.until_ms > now_ms
        )
        candidates = [*islice(unexpired_offsets, 1)]
        if self.checkpoints:
            _progress = self.progress  # Reading the property updates the heap.
            candidates.append(self._by_lowest[0][0])
        return min(candidates, default=None)

    def due(self, now_ms: int) -> Iterator[tuple[PopId, Checkpoint]]:
        """Yield the checkpoints that are due, earliest first."""
        for until_ms, pop_id in sorted(entry for entry in self._by_time if entry[0] <= now_ms):
            checkpoint = self.checkpoints.get(pop_id)
            if checkpoint is not None and checkpoint.until_ms == until_ms:
                yield pop_id, checkpoint

    def may_move_early(self, pop_id: PopId, level: FeatureLevel) -> bool:
        """Check whether a checkpoint has been returned, so that it can wait in the timer wheel."""
        is_released = self.checkpoints[pop_id].released and level.has(MODE_CHANGES)
        return is_released or pop_id in self.failed

    def returned(self, level: FeatureLevel) -> Iterator[PopId]:
        """Yield the checkpoints that may move early."""
        return (pop_id for pop_id in self.checkpoints if self.may_move_early(pop_id, level))

    def has(self, pop_id: PopId) -> bool:
        """Check whether any message is in flight under this handle."""
        return pop_id in self.checkpoints or any(self.order.delivered_by(pop_id))

    def is_in_flight(self, pop_id: PopId, offset: int) -> bool:
        """Check whether this handle can acknowledge the message.

        An ordered message is identified by the time of its pop alone, because a renewal changes the
        first offset of the consumer's handle.
        """
        if (message := self.order.held.get(offset)) and message.pop_ms == pop_id.pop_ms:
            return message.pop_ms != NEVER_POPPED
        return pop_id in self.checkpoints and bool(self.checkpoints[pop_id].bit(offset))

    def offsets_in_flight(self, pop_id: PopId) -> Sequence[int]:
        """Return the offsets of the messages that are in flight under this handle."""
        if pop_id in self.checkpoints:
            return self.checkpoints[pop_id].in_flight()
        return sorted(offset for offset, _message in self.order.delivered_by(pop_id))

    def leases(self, pop_id: PopId) -> Sequence[Checkpoint | OrderedMessage]:
        """Return the deliveries under this handle that their consumer has not returned."""
        if (checkpoint := self.checkpoints.get(pop_id)) is not None:
            return () if checkpoint.released or pop_id in self.failed else (checkpoint,)
        return [
            message
            for _offset, message in self.order.delivered_by(pop_id)
            if not (message.released or message.failed)
        ]

    def delivery(self, pop_id: PopId) -> Checkpoint | OrderedMessage | None:
        """Return the delivery of a message whose invisible time has been changed."""
        return self.checkpoints.get(pop_id) or self.order.held.get(pop_id.first_offset)

    def renew(self, pop_id: PopId, until_ms: int) -> None:
        """Keep the leased messages under this handle invisible until at least `until_ms`."""
        for lease in self.leases(pop_id):
            if lease.until_ms < until_ms:
                lease.until_ms = until_ms
                if isinstance(lease, Checkpoint):
                    heapq.heappush(self._by_time, (until_ms, pop_id))
                else:
                    self.order.mark_changed(lease.key)

    def expire(self, pop_id: PopId, stamped_ms: int) -> None:
        """Mark the messages that are in flight under this handle as due."""
        checkpoint = self.checkpoints.get(pop_id)
        if checkpoint is not None and checkpoint.until_ms > stamped_ms:
            checkpoint.until_ms = stamped_ms
            heapq.heappush(self._by_time, (stamped_ms, pop_id))
        for _offset, message in self.order.delivered_by(pop_id):
            if not message.failed:  # A retry keeps its delay.
                message.until_ms = min(message.until_ms, stamped_ms)
                self.order.mark_changed(message.key)

    def add(self, pop_id: PopId, checkpoint: Checkpoint) -> None:
        """Add a checkpoint, which puts its messages in flight."""
        self.checkpoints[pop_id] = checkpoint
        self.in_flight += checkpoint.pending.bit_count()
        heapq.heappush(self._by_lowest, (checkpoint.lowest, pop_id))
        heapq.heappush(self._by_time, (checkpoint.until_ms, pop_id))
        limit = 2 * len(self.checkpoints) + STALE_MAX
        if len(self._by_time) > limit or len(self._by_lowest) > limit:
            self._by_lowest = [(item.lowest, other) for other, item in self.checkpoints.items()]
            self._by_time = [(item.until_ms, other) for other, item in self.checkpoints.items()]
            heapq.heapify(self._by_lowest)
            heapq.heapify(self._by_time)

    def remove(self, pop_id: PopId, offset: int) -> bool:
        """Remove a message from its checkpoint. Return False if the handle does not match."""
        checkpoint = self.checkpoints.get(pop_id)
        bit = checkpoint.bit(offset) if checkpoint is not None else 0
        if checkpoint is None or not bit:
            return False
        checkpoint.pending ^= bit
        self.in_flight -= 1
        if not checkpoint.pending:
            self.delete(pop_id)
        return True

    def delete(self, pop_id: PopId) -> None:
        """Delete a checkpoint that has no messages in flight."""
        del self.checkpoints[pop_id]
        self.failed.discard(pop_id)


@define
class Pops:
    """The in-flight messages of every consumer group and queue."""

    rows: Usage[str] = field(factory=Usage)
    """The number of checkpoints plus the number of queues that are consumed in order, by group."""
    keyed_messages: Usage[str] = field(factory=Usage)
    """The number of unacknowledged messages that keyed pops have admitted, by group."""
    _queues: IndexedDict[GroupQueue, PopQueue] = field(factory=IndexedDict)
    _lite_attempts: dict[str, set[GroupQueue]] = field(factory=dict, eq=False)
    """The lite topics in `_queues`, keyed by the attempt id of their latest pop."""

    @property
    def count(self) -> int:
        """The total number of rows."""
        return self.rows.total

    def has_room(self, group: str, shares: Shares) -> bool:
        """Check whether the group's share of `CHECKPOINTS_MAX` allows another row."""
        rows = self.rows
        return rows.total < CHECKPOINTS_MAX or shares.has_room(CHECKPOINTS_MAX, rows, group)

    def get(self, group_queue: GroupQueue) -> PopQueue | None:
        """Return the state of a queue, or None if the group has no messages in flight from it."""
        return self._queues.get(group_queue)

    def queues(self) -> Iterable[tuple[GroupQueue, PopQueue]]:
        """Return all queues with messages in flight. Do not keep the result across an await."""
        return self._queues.items()

    def has_too_many_failed(self, queue: PopQueue) -> bool:
        """Check whether a queue's failed messages should wait in the timer wheel instead."""
        return len(queue.failed) >= (1 if self.count >= CHECKPOINTS_MAX // 2 else FAILED_KEPT_MAX)

    def lite_queues_of_attempt(self, attempt_id: str) -> list[GroupQueue]:
        """Return the lite topics whose in-flight messages were popped with this attempt id."""
        return sorted(self._lite_attempts.get(attempt_id, ()))

    def pop(
        self,
        group_queue: GroupQueue,
        request: LeaseRequest,
        shares: Shares,
        *,
        stamped_ms: int,
        invisible_ms: int,
    ) -> Reason | tuple[int, ...]:
        """Put a validated request's messages in flight, or return the reason for declining it."""
        queue = self._queues.get(group_queue)
        count = count_offsets(request.runs)
        if count and not self.has_room(group_queue[0], shares):
            return Reason.TABLE_FULL
        if queue is not None:
            if queue.in_flight + count > IN_FLIGHT_MAX:
                return Reason.TABLE_FULL
            if queue.order.is_active:
                return self._take_over(group_queue, queue, request, stamped_ms, invisible_ms)
            queue.next_offset = request.next_offset
        elif count:
            queue = self._queues[group_queue] = PopQueue(request.next_offset)
        if queue is not None and count:
            offsets = runs_to_offsets(request.runs)
            checkpoint = Checkpoint(offsets, (1 << count) - 1, stamped_ms + invisible_ms)
            queue.add(PopId(offsets[0], stamped_ms), checkpoint)
            self.rows.add(group_queue[0], 1)
        return ()

    def pop_in_order(
        self,
        group_queue: GroupQueue,
        request: LeaseRequest,
        shares: Shares,
        *,
        stamped_ms: int,
        invisible_ms: int,
        attempt_id: str,
    ) -> Reason | tuple[int, ...]:
        """Pop messages in order, and return the number of failed attempts for each message.

        If the lease request is declined, return the reason. At feature levels 1 and 2, every
        earlier pop of a message counts as an attempt.
        """
        queue = self._queues.get(group_queue)
        offsets = runs_to_offsets(request.runs)
        if queue is not None and queue.checkpoints:
            return Reason.OUTDATED  # The queue has in-flight messages from unordered pops.
        if not offsets:
            return ()
        if not self.has_room(group_queue[0], shares):
            return Reason.TABLE_FULL
        if queue is None:
            queue = self._queues[group_queue] = PopQueue(request.next_offset)
            self.rows.add(group_queue[0], 1)
        messages = queue.order.held
        if queue.order.is_active:
            is_retry, exact_attempts = (
                queue.order.is_retry(attempt_id),
                shares.feature_level.has(EXACT_ATTEMPTS),
            )
            if not is_retry and not self._may_take_over(queue, offsets, stamped_ms):
                return Reason.OUTDATED
            if not messages.keys() >= set(offsets):
                return Reason.OUTDATED
            if exact_attempts and not is_retry:
                queue.order.count_failure()
            for offset in offsets:
                messages[offset].count += not exact_attempts and not is_retry
                messages[offset].deliver(stamped_ms, invisible_ms)
        else:
            queue.next_offset = request.next_offset
            queue.in_flight = len(offsets)
            for offset in offsets:
                messages[offset] = OrderedMessage(stamped_ms, stamped_ms + invisible_ms, 0)
        self._unindex_attempt(group_queue, queue)
        queue.order.attempt_id = attempt_id
        for offset in offsets:  # A repeated keyed pop must not take these messages back.
            if (key := messages[offset].key) is not None:
                queue.order.by_key[key].attempt_id = ""
                queue.order.mark_changed(key)
        self._index_attempt(group_queue, queue)
        return tuple(messages[offset].count for offset in offsets)

    def pop_keyed(
        self,
        group_queue: GroupQueue,
        request: KeyedLeaseRequest,
        shares: Shares,
        *,
        stamped_ms: int,
        invisible_ms: int,
        attempt_id: str,
    ) -> Reason | tuple[int, ...]:
        """Admit and pop messages in order per key. The result is the same as for `pop_in_order`."""
        queue = self._queues.get(group_queue) or PopQueue(request.next_offset)
        if queue.checkpoints:
            return Reason.OUTDATED  # The queue has in-flight messages from unordered pops.
        reason = self._admit(group_queue, queue, request, shares, stamped_ms, attempt_id)
        if reason is not None:
            return reason
        return queue.order.pop_keyed(
            runs_to_offsets(request.runs),
            stamped_ms=stamped_ms,
            invisible_ms=invisible_ms,
            attempt_id=attempt_id,
        )

    def pop_fair(
        self,
        group_queue: GroupQueue,
        request: FairLeaseRequest,
        shares: Shares,
        *,
        stamped_ms: int,
        invisible_ms: int,
    ) -> Reason | tuple[int, ...]:
        """Admit messages, and move the leased ones to a checkpoint. The result is as for `pop`."""
        queue = self._queues.get(group_queue) or PopQueue(request.next_offset)
        offsets = runs_to_offsets(request.runs)
        if not queue.allows_fair_pops:
            return Reason.OUTDATED
        if offsets and (
            not self.has_room(group_queue[0], shares)
            or queue.unordered_count + len(offsets) > IN_FLIGHT_MAX
        ):
            return Reason.TABLE_FULL
        if (reason := self._admit(group_queue, queue, request, shares, stamped_ms, "")) is not None:
            return reason
        if offsets:
            self._move_to_checkpoint(group_queue[0], queue, offsets, stamped_ms, invisible_ms)
        return ()

    def _admit(
        self,
        group_queue: GroupQueue,
        queue: PopQueue,
        request: KeyedLeaseRequest,
        shares: Shares,
        stamped_ms: int,
        attempt_id: str,
    ) -> Reason | None:
        """Check a whole request, and carry out its admissions, deferrals and refills."""
        order, offsets = queue.order, runs_to_offsets(request.runs)
        passed, refills = (
            (request.passed, request.refills)
            if isinstance(request, DeferringLeaseRequest)
            else ((), ())
        )
        added = {offset: refill.key for refill in refills for offset in refill.offsets}
        added.update(request.admitted)
        if (
            not all(order.may_refill(refill, queue.next_offset) for refill in refills)
            or any(key in order.deferred for _offset, key in request.admitted)
            or not order.may_pop_keyed(offsets, added, stamped_ms, attempt_id)
        ):
            return Reason.OUTDATED
        if len(order.held) + len(added) > KEYED_MESSAGES_MAX:
            return Reason.TABLE_FULL
        was_active = order.is_active
        if (added or passed) and not was_active:
            if not self.has_room(group_queue[0], shares):
                return Reason.TABLE_FULL
            self._queues[group_queue] = queue
        if refills:
            order.refill(refills, queue.next_offset)
        for offset, key in request.admitted:
            order.admit(offset, key)
        for offset, key in passed:
            if key not in order.deferred:
                order.defer(key, offset)
        self.rows.add(group_queue[0], order.is_active - was_active)
        queue.in_flight += len(added)
        queue.next_offset = request.next_offset
        return None

    def ack(self, group: str, queue: PopQueue, pop_id: PopId, runs: Sequence[Run]) -> int:
        """Acknowledge messages, and return how many of them were in flight under this handle."""
        acked, order = 0, queue.order
        if held := order.held:
            for offset in runs_to_offsets(runs):
                message = held.get(offset)
                if message is not None and message.pop_ms == pop_id.pop_ms != NEVER_POPPED:
                    order.remove(offset)
                    acked += 1
            if not held and not order.deferred:
                self.rows.add(group, -1)
        if (checkpoint := queue.checkpoints.get(pop_id)) is not None:
            bits = checkpoint.bits(runs)
            checkpoint.pending ^= bits
            acked += bits.bit_count()
            if not checkpoint.pending:
                queue.delete(pop_id)
                self.rows.add(group, -1)
        queue.in_flight -= acked
        return acked

    def change(
        self,
        group_queue: GroupQueue,
        pop_id: PopId,
        offset: int,
        *,
        stamped_ms: int,
        invisible_ms: int,
        shares: Shares,
        outcome: Outcome,
    ) -> Reason | int:
        """Give an in-flight message a new invisible time, measured from `stamped_ms`.

        Return the timestamp of the new handle, or the reason for the failure. The new handle uses
        the message's offset as its first offset.
        """
        queue = self._queues.get(group_queue)
        if queue is None:
            return Reason.NOT_PENDING
        released, failed = outcome is Outcome.RELEASE, outcome is Outcome.FAIL
        message = queue.order.held.get(offset)
        if message is not None and message.pop_ms == pop_id.pop_ms != NEVER_POPPED:
            message.until_ms, message.changed = stamped_ms + invisible_ms, True
            queue.order.mark_changed(message.key)
            if failed and not message.failed:  # Otherwise, only the delay changes.
                message.error = None
            message.released, message.failed = released, failed
            if failed:  # The consumer has survived the message.
                message.deaths = 0
            if offset < queue.purged_end and (released or failed):
                self.drop_purged(group_queue[0], queue, stamped_ms)
            return message.pop_ms
        checkpoint = queue.checkpoints.get(pop_id)
        if checkpoint is None or not checkpoint.bit(offset):
            return Reason.NOT_PENDING
        needs_split = checkpoint.pending.bit_count() > 1
        if needs_split and not self.has_room(group_queue[0], shares):
            return Reason.TABLE_FULL
        queue.remove(pop_id, offset)
        # A new leader's clock may be behind.
        new_id = PopId(offset, max(stamped_ms, pop_id.pop_ms + 1))
        new_checkpoint = Checkpoint(
            range(offset, offset + 1),
            1,
            stamped_ms + invisible_ms,
            changed=True,
            released=released,
            error=checkpoint.error,
        )
        queue.add(new_id, new_checkpoint)
        if failed:
            queue.failed.add(new_id)
        self.rows.add(group_queue[0], needs_split)
        return new_id.pop_ms

    def redelivered(self, group_queue: GroupQueue, pop_id: PopId, bits: int) -> None:
        """Remove those messages of a checkpoint that have been stored for redelivery."""
        queue = self._queues[group_queue]
        checkpoint = queue.checkpoints[pop_id]
        checkpoint.pending ^= bits
        queue.in_flight -= bits.bit_count()
        if not checkpoint.pending:
            queue.delete(pop_id)
            self.rows.add(group_queue[0], -1)

    def complete(self, group_queue: GroupQueue) -> int | None:
        """Complete a change to a queue, and remove the queue if it has no messages in flight.

        Return the group's progress, or None if the queue is not in the table.
        """
        queue = self._queues.get(group_queue)
        if queue is None:
            return None
        order = queue.order
        if order.by_key or queue.counted_keyed:
            self.recount_keyed(group_queue[0], queue)
        if queue.checkpoints or order.held or order.deferred:
            return queue.progress
        del self._queues[group_queue]
        self._unindex_attempt(group_queue, queue)
        return queue.next_offset

    def recount_keyed(self, group: str, queue: PopQueue) -> None:
        """Update `keyed_messages` after a change to a queue."""
        keyed = len(queue.order.held) if queue.order.by_key else 0
        if keyed != queue.counted_keyed:
            self.keyed_messages.add(group, keyed - queue.counted_keyed)
            queue.counted_keyed = keyed

    def drop(self, group_queue: GroupQueue) -> None:
        """Remove all of a queue's in-flight messages. This invalidates their handles."""
        queue = self._queues.pop(group_queue, None)
        if queue is not None:
            self.rows.add(group_queue[0], -queue.rows)
            self.keyed_messages.add(group_queue[0], -queue.counted_keyed)
            self._unindex_attempt(group_queue, queue)

    def drop_purged(self, group: str, queue: PopQueue, stamped_ms: int) -> None:
        """Remove the purged messages whose leases have ended. The caller must call `complete`."""
        order, rows = queue.order, queue.rows
        for offset in list(takewhile(queue.purged_end.__gt__, order.held)):
            if order.held[offset].is_returned or order.held[offset].until_ms <= stamped_ms:
                order.remove(offset)
                queue.in_flight -= 1
        self.rows.add(group, queue.rows - rows)

    def _index_attempt(self, group_queue: GroupQueue, queue: PopQueue) -> None:
        if queue.order.attempt_id and group_queue[1].startswith(QUEUE_NAME_PREFIX):
            self._lite_attempts.setdefault(queue.order.attempt_id, set()).add(group_queue)

    def _unindex_attempt(self, group_queue: GroupQueue, queue: PopQueue) -> None:
        if group_queues := self._lite_attempts.get(queue.order.attempt_id):
            group_queues.discard(group_queue)
            if not group_queues:
                del self._lite_attempts[queue.order.attempt_id]

    def trim(
        self, starts: Mapping[tuple[str, int], int], *, excuses: bool = False
    ) -> tuple[GroupQueue, ...]:
        """Remove trimmed messages. `starts` contains the new first offset of each queue.

        Return the queues that changed. The caller must call `complete` for each of
        them.
        """
        group_queues = [
            group_queue
            for group_queue, queue in self._queues.items()
            if queue.order.first_offset(queue.next_offset) < starts.get(group_queue[1:], 0)
            or queue.progress < starts.get(group_queue[1:], 0)
        ]
        for group_queue in group_queues:
            self.trim_queue(group_queue, starts[group_queue[1:]], excuses=excuses)
        return tuple(group_queues)

    def trim_queue(self, group_queue: GroupQueue, first: int, *, excuses: bool = False) -> None:
        """Remove a queue's messages below an offset. The caller must call `complete`.

        `excuses` applies `OrderedQueue.excuse_successors`, which older feature levels lack.
        """
        queue = self._queues[group_queue]
        rows = queue.rows
        for pop_id, checkpoint in list(queue.checkpoints.items()):
            for offset in checkpoint.in_flight():
                if offset < first:
                    queue.remove(pop_id, offset)
        self.rows.add(group_queue[0], queue.rows - rows)
        self.advance(group_queue, first, excuses=excuses)

    def advance(self, group_queue: GroupQueue, first: int, *, excuses: bool) -> None:
        """Like `trim_queue`, but keep the checkpoints."""
        queue = self._queues[group_queue]
        self.rows.add(group_queue[0], -queue.rows)
        for offset in [offset for offset in queue.order.held if offset < first]:
            if excuses:
                queue.order.excuse_successors(offset)
            queue.order.remove(offset)
            queue.in_flight -= 1
        queue.next_offset = max(queue.next_offset, first)
        for key, offset in list(queue.order.deferred.items()):
            if offset < first or first == queue.next_offset:
                queue.order.defer(key, first, queue.next_offset)
        self.rows.add(group_queue[0], queue.rows)

    def queues_of_group(self, group: str) -> list[GroupQueue]:
        """Return the queues from which a consumer group has messages in flight."""
        return self._queues.keys_with(0, group)

    def of_topic(self, topic: str) -> list[tuple[GroupQueue, PopQueue]]:
        """Return the queues of a topic from which any consumer group has messages in flight."""
        return [
            (group_queue, self._queues[group_queue])
            for group_queue in self._queues.keys_with(1, topic)
        ]

    def drop_topic(self, topic: str) -> None:
        """Remove the in-flight messages of a deleted topic from every group."""
        for group_queue in self._queues.keys_with(1, topic):
            self.drop(group_queue)

    def restore(self, group_queue: GroupQueue, queue: PopQueue) -> None:
        """Restore one queue from a snapshot."""
        self._queues[group_queue] = queue
        self._index_attempt(group_queue, queue)
        self.rows.add(group_queue[0], queue.rows)

    def _take_over(
        self,
        group_queue: GroupQueue,
        queue: PopQueue,
        request: LeaseRequest,
        stamped_ms: int,
        invisible_ms: int,
    ) -> Reason | tuple[int, ...]:
        """Let an unordered pop take over expired messages from an ordered pop."""
        offsets = runs_to_offsets(request.runs)
        messages = queue.order.held
        if not offsets or not messages.keys() >= set(offsets):
            return Reason.OUTDATED
        if not self._may_take_over(queue, offsets, stamped_ms):
            return Reason.OUTDATED
        self._move_to_checkpoint(group_queue[0], queue, offsets, stamped_ms, invisible_ms)
        return ()

    def _move_to_checkpoint(
        self,
        group: str,
        queue: PopQueue,
        offsets: Sequence[int],
        stamped_ms: int,
        invisible_ms: int,
    ) -> None:
        for offset in offsets:
            queue.order.remove(offset)
        queue.in_flight -= len(offsets)
        self.rows.add(group, queue.order.is_active)
        checkpoint = Checkpoint(offsets, (1 << len(offsets)) - 1, stamped_ms + invisible_ms)
        queue.add(PopId(offsets[0], stamped_ms), checkpoint)

    @staticmethod
    def _may_take_over(queue: PopQueue, offsets: Sequence[int], stamped_ms: int) -> bool:
        order = queue.order
        return (
            order.blocked_until_ms() <= stamped_ms
            and next(iter(order.held), None) == offsets[0]
            and order.precedes_deferred(offsets[-1])
        )
