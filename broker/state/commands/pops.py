"""Commands that pop, acknowledge, renew, release, fail, expire and redeliver messages.

Invariants: Any command that changes a group's in-flight messages or queue position also stores the
group's progress in the offset table, unless the group's offsets were deleted during the lease. An
offset reset is complete once the group pops from the new offset.

See also: `state.pops` defines *in flight* and contains the table that these commands change.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from attrs import frozen

from dledger_py.broker.state.cbor import converter, encode
from dledger_py.broker.state.commands.idle_groups import end_idleness
from dledger_py.broker.state.conditional_puts import encode_conditional_put, split_conditional_put
from dledger_py.broker.state.effects import DueTimeAdvanced, Effect, LimitReached, QueueFreed
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import (
    ARCHIVE,
    COHORTS,
    EXACT_ATTEMPTS,
    FAILURE_REPORTS,
    FAIR_POPS,
    KEYED_POPS,
    LAST_ERRORS,
    LOST_CHUNKS,
    POP_FAILURES,
    TRIMMED_ATTEMPTS,
)
from dledger_py.broker.state.handles import PopHandle, PopId, StoredError
from dledger_py.broker.state.lease_checks import (
    are_ascending,
    continues,
    fit_in_checkpoint,
    includes_deleted,
    is_well_formed_deferring,
    is_well_formed_keyed,
    readable_range,
)
from dledger_py.broker.state.lease_requests import (
    DeferringLeaseRequest,
    FairLeaseRequest,
    KeyedLeaseRequest,
    LeaseRequest,
    Run,
)
from dledger_py.broker.state.mode_changes import blocking_lock, hand_over, may_renew
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.state.put_messages import Message, PutMessages, decode_put_messages
from dledger_py.broker.state.replies import Completed, Done, Popped, Reason, decline
from dledger_py.broker.state.request_modes import MODES, MODES_MAX, RequestMode
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX
from dledger_py.remoting.commands.pop import SUSPECT_DEATHS, Outcome

REDELIVER_TAG: Final = 21
REDELIVER_VERSION: Final = 1
REPLACE_TAG: Final = 99
REPLACE_VERSION: Final = 1


class Ack(NamedTuple):
    """An acknowledgement of in-flight messages that share a handle."""

    group: str
    topic: str
    queue_id: int
    first_offset: int
    """The first offset of the handle."""
    pop_ms: int
    """The timestamp of the handle."""
    runs: tuple[Run, ...]
    """The offsets of the acknowledged messages."""


class HandleChange(NamedTuple):
    """A new invisible time for one in-flight message."""

    group: str
    topic: str
    queue_id: int
    first_offset: int
    """The first offset of the handle."""
    pop_ms: int
    """The timestamp of the handle."""
    offset: int
    """The offset of the message."""
    invisible_ms: int
    """The new invisible time, measured from the command's timestamp."""


class DueCheckpoint(NamedTuple):
    """The messages of one checkpoint that are to be redelivered."""

    first_offset: int
    pop_ms: int
    pending: int
    """The bit mask of the messages."""

    @property
    def pop_id(self) -> PopId:
        """The key of the checkpoint in its queue."""
        return PopId(self.first_offset, self.pop_ms)


@frozen(kw_only=True)
class Pop:
    """One pop request and the messages that it leases."""

    group: str
    invisible_ms: int
    """How long the messages are hidden from other consumers, measured from the command's timestamp.
    """
    ordered: bool
    attempt_id: str
    """Identifies an ordered pop. If the response is lost, the client retries with the same id."""
    lease_requests: tuple[LeaseRequest, ...]


