"""Defines `PutMessages`, the command that stores messages.

    offset  size  field                                    integers are big-endian
    0       1     tag (1)
    1       1     version (1, `LITE_VERSION` or `IDEMPOTENT_VERSION`)
    2       8     stamped_ms
    10      2     number of queues q
    12      4     number of messages m
    16      ...   q times: queue id i32, topic length u8, topic UTF-8
    ...     14 m  m times: index into the queue table u16, record size u32, tag code i64
    ...     ...   the records in RocketMQ's storage format, with blank offset fields

Invariants: The records stay in this entry, and their log position is the *physical offset* that
clients see. The layout is therefore never rewritten, and nothing follows the records. Each queue
appears in the table once, regardless of how many messages it receives. Neither the encoder nor the
decoder inspects the records.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from dledger_py import native
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.native.interface import MessageTuple

TAG: Final = 1
VERSION: Final = 1
LITE_VERSION: Final = 2
"""This version has the same layout, but members also add its records to their lite topics."""
IDEMPOTENT_VERSION: Final = 3
"""Like `LITE_VERSION`, but the command has one record, whose idempotency key members record."""

HEAD = struct.Struct(">BBqHI")
assert HEAD.size == 16

QUEUE = struct.Struct(">iB")
assert QUEUE.size == 5

MESSAGE = struct.Struct(">HIq")
assert MESSAGE.size == 14

QUEUES_MAX: Final = 65_535  # A message refers to its queue with a u16 index.
MESSAGES_MAX: Final = 65_536
"""The maximum number of messages per command, which bounds the memory needed to apply it. In
practice, a proposal reaches its byte limit first.
"""


class Message(NamedTuple):
    """A message to store. The compiled code depends on the order of the fields."""

    topic: str
    queue_id: int
    tags_code: int
    """The hash of the tag, or the due time of a delayed message."""
    record: bytes

    def __hash__(self) -> int:
        """Ignore the tuple's cached hash, which the compiled code cannot initialise."""
        return hash(self[:])


class PutMessages(Struct, frozen=True, kw_only=True):
    """The messages to store, decoded just enough to assign their offsets."""

    stamped_ms: int
    queues: tuple[tuple[str, int], ...]
    table: memoryview
    """One `MESSAGE` struct per message."""
    records_at: int
    """The offset of the first record within the payload."""
    payload: memoryview
    lite_records: memoryview | None = None
    """The records, if some of them may belong to lite topics."""
    is_idempotent: bool = False


def encode_put_messages(stamped_ms: int, messages: Sequence[MessageTuple]) -> bytes:
    """Encode the payload of a `PutMessages` command.

    Messages for the same queue are assigned offsets in the order given.
    """
    if native.compiled and (payload := native.compiled.encode_put_messages(stamped_ms, messages)):
        return payload
    numbers: dict[tuple[str, int], int] = {}
    pack = MESSAGE.pack
    table = []
    records = []
    for topic, queue_id, tags_code, record in messages:
        key = (topic, queue_id)
        number = numbers.get(key)
        if number is None:
            number = numbers[key] = len(numbers)
        table.append(pack(number, len(record), tags_code))
        records.append(record)
    assert len(messages) <= MESSAGES_MAX
    parts = [HEAD.pack(TAG, VERSION, stamped_ms, len(numbers), len(messages))]
    for topic, queue_id in numbers:
        name = topic.encode()
        parts.append(QUEUE.pack(queue_id, len(name)) + name)
    return b"".join(parts + table + records)


def with_lite_version(payload: bytes) -> bytes:
    """Mark an encoded `PutMessages` as containing messages for lite topics."""
    return bytes((TAG, LITE_VERSION)) + payload[2:]


def with_idempotent_version(payload: bytes) -> bytes:
    """Mark an encoded `PutMessages` as containing one message with an idempotency key."""
    return bytes((TAG, IDEMPOTENT_VERSION)) + payload[2:]


def decode_put_messages(payload: bytes | memoryview) -> PutMessages:
    """Decode the payload of a `PutMessages` command.

    The record sizes are checked against the payload size later, when the command is applied.

    **Raises** `UnknownCommand` if the version is unknown, and `MalformedCommand` if
    `encode_put_messages` could not have produced the payload.
    """
    view = memoryview(payload)
    try:
        tag, version, stamped_ms, queue_count, message_count = HEAD.unpack_from(view)
        assert tag == TAG
        if version not in (VERSION, LITE_VERSION, IDEMPOTENT_VERSION):
            raise UnknownCommand(tag, version)
        offset = HEAD.size
        queues = []
        for _ in range(queue_count):
            queue_id, length = QUEUE.unpack_from(view, offset)
            offset += QUEUE.size
            # If the payload is truncated inside a name, the `records_at` check below detects it.
            queues.append((str(view[offset : offset + length], "utf-8"), queue_id))
            offset += length
    except (struct.error, UnicodeDecodeError) as error:
        raise MalformedCommand(f"PutMessages: {error}") from error
    records_at = offset + message_count * MESSAGE.size
    if message_count > MESSAGES_MAX or records_at > len(view):
        raise MalformedCommand(
            f"malformed PutMessages: invalid message count {message_count} for a "
            f"{len(view)}-byte payload (the limit is {MESSAGES_MAX})"
        )
    if len(set(queues)) != len(queues):
        raise MalformedCommand("malformed PutMessages: duplicate queue in the queue table")
    return PutMessages(
        stamped_ms=stamped_ms,
        queues=tuple(queues),
        table=view[offset:records_at],
        records_at=records_at,
        payload=view,
        lite_records=None if version == VERSION else view[records_at:],
        is_idempotent=version == IDEMPOTENT_VERSION,
    )
