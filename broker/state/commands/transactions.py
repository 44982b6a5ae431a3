"""Commands that end a half message, and that count the checks of its producer.

`EndTransaction` also stores the message that takes the half message's place:

    offset  size  field                                    integers are big-endian
    0       1     tag (15)
    1       1     version (1)
    2       8     stamped_ms
    10      8     log position of the half message's record
    18      1     verdict: 1 committed, 2 rolled back, 3 expired
    19      ...   committed, expired: a whole `PutMessages` of one message; rolled back: nothing

Invariants: one entry stores the message and ends the half message. Two entries could be separated
by a change of leader, and the message would be lost or stored twice. The record lies at the very
end, as in `PutMessages`, so that it is read where it stands.
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import ClassVar, Final

from attrs import frozen

from dledger_py.broker.state import put_messages
from dledger_py.broker.state.effects import Effect
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages, decode_put_messages
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

END_TAG: Final = 15
END_VERSION: Final = 1

END_HEAD = struct.Struct(">BBqqB")
assert END_HEAD.size == 19


class Verdict(IntEnum):
    """How a half message ends."""

    COMMITTED = 1
    """Its message is stored in the real topic."""
    ROLLED_BACK = 2
    """Nothing takes its place."""
    EXPIRED = 3
    """Its producer did not end it in time: a copy is kept in `TRANS_CHECK_MAX_TIME_TOPIC`."""


@frozen(kw_only=True)
class EndTransaction:
    """End a half message if it is pending."""

    stamped_ms: int
    half_position: int
    verdict: Verdict
    put: bytes = b""
    """The payload of a `PutMessages` with the one message; empty if there is none."""

    messages_at: ClassVar = END_HEAD.size

    @property
    def messages(self) -> PutMessages | None:
        """The message to store. **Raises** as `decode_put_messages`."""
        return decode_put_messages(self.put) if self.put else None

    def apply(self, tables: Tables, position: int) -> Applied:
        messages = self.messages
        if tables.transactions.get(self.half_position) is None:
            if messages is not None:
                tables.declined_puts.add(position)
            detail = f"no half message is pending at log position {self.half_position}"
            return Applied(Declined(reason=Reason.NOT_PENDING, detail=detail))
        effects: Sequence[Effect] = ()
        if messages is not None:
            topic, queue_id = messages.queues[0]
            if tables.deletions.is_void(topic, self.half_position):
                tables.declined_puts.add(position)
                detail = f"topic {topic!r} was deleted after the half message was stored"
                return Applied(Declined(reason=Reason.UNKNOWN_TOPIC, detail=detail))
            applied = tables.put_messages(messages, position + self.messages_at)
            assert isinstance(applied.reply, list)
            (outcome,) = applied.reply
            if isinstance(outcome, Reason):
                tables.declined_puts.add(position)
                detail = f"queue {queue_id} of topic {topic!r}: {outcome.value}"
                return Applied(Declined(reason=outcome, detail=detail))
            effects = applied.effects
        tables.transactions.end(self.half_position)
        return Applied(Done(changed=True), effects)


def encode_end_transaction(command: EndTransaction) -> bytes:
    """The payload of the command."""
    position, verdict = command.half_position, command.verdict.value
    return END_HEAD.pack(END_TAG, END_VERSION, command.stamped_ms, position, verdict) + command.put


def decode_end_transaction(payload: bytes | memoryview) -> EndTransaction:
    """The command of a payload; applying it checks that the record fills the payload.

    **Raises** `UnknownCommand` for another version, of either command; `MalformedCommand` for
    anything that `encode_end_transaction` does not write.
    """
    view = memoryview(payload)
    tag, version = view[0], view[1]
    assert tag == END_TAG
    if version != END_VERSION:
        raise UnknownCommand(tag, version)
    try:
        _tag, _version, stamped_ms, position, number = END_HEAD.unpack_from(view)
        verdict = Verdict(number)
    except (struct.error, ValueError) as error:
        raise MalformedCommand(f"EndTransaction: {error}") from error
    put = bytes(view[END_HEAD.size :])
    if bool(put) == (verdict is Verdict.ROLLED_BACK):
        raise MalformedCommand(f"EndTransaction: {verdict.name} with {len(put)} bytes of messages")
    command = EndTransaction(
        stamped_ms=stamped_ms, half_position=position, verdict=verdict, put=put
    )
    if put:
        if len(put) < 2 or put[0] != put_messages.TAG:
            raise MalformedCommand("EndTransaction: no PutMessages follows the head")
        messages = command.messages
        assert messages is not None
        if len(messages.queues) != 1 or len(messages.table) != MESSAGE.size:
            raise MalformedCommand("EndTransaction: expected one message for one queue")
    return command


@frozen(kw_only=True)
class CheckedTransactions:
    """The producers of these half messages were asked for the state of their transactions."""

    stamped_ms: int
    halves: tuple[int, ...]
    """Log positions of their records."""

    def apply(self, tables: Tables, position: int) -> Applied:
        checked = [tables.transactions.checked(at, self.stamped_ms) for at in self.halves]
        return Applied(Done(changed=any(checked)))
