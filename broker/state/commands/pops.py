"""Commands that pop, acknowledge, extend, suspend, expire and redeliver messages.

Invariants: Any command that changes a group's in-flight messages or queue position also stores the
group's progress in the offset table. An offset reset is complete once the group pops from the new
offset.

See also: `state.pops` defines *in flight* and contains the table that these commands change.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from attrs import frozen

from dledger_py.broker.state.cbor import converter
from dledger_py.broker.state.conditional_puts import encode_conditional_put, split_conditional_put
from dledger_py.broker.state.effects import DueTimeAdvanced, Effect, QueueFreed
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import EXACT_ATTEMPTS
from dledger_py.broker.state.pops import (
    MESSAGES_MAX,
    Claim,
    PopKey,
    Run,
    count_offsets,
    runs_to_offsets,
)
from dledger_py.broker.state.put_messages import Message, PutMessages, decode_put_messages
from dledger_py.broker.state.replies import Completed, Declined, Done, Popped, Reason
from dledger_py.broker.state.request_modes import MODES, MODES_MAX, RequestMode
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

REDELIVER_TAG: Final = 21
REDELIVER_VERSION: Final = 1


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


class ExpiredPop(NamedTuple):
    """A handle whose messages become due for redelivery immediately."""

    group: str
    topic: str
    queue_id: int
    first_offset: int
    """The first offset of the handle."""
    pop_ms: int
    """The timestamp of the handle."""


DueCheckpoint = tuple[int, int, int]
"""(first offset, pop timestamp in ms, bit mask of the messages in flight)."""


@frozen(kw_only=True)
class Pop:
    """One pop request and the messages that it claims."""

    group: str
    invisible_ms: int
    """How long the messages are hidden from other consumers, measured from the command's timestamp.
    """
    ordered: bool
    attempt_id: str
    """Identifies an ordered pop. If the response is lost, the client retries with the same id."""
    claims: tuple[Claim, ...]


@frozen(kw_only=True)
class PopMessages:
    """Assign messages to consumers, and temporarily hide the messages from other group members.

    Each claim succeeds or fails independently of the others.
    """

    stamped_ms: int
    pops: tuple[Pop, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        outcomes = tuple(
            tuple(_claim(tables, pop, claim, self.stamped_ms, effects) for claim in pop.claims)
            for pop in self.pops
        )
        return Applied(Popped(outcomes=outcomes), effects)


@frozen(kw_only=True)
class AcknowledgeMessages:
    """Acknowledge in-flight messages, and then change the invisible time of other messages."""

    stamped_ms: int
    acks: tuple[Ack, ...]
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        previous_states: dict[PopKey, _StateBefore] = {}
        acked = 0
        for ack in self.acks:
            key, handle = (ack.group, ack.topic, ack.queue_id), (ack.first_offset, ack.pop_ms)
            previous_states.setdefault(key, _state_before(tables, key))
            for offset in _acknowledged_offsets(ack.runs):
                acked += tables.pops.ack(key, handle, offset)
        changed = _change_invisible_times(
            tables, self.changes, self.stamped_ms, previous_states, suspended=False
        )
        return Applied(
            Completed(acked=acked, changed=changed), _complete_all(tables, previous_states)
        )


@frozen(kw_only=True)
class SuspendMessages:
    """Change the invisible time of messages without counting their deliveries as attempts."""

    stamped_ms: int
    changes: tuple[HandleChange, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        previous_states: dict[PopKey, _StateBefore] = {}
        # Older snapshot versions cannot store suspensions.
        suspended = tables.feature_level.has(EXACT_ATTEMPTS)
        changed = _change_invisible_times(
            tables, self.changes, self.stamped_ms, previous_states, suspended=suspended
        )
        return Applied(Completed(acked=0, changed=changed), _complete_all(tables, previous_states))


@frozen(kw_only=True)
class ExpirePops:
    """Make all messages that are still in flight under these handles due immediately.

    The leader proposes this command when the consumer that popped the messages has left.
    """

    stamped_ms: int
    pops: tuple[ExpiredPop, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        previous_states: dict[PopKey, _StateBefore] = {}
        for pop in self.pops:
            key, handle = (pop.group, pop.topic, pop.queue_id), (pop.first_offset, pop.pop_ms)
            queue = tables.pops.get(key)
            if queue is not None and queue.has(handle):
                previous_states.setdefault(key, _state_before(tables, key))
                queue.expire(handle, self.stamped_ms)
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
        key = (due.group, due.topic, due.queue_id)
        before = _state_before(tables, key)
        error = self._error(tables)
        if error is not None:
            if self.messages.queues:
                tables.declined_puts.add(position)
            return Applied(Declined(reason=Reason.OUTDATED, detail=error))
        applied = tables.queues.put(self.messages, tables.topics, position + self.messages_at)
        for first, pop_ms, _pending in due.checkpoints:
            tables.pops.redelivered(key, (first, pop_ms))
        return Applied(Done(changed=True), [*applied.effects, *_complete(tables, key, before)])

    def _error(self, tables: Tables) -> str | None:
        """Return the reason why the messages cannot be moved in the current state, or None."""
        due = self.due
        queue = tables.pops.get((due.group, due.topic, due.queue_id))
        for first, pop_ms, pending in due.checkpoints:
            checkpoint = queue.checkpoints.get((first, pop_ms)) if queue is not None else None
            if checkpoint is None or checkpoint.pending != pending:
                return "a message was acknowledged or changed after the redelivery was proposed"
            if checkpoint.until_ms > due.stamped_ms:
                return "the invisible time of a message has not expired"
        for topic, queue_id in self.messages.queues:
            config = tables.topics.get(topic)
            if config is None or not 0 <= queue_id < config.queues:
                return f"queue {queue_id} of topic {topic!r} does not exist"
        if len({checkpoint[:2] for checkpoint in due.checkpoints}) < len(due.checkpoints):
            return "a checkpoint is listed more than once in the redelivery"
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
            return _declined(Reason.UNKNOWN_TOPIC, f"topic {topic!r} does not exist")
        if group not in tables.groups:
            return _declined(Reason.UNKNOWN_GROUP, f"consumer group {group!r} does not exist")
        if self.mode not in MODES:
            expected = ", ".join(sorted(MODES))
            return _declined(
                Reason.INVALID_SETTING,
                f"invalid request mode {self.mode!r}: expected one of {expected}",
            )
        if not tables.request_modes.has_room(topic, group):
            return _declined(Reason.TABLE_FULL, f"at most {MODES_MAX} request modes can be stored")
        mode = RequestMode(self.mode, self.pop_share_queues)
        return Applied(Done(changed=tables.request_modes.put(topic, group, mode)))


def next_pop_offset(tables: Tables, key: PopKey) -> int | None:
    """Return the offset of the group's next pop, or None if it has never consumed the queue.

    The offset may be outside the queue's valid range, in which case the next pop moves it back into
    range.
    """
    queue = tables.pops.get(key)
    if queue is None:
        return tables.offsets.get(*key)
    return next(iter(queue.order.held), queue.next_offset)


def trim_pops(tables: Tables, starts: Sequence[tuple[str, int, int]]) -> list[Effect]:
    """Remove in-flight messages that are below the new first offsets in `starts`."""
    effects: list[Effect] = []
    if tables.pops.count:
        first_offsets = {(topic, queue_id): first for topic, queue_id, first in starts}
        for key in tables.pops.trim(first_offsets):
            effects += _complete(tables, key, (None, True))
    return effects


_StateBefore = tuple[int | None, bool]
"""The state of a queue before a change: (earliest due time, whether it was consumed in order)."""


def _state_before(tables: Tables, key: PopKey) -> _StateBefore:
    queue = tables.pops.get(key)
    return (None, False) if queue is None else (queue.due_ms, bool(queue.order.held))


def _change_invisible_times(
    tables: Tables,
    changes: Sequence[HandleChange],
    stamped_ms: int,
    previous_states: dict[PopKey, _StateBefore],
    *,
    suspended: bool,
) -> tuple[Reason | int, ...]:
    """Change invisible times and return the outcomes. Add each queue to `previous_states`."""
    outcomes = []
    for change in changes:
        key = (change.group, change.topic, change.queue_id)
        previous_states.setdefault(key, _state_before(tables, key))
        outcomes.append(
            tables.pops.change(
                key,
                (change.first_offset, change.pop_ms),
                change.offset,
                stamped_ms=stamped_ms,
                invisible_ms=change.invisible_ms,
                suspended=suspended,
            )
        )
    return tuple(outcomes)


def _complete_all(tables: Tables, previous_states: dict[PopKey, _StateBefore]) -> list[Effect]:
    return [
        effect
        for key, before in previous_states.items()
        for effect in _complete(tables, key, before)
    ]


def _complete(tables: Tables, key: PopKey, before: _StateBefore) -> list[Effect]:
    """Store the group's progress after a change to a queue, and return the effects."""
    effects: list[Effect] = []
    queue = tables.pops.get(key)
    progress = tables.pops.complete(key)
    if queue is None or progress is None:
        return effects
    tables.offsets.put(*key, progress)
    due_before_ms, was_ordered = before
    due_ms = queue.due_ms
    if due_ms is not None and (due_before_ms is None or due_ms < due_before_ms):
        effects.append(DueTimeAdvanced(*key))
    if was_ordered:
        effects.append(QueueFreed(*key))
    return effects


