"""Commands that move delayed messages when they are due, or recall them.

See also: `state.moves` tracks the moved and recalled messages, and `delay.deliveries` decides when
a message is due.
"""

from collections.abc import Sequence
from typing import Final

from attrs import frozen

from dledger_py.broker.state.cbor import converter
from dledger_py.broker.state.conditional_puts import encode_conditional_put, split_conditional_put
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import LOST_CHUNKS
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.names import TIMER_TOPIC
from dledger_py.broker.state.put_messages import PutMessages, decode_put_messages
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import earliest_delivery_ms
from dledger_py.ledger.machine import Applied
from dledger_py.native.interface import MessageTuple

MOVE_TAG: Final = 13
MOVE_VERSION: Final = 1

_MOVE: Final = converter(Move)


@frozen(kw_only=True)
class MoveMessages:
    """Store due messages and advance their delay queue's cursor in one atomic step."""

    move: Move
    messages: PutMessages
    messages_at: int
    """The offset within the payload at which the embedded `PutMessages` starts."""

    @property
    def stamped_ms(self) -> int:
        """The time at which the command was proposed."""
        return self.move.stamped_ms

    def apply(self, tables: Tables, position: int) -> Applied:
        error = self._error(tables)
        if error is not None:
            if self.messages.queues:
                tables.declined_puts.add(position)
            return decline(Reason.OUTDATED, error)
        applied = tables.queues.put(self.messages, tables.topics, position + self.messages_at)
        if tables.moves.advance(self.move):
            tables.moves.recall_hashes_by_minute.forget(_all_delivered_up_to_ms(tables, self.move))
        return applied

    def _error(self, tables: Tables) -> str | None:
        """Return the reason why the messages cannot be moved in the current state, or None."""
        move = self.move
        end = tables.queues.next_offset(move.topic, move.queue_id)
        overtakes = move.first_offset != tables.moves.cursor(move.topic, move.queue_id)
        is_permitted = not overtakes or tables.feature_level.has(LOST_CHUNKS)
        if move.next_offset > end or not is_permitted or not tables.moves.admits(move):
            return "the state has changed since the move was proposed"
        for topic, queue_id in self.messages.queues:
            config = tables.topics.get(topic)
            # The next proposal chooses another queue. Messages for a deleted topic are dropped.
            if config is not None and not 0 <= queue_id < config.queues:
                return f"topic {topic!r} has fewer queues than when the move was proposed"
        return None


def _all_delivered_up_to_ms(tables: Tables, move: Move) -> int:
    """Return a delivery time before which no message is waiting.

    A message can be late by any amount if it is in an unreadable chunk, or in the backlog after an
    outage. Its recall must outlast it.
    """
    times_ms = [tables.moves.delivered_up_to_ms]
    if tables.feature_level.has(LOST_CHUNKS):
        times_ms.append(move.soonest_ms)
        for queue_id in tables.queues.queue_ids(TIMER_TOPIC):
            cursor = tables.moves.cursor(TIMER_TOPIC, queue_id)
            if placed := tables.archive.find(TIMER_TOPIC, queue_id, cursor):
                times_ms.append(earliest_delivery_ms(queue_id, placed[1].oldest_ms))
    return min(times_ms)


def encode_move(move: Move, messages: Sequence[MessageTuple]) -> bytes:
    """Encode the payload of a `MoveMessages` command."""
    head = _MOVE.to_primitives(move)
    return encode_conditional_put(MOVE_TAG, MOVE_VERSION, head, move.stamped_ms, messages)


def decode_move(payload: bytes | memoryview) -> MoveMessages:
    """Decode the payload of a `MoveMessages` command.

    **Raises** `UnknownCommand` if the version is unknown, and `MalformedCommand` if the payload is
    invalid.
    """
    view = memoryview(payload)
    head, messages_at = split_conditional_put(view, MOVE_VERSION, "MoveMessages")
    move = _MOVE.from_primitives(head)
    if not 0 <= move.first_offset < move.next_offset:
        raise MalformedCommand(
            f"MoveMessages has an invalid offset range from {move.first_offset} to "
            f"{move.next_offset}"
        )
    return MoveMessages(
        move=move, messages=decode_put_messages(view[messages_at:]), messages_at=messages_at
    )


@frozen(kw_only=True)
class RecallMessage:
    """Cancel the delivery of a message that is scheduled for a specific time."""

    stamped_ms: int
    topic: str
    """The topic that the message was sent to."""
    unique_id: str
    deliver_ms: int

    def apply(self, tables: Tables, position: int) -> Applied:
        error = tables.moves.recall(
            self.topic, self.unique_id, self.deliver_ms, tables.feature_level
        )
        if error is not None:
            return decline(Reason.OUTDATED, error)
        return Applied(Done(changed=True))