@frozen(kw_only=True)
class PopMessages:
    """Assign messages to consumers, and temporarily hide the messages from other group members.

    Each lease request succeeds or fails independently of the others.
    """

    stamped_ms: int
    pops: tuple[Pop, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if tables.idle_groups.since_ms:
            for pop in self.pops:
                end_idleness(tables, pop.group)
        effects: list[Effect] = []
        outcomes = [
            tuple(
                [
                    _lease(tables, pop, request, self.stamped_ms, effects)
                    for request in pop.lease_requests
                ]
            )
            for pop in self.pops
        ]
        if len(effects) > 1:  # Many keyed pops can share a queue, which should be woken only once.
            effects = list(dict.fromkeys(effects))
        return Applied(Popped(outcomes=tuple(outcomes)), effects)


@frozen(kw_only=True)
class KeyedPop(Pop):
    """A pop that keeps order per message group."""

    lease_requests: tuple[KeyedLeaseRequest, ...]


@frozen(kw_only=True)
class PopKeyedMessages(PopMessages):
    """Like `PopMessages`, but in order per message group. This requires feature level 4."""

    pops: tuple[KeyedPop, ...]


@frozen(kw_only=True)
class DeferringPop(KeyedPop):
    """A keyed pop that can also defer and refill keys."""

    lease_requests: tuple[DeferringLeaseRequest, ...]


@frozen(kw_only=True)
class PopDeferringMessages(PopMessages):
    """Like `PopKeyedMessages`, but with deferred keys. This requires feature level 7."""

    pops: tuple[DeferringPop, ...]


@frozen(kw_only=True)
class FairPop(DeferringPop):
    """An unordered pop that admits messages in order to serve their message groups in turn."""

    lease_requests: tuple[FairLeaseRequest, ...]


@frozen(kw_only=True)
class PopFairMessages(PopMessages):
    """Like `PopDeferringMessages`, but without order. This requires feature level 10."""

    pops: tuple[FairPop, ...]


@frozen(kw_only=True)
class AcknowledgeMessages:
    """Acknowledge in-flight messages, and then renew other messages."""

    stamped_ms: int
    acks: tuple[Ack, ...]
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        acked = _acknowledge(tables, self.acks, self.stamped_ms, effects)
        changed: tuple[Reason | int, ...] = ()
        if self.changes:
            changed = _change_invisible_times(
                tables, self.changes, self.stamped_ms, Outcome.RENEW, effects
            )
        return Applied(Completed(acked=acked, changed=changed), effects)


@frozen(kw_only=True)
class ReleaseMessages:
    """Change the invisible time of messages without counting their deliveries as attempts."""

    stamped_ms: int
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        # Older snapshot versions cannot store releases.
        outcome = Outcome.RELEASE if tables.feature_level.has(EXACT_ATTEMPTS) else Outcome.RENEW
        changed = _change_invisible_times(tables, self.changes, self.stamped_ms, outcome, effects)
        return Applied(Completed(acked=0, changed=changed), effects)


@frozen(kw_only=True)
class FailMessages:
    """Start the retry delay of messages that have failed. This requires feature level 7."""

    stamped_ms: int
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        outcome = Outcome.FAIL if tables.feature_level.has(POP_FAILURES) else Outcome.RENEW
        changed = _change_invisible_times(tables, self.changes, self.stamped_ms, outcome, effects)
        for group_queue in dict.fromkeys(change[:3] for change in self.changes):
            queue = tables.pops.get(group_queue)
            if queue is not None and tables.pops.has_too_many_failed(queue):
                effects.append(DueTimeAdvanced(*group_queue))
        return Applied(Completed(acked=0, changed=changed), effects)


_TAG_AND_VERSION_BYTES: Final = 2


@frozen(kw_only=True)
class ReturnWithErrors:
    """Like `FailMessages` or `ReleaseMessages`, with errors. This requires feature level 8.

    The texts stay in the log entry. The table of pops holds only their positions, which disappear
    with the deliveries, so errors need no table, no limit and no cleanup of their own (see
    docs/decisions/pop-retry-topics.md).
    """

    stamped_ms: int
    errors: bytes
    """The concatenated errors, in UTF-8."""
    sizes: tuple[int, ...]
    """The size of the error of each change, which is 0 if it has none."""
    has_failed: bool
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        command_type = FailMessages if self.has_failed else ReleaseMessages
        command = command_type(stamped_ms=self.stamped_ms, changes=self.changes)
        applied = command.apply(tables, position)
        is_well_formed = sum(self.sizes) == len(self.errors) and min(self.sizes, default=0) >= 0
        if not (is_well_formed and tables.feature_level.has(LAST_ERRORS)):
            return applied
        # The encoding is canonical, and the head of any short array has one byte.
        errors_end = _TAG_AND_VERSION_BYTES + len(encode([self.stamped_ms, self.errors]))
        position += errors_end - len(self.errors)
        for change, size, pop_ms in zip(
            self.changes, self.sizes, applied.reply.changed, strict=False
        ):
            queue = tables.pops.get((change.group, change.topic, change.queue_id))
            is_changed = size and not isinstance(pop_ms, Reason)
            if is_changed and queue and (delivery := queue.delivery(PopId(change.offset, pop_ms))):
                delivery.error = StoredError(position, size)
            position += size
        return applied


@frozen(kw_only=True)
class RenewPops:
    """Renew leases without changing their handles. This requires feature level 7.

    The leader proposes this command for a consumer that is connected, but too busy to renew them.
    """

    stamped_ms: int
    invisible_ms: int
    pops: tuple[PopHandle, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        for pop in self.pops:
            queue = tables.pops.get(pop.group_queue)
            if queue is not None and may_renew(tables, pop.group_queue, self.stamped_ms):
                queue.renew(pop.pop_id, self.stamped_ms + self.invisible_ms)
        return Applied(Done(changed=True))


@frozen(kw_only=True)
class InterruptPops:
    """Record that the consumer of these pops may have died. This requires feature level 7.

    The leases and handles stay valid, in case the consumer has only lost its connection.
    """

    stamped_ms: int
    pops: tuple[PopHandle, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if tables.feature_level.has(POP_FAILURES):
            _interrupt(tables, self.pops, SUSPECT_DEATHS)
        return Applied(Done(changed=True))


@frozen(kw_only=True)
class InterruptCohort:
    """Like `InterruptPops`, if suspects are delivered in cohorts. This requires feature level 8."""

    stamped_ms: int
    pops: tuple[PopHandle, ...]
    alone_deaths: int
    """The death is an attempt for an ordered message that has already seen this many."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if tables.feature_level.has(COHORTS):
            _interrupt(tables, self.pops, self.alone_deaths)
        return Applied(Done(changed=True))


def _interrupt(tables: Tables, pops: Sequence[PopHandle], alone_deaths: int) -> None:
    leases = {  # Several handles can match the same ordered message.
        id(lease): lease
        for pop in pops
        if (queue := tables.pops.get(pop.group_queue))
        for lease in queue.leases(pop.pop_id)
    }
    for lease in leases.values():
        lease.interrupt(alone_deaths)


@frozen(kw_only=True)
class ExpirePops:
    """Make all messages that are still in flight under these handles due immediately.

    The leader proposes this command when the consumer that popped the messages has left.
    """

    stamped_ms: int
    pops: tuple[PopHandle, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        previous_states: dict[GroupQueue, _StateBefore] = {}
        for pop in self.pops:
            group_queue, pop_id = pop.group_queue, pop.pop_id
            queue = tables.pops.get(group_queue)
            if queue is not None and queue.has(pop_id):
                previous_states.setdefault(group_queue, _state_before(tables, group_queue))
                queue.expire(pop_id, self.stamped_ms)
        return Applied(Done(changed=bool(previous_states)), _complete_all(tables, previous_states))


@frozen(kw_only=True)
class DueMessages:
    """The messages in one queue that the proposer found to be due for redelivery."""

    stamped_ms: int
    group: str
    topic: str
    queue_id: int
    checkpoints: tuple[DueCheckpoint, ...]


_DUE: Final = converter(DueMessages)


@frozen(kw_only=True)
class RedeliverMessages:
    """Move messages that were not acknowledged in time to their retry topic.

    A message that has been returned can move before it is due, and then waits in the timer wheel.

    A consumer may acknowledge one of the messages or change its invisible time while this command
    is pending. In that case, the command has no effect, and the leader proposes a new one for the
    remaining messages. A message is therefore either acknowledged or moved, but never both.
    """

    due: DueMessages
    messages: PutMessages
    messages_at: int
    """The offset within the payload at which the embedded `PutMessages` starts."""

    @property
    def stamped_ms(self) -> int:
        """The time at which the command was proposed."""
        return self.due.stamped_ms

    def apply(self, tables: Tables, position: int) -> Applied:
        due = self.due
        group_queue = (due.group, due.topic, due.queue_id)
        before = _state_before(tables, group_queue)
        error = self._error(tables)
        if error is not None:
            if self.messages.queues:
                tables.declined_puts.add(position)
            return decline(Reason.OUTDATED, error)
        applied = tables.queues.put(self.messages, tables.topics, position + self.messages_at)
        for row in due.checkpoints:
            tables.pops.redelivered(group_queue, row.pop_id, row.pending)
        return Applied(
            Done(changed=True), [*applied.effects, *_complete(tables, group_queue, before)]
        )

    def _error(self, tables: Tables) -> str | None:
        """Return the reason why the messages cannot be moved in the current state, or None."""
        due = self.due
        queue = tables.pops.get((due.group, due.topic, due.queue_id))
        for row in due.checkpoints:
            pop_id, pending = row.pop_id, row.pending
            checkpoint = queue.checkpoints.get(pop_id) if queue is not None else None
            # From level 7, some messages may move without those that are in another chunk.
            mask = pending if pending > 0 and tables.feature_level.has(LOST_CHUNKS) else -1
            if checkpoint is None or checkpoint.pending & mask != pending:
                return "a message was acknowledged or changed after the redelivery was proposed"
            assert queue is not None
            is_early = checkpoint.until_ms > due.stamped_ms
            if is_early and not queue.may_move_early(pop_id, tables.feature_level):
                return "the invisible time of a message has not expired"
        if len({row.pop_id for row in due.checkpoints}) < len(due.checkpoints):
            return "a checkpoint is listed more than once in the redelivery"
        return _missing_queue_error(tables, self.messages)


def _missing_queue_error(tables: Tables, messages: PutMessages) -> str | None:
    for topic, queue_id in messages.queues:
        config = tables.topics.get(topic)
        if config is None or not 0 <= queue_id < config.queues:
            return f"queue {queue_id} of topic {topic!r} does not exist"
    return None


def encode_redelivery(due: DueMessages, messages: Sequence[Message]) -> bytes:
    """Encode the payload of a `RedeliverMessages` command."""
    head = _DUE.to_primitives(due)
    return encode_conditional_put(REDELIVER_TAG, REDELIVER_VERSION, head, due.stamped_ms, messages)


def decode_redelivery(payload: bytes | memoryview) -> RedeliverMessages:
    """Decode the payload of a `RedeliverMessages` command.

    **Raises** `UnknownCommand` if the version is unknown, and `MalformedCommand` if the payload is
    invalid.
    """
    view = memoryview(payload)
    head, messages_at = split_conditional_put(view, REDELIVER_VERSION, "RedeliverMessages")
    due = _DUE.from_primitives(head)
    if not due.checkpoints:
        raise MalformedCommand("RedeliverMessages contains no checkpoints")
    return RedeliverMessages(
        due=due, messages=decode_put_messages(view[messages_at:]), messages_at=messages_at
    )


_ACK: Final = converter(Ack)


@frozen(kw_only=True)
class ReplaceMessage:
    """Acknowledge a failed message, and store its dead letter or retry, or else do neither.

    Unlike `RedeliverMessages`, this ends a valid lease of any kind. It requires feature level 9.
    """

    ack: Ack
    messages: PutMessages
    messages_at: int

    @property
    def stamped_ms(self) -> int:
        """The time at which the command was proposed."""
        return self.messages.stamped_ms

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        error = _missing_queue_error(tables, self.messages)
        may_store = error is None and tables.feature_level.has(FAILURE_REPORTS)
        if may_store and _acknowledge(tables, [self.ack], self.stamped_ms, effects):
            applied = tables.queues.put(self.messages, tables.topics, position + self.messages_at)
            return Applied(Done(changed=True), [*applied.effects, *effects])
        if self.messages.queues:
            tables.declined_puts.add(position)
        if error is not None:
            return decline(Reason.UNKNOWN_QUEUE, error)
        return decline(Reason.NOT_PENDING, "the message is not in flight")


def encode_replacement(ack: Ack, stamped_ms: int, messages: Sequence[Message]) -> bytes:
    """Encode the payload of a `ReplaceMessage` command."""
    head = _ACK.to_primitives(ack)
    return encode_conditional_put(REPLACE_TAG, REPLACE_VERSION, head, stamped_ms, messages)


def decode_replacement(payload: bytes | memoryview) -> ReplaceMessage:
    """Decode a `ReplaceMessage` command. **Raises** the same errors as `decode_redelivery`."""
    view = memoryview(payload)
    head, messages_at = split_conditional_put(view, REPLACE_VERSION, "ReplaceMessage")
    messages = decode_put_messages(view[messages_at:])
    return ReplaceMessage(
        ack=_ACK.from_primitives(head), messages=messages, messages_at=messages_at
    )


@frozen(kw_only=True)
class SetRequestMode:
    """Set whether a consumer group consumes a topic in pull mode or in pop mode."""

    stamped_ms: int
    topic: str
    group: str
    mode: str
    pop_share_queues: int

    def apply(self, tables: Tables, position: int) -> Applied:
        topic, group = self.topic, self.group
        if topic not in tables.topics:
            return decline(Reason.UNKNOWN_TOPIC, f"topic {topic!r} does not exist")
        if group not in tables.groups:
            return decline(Reason.UNKNOWN_GROUP, f"consumer group {group!r} does not exist")
        if self.mode not in MODES:
            expected = ", ".join(sorted(MODES))
            return decline(
                Reason.INVALID_SETTING,
                f"invalid request mode {self.mode!r}: expected one of {expected}",
            )
        if not tables.request_modes.has_room(topic, group, tables):
            detail = f"at most {MODES_MAX} request modes can be stored"
            reached = LimitReached("request_modes", f"group {group}")
            return decline(Reason.TABLE_FULL, detail, reached)
        mode = RequestMode(self.mode, self.pop_share_queues)
        return Applied(Done(changed=tables.request_modes.put(topic, group, mode)))


def next_pop_offset(tables: Tables, group_queue: GroupQueue) -> int | None:
    """Return the offset of the group's next pop, or None if it has never consumed the queue.

    The offset may be outside the queue's valid range, in which case the next pop moves it back into
    range.
    """
    queue = tables.pops.get(group_queue)
    if queue is None:
        return tables.progress(group_queue)
    return queue.order.first_offset(queue.next_offset)


def next_admitted_offset(tables: Tables, group_queue: GroupQueue) -> int | None:
    """Like `next_pop_offset`, but return the offset of the next message that a keyed pop admits."""
    queue = tables.pops.get(group_queue)
    return tables.progress(group_queue) if queue is None else queue.next_offset


def trim_pops(tables: Tables, queues: Sequence[tuple[str, int]]) -> list[Effect]:
    """Remove the in-flight messages that precede the first readable offsets of these queues."""
    effects: list[Effect] = []
    if tables.pops.rows.total:
        first_offsets = {queue: tables.first_readable_offset(*queue) for queue in queues}
        excuses = tables.feature_level.has(TRIMMED_ATTEMPTS)
        for group_queue in tables.pops.trim(first_offsets, excuses=excuses):
            effects += _complete(tables, group_queue, (None, True))
    return effects


_StateBefore = tuple[int | None, bool]
"""The state of a queue before a change: (earliest due time, whether it was consumed in order)."""


def _state_before(tables: Tables, group_queue: GroupQueue) -> _StateBefore:
    queue = tables.pops.get(group_queue)
    return (None, False) if queue is None else (queue.due_ms, queue.order.is_active)


def _acknowledge(
    tables: Tables, acks: Sequence[Ack], stamped_ms: int, effects: list[Effect]
) -> int:
    """Apply acknowledgements, and return the number of messages that were in flight."""
    pops, acked = tables.pops, 0
    before: dict[GroupQueue, tuple[PopQueue, int | None]] = {}
    for group, topic, queue_id, first_offset, pop_ms, runs in acks:
        group_queue = (group, topic, queue_id)
        if (queue := pops.get(group_queue)) is None:
            continue
        if group_queue not in before:
            before[group_queue] = queue, queue.order.wholly_blocked_until_ms()
        if fit_in_checkpoint(runs):
            acked += pops.ack(group, queue, PopId(first_offset, pop_ms), runs)
    for group_queue, (queue, until_ms) in before.items():
        progress, order = pops.complete(group_queue), queue.order
        assert progress is not None
        if not queue.purged_end or tables.progress(group_queue) is not None:
            tables.put_progress(group_queue, progress)
        # An ordered consumer acknowledges one message at a time, and only the last frees the queue.
        if until_ms is not None and not stamped_ms < until_ms == order.wholly_blocked_until_ms():
            effects.append(QueueFreed(*group_queue))
    return acked


def _change_invisible_times(
    tables: Tables,
    changes: Sequence[HandleChange],
    stamped_ms: int,
    outcome: Outcome,
    effects: list[Effect],
) -> tuple[Reason | int, ...]:
    """Change invisible times and return the results. Add the effects to `effects`."""
    previous_states: dict[GroupQueue, _StateBefore] = {}
    results: list[Reason | int] = []
    for change in changes:
        group_queue = (change.group, change.topic, change.queue_id)
        if outcome is Outcome.RENEW and not may_renew(tables, group_queue, stamped_ms):
            results.append(Reason.NOT_PENDING)
            continue
        previous_states.setdefault(group_queue, _state_before(tables, group_queue))
        results.append(
            tables.pops.change(
                group_queue,
                PopId(change.first_offset, change.pop_ms),
                change.offset,
                stamped_ms=stamped_ms,
                invisible_ms=change.invisible_ms,
                shares=tables,
                outcome=outcome,
            )
        )
    effects += _complete_all(tables, previous_states)
    return tuple(results)


def _complete_all(tables: Tables, previous_states: dict[GroupQueue, _StateBefore]) -> list[Effect]:
    return [
        effect
        for group_queue, before in previous_states.items()
        for effect in _complete(tables, group_queue, before)
    ]


def _complete(tables: Tables, group_queue: GroupQueue, before: _StateBefore) -> list[Effect]:
    """Store the group's progress after a change to a queue, and return the effects."""
    effects: list[Effect] = []
    queue = tables.pops.get(group_queue)
    progress = tables.pops.complete(group_queue)
    if queue is None or progress is None:
        return effects
    if not queue.purged_end or tables.progress(group_queue) is not None:
        tables.put_progress(group_queue, progress)
    due_before_ms, was_ordered = before
    due_ms = queue.due_ms
    if due_ms is not None and (due_before_ms is None or due_ms < due_before_ms):
        effects.append(DueTimeAdvanced(*group_queue))
    if was_ordered:
        effects.append(QueueFreed(*group_queue))
    return effects


def _lease(
    tables: Tables, pop: Pop, request: LeaseRequest, stamped_ms: int, effects: list[Effect]
) -> Reason | tuple[int, ...]:
    """Pop the messages of one lease request, or return the reason why it is declined."""
    group_queue = (pop.group, request.topic, request.queue_id)
    if pop.ordered and blocking_lock(tables, group_queue, stamped_ms):
        tables.locks.sweep(pop.group, stamped_ms)  # This corrects a timestamp from a fast clock.
        return Reason.OUTDATED
    before = _state_before(tables, group_queue)
    if (queue := tables.pops.get(group_queue)) is not None and queue.purged_end:
        in_flight = queue.in_flight
        tables.pops.drop_purged(pop.group, queue, stamped_ms)
        if queue.in_flight < in_flight:  # The request may be for the messages that were dropped.
            effects += _complete(tables, group_queue, before)
            return Reason.OUTDATED
        if queue.is_rewinding:
            return Reason.OUTDATED
    is_fair = isinstance(request, FairLeaseRequest)
    if is_fair and (pop.ordered or not tables.feature_level.has(FAIR_POPS)):
        return Reason.INVALID_SETTING
    if not is_fair and hand_over(tables, pop.group, request, stamped_ms, ordered=pop.ordered):
        effects += _complete(tables, group_queue, before)
        return Reason.OUTDATED  # The pop must search again.
    result = _pop(tables, group_queue, pop, request, stamped_ms)
    if isinstance(result, Reason):
        return result
    reset = tables.resets.get(*group_queue) if tables.resets.count else None
    if reset is not None:
        tables.resets.end(*group_queue, reset[0])
    if tables.pops.get(group_queue) is None:
        tables.put_progress(group_queue, request.next_offset)
    else:
        effects += _complete(tables, group_queue, before)
    return result


def _pop(
    tables: Tables, group_queue: GroupQueue, pop: Pop, request: LeaseRequest, stamped_ms: int
) -> Reason | tuple[int, ...]:
    """Check a lease request, and pass it to the table's method for its kind of pop."""
    offset_range = readable_range(tables, group_queue)
    if isinstance(offset_range, Reason):
        return offset_range
    queue = tables.pops.get(group_queue)
    times = {"stamped_ms": stamped_ms, "invisible_ms": pop.invisible_ms}
    is_lite = request.topic.startswith(QUEUE_NAME_PREFIX)
    if is_lite and (not pop.ordered or isinstance(request, KeyedLeaseRequest)):
        return Reason.INVALID_SETTING
    # A keyed pop first finishes the messages that were popped in order per queue.
    if isinstance(request, KeyedLeaseRequest) and (queue is None or queue.order.allows_keyed_pops):
        if not tables.feature_level.has(KEYED_POPS) or not is_well_formed_keyed(request):
            return Reason.INVALID_SETTING
        if isinstance(request, DeferringLeaseRequest) and not is_well_formed_deferring(
            tables, request
        ):
            return Reason.INVALID_SETTING
        if not continues(request, next_admitted_offset(tables, group_queue), offset_range):
            return Reason.OUTDATED
        if isinstance(request, FairLeaseRequest):
            return tables.pops.pop_fair(group_queue, request, tables, **times)
        return tables.pops.pop_keyed(
            group_queue, request, tables, attempt_id=pop.attempt_id, **times
        )
    if isinstance(request, FairLeaseRequest):
        return Reason.OUTDATED
    if not are_ascending(request.runs, request.first_offset):
        return Reason.INVALID_SETTING
    if request.runs and request.next_offset < sum(request.runs[-1]):
        return Reason.OUTDATED
    if not continues(request, next_pop_offset(tables, group_queue), offset_range):
        return Reason.OUTDATED
    if not pop.ordered:
        if tables.feature_level.has(ARCHIVE) and includes_deleted(tables, request):
            return Reason.OUTDATED
        return tables.pops.pop(group_queue, request, tables, **times)
    if is_lite and queue is not None and not request.runs:  # The pop skips trimmed messages.
        excuses = tables.feature_level.has(TRIMMED_ATTEMPTS)
        tables.pops.trim_queue(group_queue, request.next_offset, excuses=excuses)
    return tables.pops.pop_in_order(
        group_queue, request, tables, attempt_id=pop.attempt_id, **times
    )
