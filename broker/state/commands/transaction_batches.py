"""Defines `EndTransactions`, the command that resolves many half messages in one entry.

    offset  size  field                                    integers are big-endian
    0       1     tag (35)
    1       1     version (1)
    2       2     number of verdicts n, at least 1
    4       8 n   the log positions of the half messages' records
    ...     n     the verdicts: 1 committed, 2 rolled back, 3 expired
    ...     ...   a complete `PutMessages`, with one message for each verdict except the rollbacks

Invariants: The command has the same outcome as one `EndTransaction` for each verdict, in order. The
message of a declined verdict stays in the log without an offset, and `declined_puts` records the
position of its record.

See also: `transactions` defines the rules for a verdict.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final

from attrs import frozen

from dledger_py.broker.state import put_messages
from dledger_py.broker.state.commands.transactions import Verdict, reason_to_decline
from dledger_py.broker.state.declined_puts import DeclinedPuts
from dledger_py.broker.state.effects import Effect
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.broker.state.put_messages import (
    MESSAGE,
    Message,
    PutMessages,
    decode_put_messages,
    encode_put_messages,
)
from dledger_py.broker.state.replies import Ended
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

BATCH_TAG: Final = 35
BATCH_VERSION: Final = 1

BATCH_HEAD = struct.Struct(">BBH")
assert BATCH_HEAD.size == 4

_POSITION_BYTES: Final = 8
_VERDICTS: Final = bytes(Verdict)
_ROLLED_BACK: Final = Verdict.ROLLED_BACK.value


@frozen(kw_only=True)
class EndTransactions:
    """Resolve each of these half messages if it is still pending. This requires feature level 5."""

    half_positions: tuple[int, ...]
    verdicts: bytes
    """The value of each half message's `Verdict`."""
    messages: PutMessages
    messages_at: int
    """The offset within the payload at which the embedded `PutMessages` starts."""

    @property
    def stamped_ms(self) -> int:
        """The time at which the command was proposed."""
        return self.messages.stamped_ms

    def apply(self, tables: Tables, position: int) -> Applied:
        queues, rows = self.messages.queues, MESSAGE.iter_unpack(self.messages.table)
        record_position = position + self.messages_at + self.messages.records_at
        declined = {}
        for number, half_position in enumerate(self.half_positions):
            queue, size = None, 0
            if self.verdicts[number] != _ROLLED_BACK:
                queue_number, size, _tags_code = next(rows)
                queue = queues[queue_number]
            if (reply := reason_to_decline(tables, half_position, queue)) is None:
                tables.transactions.end(half_position)
            else:
                declined[number] = reply
                if queue is not None:
                    tables.declined_puts.add(record_position)
            record_position += size
        effects: list[Effect] = []
        for messages, messages_position in (
            self.accepted_puts(position, tables.declined_puts)
            if declined
            else [(self.messages, position + self.messages_at)]
        ):
            effects += tables.put_messages(messages, messages_position).effects
        return Applied(Ended(declined=declined), effects)

    def accepted_puts(
        self, position: int, declined_puts: DeclinedPuts
    ) -> Iterator[tuple[PutMessages, int]]:
        """Yield a `PutMessages` for each message whose record is not in `declined_puts`.

        `position` is the log position of this command's payload. Each `PutMessages` comes with the
        position at which to apply it, so that its record is where the record is in the log.
        """
        messages = self.messages
        start, offset = position + self.messages_at, messages.records_at
        for queue_number, size, tags_code in MESSAGE.iter_unpack(messages.table):
            if start + offset not in declined_puts:
                record = bytes(messages.payload[offset : offset + size])
                topic, queue_id = messages.queues[queue_number]
                message = Message(topic, queue_id, tags_code, record)
                put = decode_put_messages(encode_put_messages(messages.stamped_ms, [message]))
                yield put, start + offset - put.records_at
            offset += size


def encode_end_transactions(
    stamped_ms: int,
    half_positions: Sequence[int],
    verdicts: Sequence[Verdict],
    messages: Sequence[Message],
) -> bytes:
    """Encode the payload of an `EndTransactions` command."""
    count = len(half_positions)
    assert 0 < count == len(verdicts) == len(messages) + verdicts.count(Verdict.ROLLED_BACK)
    return b"".join(
        (
            BATCH_HEAD.pack(BATCH_TAG, BATCH_VERSION, count),
            struct.pack(f">{count}q", *half_positions),
            bytes(verdicts),
            encode_put_messages(stamped_ms, messages),
        )
    )


def decode_end_transactions(payload: bytes | memoryview) -> EndTransactions:
    """Decode the payload of an `EndTransactions` command.

    **Raises** `UnknownCommand` if the version of this command or of its `PutMessages` is unknown,
    and `MalformedCommand` if `encode_end_transactions` could not have produced the payload.
    """
    view = memoryview(payload)
    if view[1] != BATCH_VERSION:
        raise UnknownCommand(view[0], view[1])
    count = int.from_bytes(view[2 : BATCH_HEAD.size], "big")
    verdicts_at = BATCH_HEAD.size + count * _POSITION_BYTES
    messages_at = verdicts_at + count
    if not count or messages_at >= len(view) or view[messages_at] != put_messages.TAG:
        raise MalformedCommand(
            f"EndTransactions: a payload of {len(view)} bytes does not contain {count} verdicts "
            "(at least one) and a PutMessages"
        )
    verdicts = bytes(view[verdicts_at:messages_at])
    if invalid := verdicts.translate(None, _VERDICTS):
        raise MalformedCommand(f"EndTransactions: {invalid[0]} is not a valid verdict")
    messages = decode_put_messages(view[messages_at:])
    _check_messages(messages, count - verdicts.count(_ROLLED_BACK))
    return EndTransactions(
        half_positions=struct.unpack_from(f">{count}q", view, BATCH_HEAD.size),
        verdicts=verdicts,
        messages=messages,
        messages_at=messages_at,
    )


def _check_messages(messages: PutMessages, count: int) -> None:
    """Check the message table in advance, because `apply` ends half messages before it stores."""
    if messages.lite_records is not None or len(messages.table) != count * MESSAGE.size:
        raise MalformedCommand(
            f"EndTransactions: expected version 1 of PutMessages with {count} messages"
        )
    end, queue_count = messages.records_at, len(messages.queues)
    for queue_number, size, _tags_code in MESSAGE.iter_unpack(messages.table):
        if queue_number >= queue_count:
            raise MalformedCommand(f"EndTransactions: invalid queue index {queue_number}")
        end += size
    if end != len(messages.payload):
        raise MalformedCommand(
            f"EndTransactions: the records end at byte {end} of a PutMessages of "
            f"{len(messages.payload)} bytes"
        )
