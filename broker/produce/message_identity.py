"""Computes message identities, which are used to find duplicates.

An identity is a hash of a message's topic and unique id. It excludes the content, so that a message
replaces the earlier ones with its id.

Invariants:

- Equal identities do not prove that two messages are the same, so the records must still be
  compared.
- An identity is based on Python's string hashes, so it is valid only within one process.
- Messages without a unique id do not have an identity. Neither do retries and dead letters, because
  consumers resend the same message on purpose.
- The identity of a delayed or half message uses its destination topic, not the internal topic that
  holds it.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from attrs import define, field

from dledger_py.broker.state import names, put_messages
from dledger_py.broker.state.put_messages import MESSAGE, QUEUE, decode_put_messages
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.remoting.wire import properties as props

_UNIQUE_ID: Final = f"{props.UNIQ_KEY}\x01".encode()
_REAL_TOPIC: Final = f"{props.REAL_TOPIC}\x01".encode()
_PROPERTY_END: Final = b"\x02"
_NAME_BYTES: Final = len(_UNIQUE_ID)

STAGING_TOPICS: Final = frozenset({*DELAY_TOPICS, names.HALF_TOPIC})
"""The topics that hold messages temporarily. Each message names its destination in a property."""


def identity_of(data: bytes, start: int, end: int, topic: str) -> int:
    """Return the identity of the record at `data[start:end]`, or 0 if it has no unique id.

    `topic` is the record's destination topic. `native/sends.c` computes the same value.
    """
    unique_id = unique_id_in(data, start, end)
    if not unique_id:
        return 0
    return _hash_of_id(unique_id) ^ hash(topic)


def unique_id_in[Bytes: (bytes, bytearray)](data: Bytes, record_start: int, end: int) -> Bytes:
    """Return the encoded unique id property of a record, or empty bytes if it has none."""
    start = data.rfind(_UNIQUE_ID, record_start, end)
    return data[start : data.find(_PROPERTY_END, start, end) + 1 or end] if start >= 0 else data[:0]


def destination_topic(data: bytes, record_start: int, end: int, topic: str) -> str | None:
    """Return the destination of a record stored in `topic`, or None for a retry or dead letter."""
    if topic in STAGING_TOPICS:
        start = data.rfind(_REAL_TOPIC, record_start, end)
        if start < 0:
            return None
        start += len(_REAL_TOPIC)
        topic = data[start : data.find(_PROPERTY_END, start, end)].decode("utf-8", "replace")
    if names.is_retry_topic(topic) or names.is_dead_letter_topic(topic):
        return None
    return topic


def identified_records(payload: bytes, substring: bytes = b"") -> Iterator[tuple[int, int]]:
    """Yield the identity and payload offset of each record in a `PutMessages` command.

    Records are included only if `substring` occurs in their bytes.
    """
    if payload[0] != put_messages.TAG:
        return
    put = decode_put_messages(payload)
    start = put.records_at
    for number, size, _tags_code in MESSAGE.iter_unpack(put.table):
        end = start + size
        if payload.find(substring, start, end) >= 0:
            topic = destination_topic(payload, start, end, put.queues[number][0])
            identity = 0 if topic is None else identity_of(payload, start, end, topic)
            if identity:
                yield identity, start
        start = end


@define(eq=False)
class IdentityReader:
    """Computes the identities of many records in bulk.

    In consecutive records, the unique id usually has the same length and the same distance from the
    end of the record. The reader therefore extracts all the ids with fixed slices, and searches the
    individual records only if that fails.
    """

    _id_to_end: int = field(default=0, init=False)
    """The distance from the start of the last unique id property to the end of its record.
    """
    _id_bytes: int = field(default=0, init=False)
    """The length of the most recently seen unique id property."""

    def stored(
        self, topic: str, locations: list[tuple[int, int]], payload: bytes, position: int
    ) -> list[int]:
        """Return the identities of records that are stored in a topic.

        `locations` contains the log position and size of each record. `position` is the log
        position of the payload.
        """
        if topic in STAGING_TOPICS or topic.startswith("%"):
            return _identities_by_destination(topic, locations, payload, position)
        id_bytes, shift = self._id_bytes, position + self._id_to_end
        ids = [payload[(begin := at + size - shift) : begin + id_bytes] for at, size in locations]
        joined_ids = b"".join(ids)
        if not _are_unique_ids(joined_ids, len(ids), id_bytes):
            return self._search(topic, locations, payload, position)
        return _combine(topic, joined_ids, id_bytes)

    def for_new_records(self, topic: str, records: Sequence[bytes]) -> list[int]:
        """Return the identities of records about to be stored in their destination topic."""
        id_to_end, id_bytes = self._id_to_end, self._id_bytes
        ids = [record[-id_to_end : id_bytes - id_to_end] for record in records]
        joined_ids = b"".join(ids)
        if id_to_end <= id_bytes or not _are_unique_ids(joined_ids, len(ids), id_bytes):
            return [
                identity
                for record in records
                for identity in self._search(topic, [(0, len(record))], record, 0)
            ]
        return _combine(topic, joined_ids, id_bytes)

    def _search(
        self, topic: str, locations: list[tuple[int, int]], payload: bytes, position: int
    ) -> list[int]:
        """Like `stored`, but search each record for its unique id."""
        identities = []
        for record_position, size in locations:
            start = record_position - position
            end = start + size
            unique_id = unique_id_in(payload, start, end)
            if unique_id:
                self._id_to_end = end - payload.rfind(_UNIQUE_ID, start, end)
                self._id_bytes = len(unique_id)
                identities.append(identity_of(payload, start, end, topic))
        return identities


def scattered_identities(
    data: bytearray, offset: int, queues: int, messages: int, hashes: dict[bytes, int | None]
) -> list[int] | None:
    """Return the identities in a `PutMessages` command that has few messages per queue.

    The command's queue table starts at `offset`, and `hashes` caches the hashes of topic names.
    Return None if any record would have to be read to find its destination topic.
    """
    topics = []
    for _ in range(queues):
        offset += QUEUE.size
        name = bytes(data[offset : offset + data[offset - 1]])
        offset += len(name)
        if name not in hashes:
            hashes[name] = _hash_of_topic(name)
        topic_hash = hashes[name]
        if topic_hash is None:
            return None
        topics.append(topic_hash)
    identities = []
    start = offset + messages * MESSAGE.size
    for number, size, _tags_code in MESSAGE.iter_unpack(bytes(data[offset:start])):
        unique_id = unique_id_in(data, start, start + size)
        if unique_id:
            identities.append(_hash_of_id(unique_id) ^ topics[number])
        start += size
    return identities


def _hash_of_id(unique_id: bytes | bytearray) -> int:
    """Extract the id from an encoded unique id property, and return its hash."""
    return hash(unique_id[_NAME_BYTES:].rstrip(_PROPERTY_END).decode("latin-1"))


def _hash_of_topic(topic: bytes) -> int | None:
    """Return the topic's hash, or None if each record must be read to find its destination."""
    name = topic.decode()
    return None if name in STAGING_TOPICS or name.startswith("%") else hash(name)


