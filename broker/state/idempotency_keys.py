"""Remembers, for an hour, which message was stored under each idempotency key.

The keys of each half hour form one *generation*, which is dropped as a whole, so expiry costs
nothing per key. A key is stored as a 96-bit hash of its topic and its text.

Invariant: A key is recorded by the entry that stores its message, so neither exists without the
other, on any member.

See also: `produce.idempotent_sends` consults the table, and
docs/decisions/log-based-deduplication.md explains the design.
"""

import struct
from base64 import b64encode
from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec
from attrs import define, field

from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.names import TIMER_TOPIC
from dledger_py.broker.state.packed_table import PackedTable, bucket_rows
from dledger_py.broker.state.put_messages import PutMessages
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.remoting.commands.send import IDEMPOTENCY_WINDOW_MS
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, decode_record

GENERATION_MS: Final = IDEMPOTENCY_WINDOW_MS // 2

BucketRow = tuple[int, int, bytes]
"""(generation, bucket number, bucket)."""


class FirstSend(NamedTuple):
    """What the response to the first send with a key contained."""

    stamped_ms: int
    unique_id: str
    store_host: bytes
    queue_id: int
    """The destination queue, even if the message is delayed."""
    deliver_ms: int | None
    offset: int
    position: int


_DECODER: Final = msgspec.msgpack.Decoder(dict[str, FirstSend])


@define
class _Generation:
    count: int = 0
    rows: PackedTable[FirstSend] = field(factory=lambda: PackedTable(_DECODER))


@define
class IdempotencyKeys:
    """The keys, by the half hour in which they were first sent."""

    _generations: dict[int, _Generation] = field(factory=dict)

    def find(self, key_hash: str, now_ms: int) -> FirstSend | None:
        """Return the latest message that was stored under a key within the window, or None."""
        for number in sorted(self._generations, reverse=True):
            if first := self._generations[number].rows.get(key_hash):
                return first if now_ms - first.stamped_ms < IDEMPOTENCY_WINDOW_MS else None
        return None

    def count_at(self, now_ms: int) -> int:
        """Return the number of keys in the generation that a time belongs to."""
        generation = self._generations.get(now_ms // GENERATION_MS)
        return generation.count if generation else 0

    def add(self, key_hash: str, first: FirstSend) -> None:
        """Record a key."""
        generation = self._generations.setdefault(first.stamped_ms // GENERATION_MS, _Generation())
        generation.count += generation.rows.get(key_hash) is None
        generation.rows.put(key_hash, first)

    def forget(self, now_ms: int) -> None:
        """Drop the generations in which every key has expired."""
        if self._generations:
            oldest = (now_ms - IDEMPOTENCY_WINDOW_MS) // GENERATION_MS
            for number in [number for number in self._generations if number < oldest]:
                del self._generations[number]

    def copy_buckets(self) -> dict[int, dict[int, bytes]]:
        """Return an immutable copy of the contents, for `generation_rows`."""
        return {number: table.rows.copy_buckets() for number, table in self._generations.items()}

    def restore(self, number: int, bucket: int, encoded: bytes) -> None:
        """Restore a bucket from a snapshot. **Raises** `MalformedCommand` if it is invalid."""
        generation = self._generations.setdefault(number, _Generation())
        generation.rows.restore(bucket, encoded)
        generation.count += len(generation.rows.bucket(bucket))


def generation_rows(generations: Mapping[int, Mapping[int, bytes]]) -> Iterator[BucketRow]:
    """Yield the buckets of all generations, in ascending order."""
    for number in sorted(generations):
        yield from ((number, *row) for row in bucket_rows(generations[number]))


def hash_key(topic: str, key: str) -> str:
    """Return the text under which a topic's key is stored. This is part of the snapshot format."""
    return b64encode(blake2b(f"{topic}\0{key}".encode(), digest_size=12).digest()).decode()


class KeyedMessage(NamedTuple):
    """The message of a `PutMessages` command that has `IDEMPOTENT_VERSION`."""

    key_hash: str
    stamped_ms: int
    unique_id: str
    store_host: bytes
    queue_id: int
    deliver_ms: int | None

    def record_in(self, keys: IdempotencyKeys, reply: MessageReply) -> None:
        """Record the key, unless the message was rejected."""
        if not isinstance(reply, Reason):
            keys.add(self.key_hash, FirstSend(*self[1:], *reply))


def keyed_message(command: PutMessages) -> KeyedMessage:
    """Read the first record of a command. **Raises** `MalformedCommand` if it is invalid."""
    try:
        record = decode_record(command.payload, command.records_at)
        properties = props.decode(record.properties)
        topic, queue_id = command.queues[0]
        deliver_ms = int(properties[props.TIMER_OUT_MS]) if topic == TIMER_TOPIC else None
        if topic in DELAY_TOPICS:
            topic, queue_id = properties[props.REAL_TOPIC], int(properties[props.REAL_QUEUE_ID])
        key_hash = hash_key(topic, properties[props.IDEMPOTENCY_KEY])
        unique_id, host = properties[props.UNIQ_KEY], bytes(record.store_host)
    except (MalformedRecord, LookupError, ValueError, struct.error) as error:
        raise MalformedCommand(f"PutMessages has no valid idempotent message: {error}") from error
    return KeyedMessage(key_hash, command.stamped_ms, unique_id, host, queue_id, deliver_ms)