def _claim(
    tables: Tables, pop: Pop, claim: Claim, stamped_ms: int, effects: list[Effect]
) -> Reason | tuple[int, ...]:
    """Pop the messages of one claim, or return the reason why the claim is declined."""
    key = (pop.group, claim.topic, claim.queue_id)
    reason = _claim_error(tables, key, claim)
    if reason is not None:
        return reason
    before = _state_before(tables, key)
    times = {"stamped_ms": stamped_ms, "invisible_ms": pop.invisible_ms}
    if pop.ordered:
        exact = tables.feature_level.has(EXACT_ATTEMPTS)
        outcome = tables.pops.pop_in_order(
            key, claim, attempt_id=pop.attempt_id, exact_attempts=exact, **times
        )
    else:
        outcome = tables.pops.pop(key, claim, **times)
    if isinstance(outcome, Reason):
        return outcome
    reset = tables.resets.get(*key) if tables.resets.count else None
    if reset is not None:
        tables.resets.end(*key, reset[0])
    if tables.pops.get(key) is None:
        tables.offsets.put(*key, claim.next_offset)
    else:
        effects += _complete(tables, key, before)
    return outcome


def _claim_error(tables: Tables, key: PopKey, claim: Claim) -> Reason | None:
    """Return the reason why the claim is invalid in the current state, or None."""
    group, topic, queue_id = key
    config = tables.topics.get(topic)
    if config is None:
        return Reason.UNKNOWN_TOPIC
    if group not in tables.groups:
        return Reason.UNKNOWN_GROUP
    if not 0 <= queue_id < config.queues:
        return Reason.UNKNOWN_QUEUE
    if count_offsets(claim.runs) > MESSAGES_MAX:
        return Reason.INVALID_SETTING
    runs_end = claim.first_offset
    for first, count in claim.runs:
        if first < runs_end or count < 1:
            return Reason.INVALID_SETTING
        runs_end = first + count
    first = tables.queues.min_offset(topic, queue_id)
    end = tables.queues.next_offset(topic, queue_id)
    if not claim.first_offset <= claim.next_offset <= end or claim.next_offset < runs_end:
        return Reason.OUTDATED
    current = next_pop_offset(tables, key)
    if current is not None and claim.first_offset != max(current, first) and current <= end:
        return Reason.OUTDATED
    return None


def _acknowledged_offsets(runs: tuple[Run, ...]) -> tuple[int, ...]:
    """Expand runs into offsets. The result is empty if the runs cannot fit in a checkpoint."""
    if any(count < 1 for _first, count in runs) or count_offsets(runs) > MESSAGES_MAX:
        return ()
    return tuple(runs_to_offsets(runs))


def _declined(reason: Reason, detail: str) -> Applied:
    return Applied(Declined(reason=reason, detail=detail))