def _combine(topic: str, joined_ids: bytes, id_bytes: int) -> list[int]:
    """Compute identities from the records' concatenated unique id properties."""
    text, topic_hash = joined_ids.decode("latin-1"), hash(topic)
    starts = range(_NAME_BYTES, len(text), id_bytes)
    id_size = id_bytes - _NAME_BYTES - len(_PROPERTY_END)
    return [hash(text[start : start + id_size]) ^ topic_hash for start in starts]


def _are_unique_ids(joined_ids: bytes, count: int, id_bytes: int) -> bool:
    """Check whether the bytes consist of exactly `count` unique id properties of this length."""
    return (
        len(joined_ids) == id_bytes * count
        and joined_ids.count(_UNIQUE_ID) == joined_ids.count(_PROPERTY_END) == count
        and joined_ids[8::id_bytes] == b"\x01" * count
        and joined_ids[id_bytes - 1 :: id_bytes] == _PROPERTY_END * count
    )


def _identities_by_destination(
    topic: str, locations: list[tuple[int, int]], payload: bytes, position: int
) -> list[int]:
    """Return the identities of records whose destination topic must be looked up individually."""
    identities = []
    for record_position, size in locations:
        start = record_position - position
        destination = destination_topic(payload, start, start + size, topic)
        if destination is not None:
            identity = identity_of(payload, start, start + size, destination)
            if identity:
                identities.append(identity)
    return identities
