"""Commands that resolve half messages and record the transaction checks sent to producers.

`EndTransaction` also stores the message that replaces the half message. It has this layout:

    offset  size  field                                    integers are big-endian
    0       1     tag (15)
    1       1     version (1)
    2       8     stamped_ms
    10      8     log position of the half message's record
    18      1     verdict: 1 committed, 2 rolled back, 3 expired
    19      ...   a complete `PutMessages` with one message; absent if rolled back

Invariants: A single entry both stores the message and resolves the half message. If these were
separate entries, a leader change between them could lose or duplicate the message. As in
`PutMessages`, the record is at the end of the payload, so that it can be read in place.

See also: `transaction_batches` defines the command that carries many verdicts.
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
    """The outcome of a transaction."""

    COMMITTED = 1
    """The message is stored in its real topic."""
    ROLLED_BACK = 2
    """The message is discarded."""
    EXPIRED = 3
    """The producer did not end the transaction in time. A copy of the message is stored in
    `TRANS_CHECK_MAX_TIME_TOPIC`.
    """


@frozen(kw_only=True)
class EndTransaction:
    """Resolve a half message if it is still pending."""

    stamped_ms: int
    half_position: int
    verdict: Verdict
    put: bytes = b""
    """An encoded `PutMessages` that contains the message to store, or empty if there is none."""

    messages_at: ClassVar = END_HEAD.size

    @property
    def messages(self) -> PutMessages | None:
        """The message to store, if any. **Raises** the same errors as `decode_put_messages`."""
        return decode_put_messages(self.put) if self.put else None

    def apply(self, tables: Tables, position: int) -> Applied:
        messages = self.messages
        queue = None if messages is None else messages.queues[0]
        if (declined := reason_to_decline(tables, self.half_position, queue)) is not None:
            if messages is not None:
                tables.declined_puts.add(position)
            return Applied(declined)
        effects: Sequence[Effect] = ()
        if messages is not None:
            effects = tables.put_messages(messages, position + self.messages_at).effects
        tables.transactions.end(self.half_position)
        return Applied(Done(changed=True), effects)


def reason_to_decline(
    tables: Tables, half_position: int, queue: tuple[str, int] | None
) -> Declined | None:
    """Return the reply to a verdict that cannot take effect, or None if it can.

    `queue` is the (topic, queue id) for the verdict's message, or None for a rollback.
    """
    if tables.transactions.get(half_position) is None:
        detail = f"no half message is pending at log position {half_position}"
        return Declined(reason=Reason.NOT_PENDING, detail=detail)
    if queue is None:
        return None
    topic, queue_id = queue
    if tables.deletions.deleted_after(topic, half_position):
        detail = f"topic {topic!r} was deleted after the half message was stored"
        return Declined(reason=Reason.UNKNOWN_TOPIC, detail=detail)
    config = tables.topics.by_name.get(topic)
    if config is not None and (
        0 <= queue_id < config.read_queues or 0 <= queue_id < config.write_queues
    ):
        return None
    reason = Reason.UNKNOWN_TOPIC if config is None else Reason.UNKNOWN_QUEUE
    detail = f"cannot store the message in queue {queue_id} of topic {topic!r}: {reason.value}"
    return Declined(reason=reason, detail=detail)


def encode_end_transaction(command: EndTransaction) -> bytes:
    """Encode the payload of an `EndTransaction` command."""
    position, verdict = command.half_position, command.verdict.value
    return END_HEAD.pack(END_TAG, END_VERSION, command.stamped_ms, position, verdict) + command.put


def decode_end_transaction(payload: bytes | memoryview) -> EndTransaction:
    """Decode the payload of an `EndTransaction` command.

    The record's size is checked against the payload size later, when the command is applied.

    **Raises** `UnknownCommand` if the version of this command or of its `PutMessages` is unknown,
    and `MalformedCommand` if `encode_end_transaction` could not have produced the payload.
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
        raise MalformedCommand(
            f"EndTransaction: the verdict {verdict.name} is followed by {len(put)} bytes; expected "
            "no message for a rollback and one message otherwise"
        )
    command = EndTransaction(
        stamped_ms=stamped_ms, half_position=position, verdict=verdict, put=put
    )
    if put:
        if len(put) < 2 or put[0] != put_messages.TAG:
            raise MalformedCommand("EndTransaction: the header is not followed by a PutMessages")
        messages = command.messages
        assert messages is not None
        if len(messages.queues) != 1 or len(messages.table) != MESSAGE.size:
            raise MalformedCommand("EndTransaction: expected one message for one queue")
    return command


@frozen(kw_only=True)
class CheckedTransactions:
    """Record that a transaction check was sent to the producer of each of these half messages."""

    stamped_ms: int
    halves: tuple[int, ...]
    """The log positions of the half messages."""

    def apply(self, tables: Tables, position: int) -> Applied:
        checked = [
            tables.transactions.checked(half_position, self.stamped_ms)
            for half_position in self.halves
        ]
        return Applied(Done(changed=any(checked)))
