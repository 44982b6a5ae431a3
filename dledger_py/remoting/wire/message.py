"""The format of a stored message, which is the same in the log, in pulls and in transaction checks.

Invariants:
- A record is encoded once. Afterwards, only its queue offset and log position change.
  `patch_offsets` writes them at fixed positions, which the body's CRC does not cover.
- The IPv6 bits of sysFlag reflect the actual host addresses, regardless of what the client sent.
- A topic name longer than 127 bytes requires a V2 record, which the Go, ali-ons and C++ clients
  cannot read. Some topics are named after consumer groups, so the broker limits the length of group
  names.

This module treats the properties as one string, which the `properties` module can decode. Message
bodies are not decompressed.

Source: MessageDecoder, MessageExtEncoder, MessageSysFlag, MessageClientIDSetter, HookUtils.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from struct import Struct as Layout
from typing import Final

from attrs import define, frozen
from zlib_ng.zlib_ng import crc32

from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.schema import Malformed

MAGIC_V1: Final = 0xDAA320A7
MAGIC_V2: Final = 0xDAA320AB

QUEUE_OFFSET_AT: Final = 20
SYS_FLAG_AT: Final = 36
BORN_HOST_AT: Final = 48

# The bits of sysFlag.
COMPRESSED: Final = 1
MULTI_TAGS: Final = 2
TRANSACTION_MASK: Final = 12
TRANSACTION_PREPARED: Final = 4
TRANSACTION_COMMIT: Final = 8
TRANSACTION_ROLLBACK: Final = 12
BORN_HOST_IPV6: Final = 16
STORE_HOST_IPV6: Final = 32
_HOST_IPV6: Final = BORN_HOST_IPV6 | STORE_HOST_IPV6
COMPRESSION_TYPE_MASK: Final = 0x700

PORT_MAX: Final = 0xFFFF
_CACHED_TAG_CHARS_MAX: Final = 128  # the longest tag whose hash is cached, in characters
TOPIC_SIZE_V1_MAX: Final = 127
TOPIC_SIZE_MAX: Final = 255
BODY_CRC_MASK: Final = 0x7FFFFFFF
RECONSUME_TIMES_MAX: Final = 0x7FFFFFFF  # The cap is needed because producers set the count.

_HEAD_V4 = Layout(">IIIiiqqiq8sq8siqi")  # up to and including the body length
_HEAD = {
    (False, False): _HEAD_V4,
    (True, False): Layout(">IIIiiqqiq20sq8siqi"),
    (False, True): Layout(">IIIiiqqiq8sq20siqi"),
    (True, True): Layout(">IIIiiqqiq20sq20siqi"),
}
_BODY_AT: Final = (88, 100, 100, 112)  # indexed by the two IPv6 bits of sysFlag
_OFFSETS = Layout(">qq")
_SIZE_AND_MAGIC = Layout(">II")
_INT = Layout(">i")
_MAGIC_AND_FLAG = Layout(">4xI28xi")
_LONG = Layout(">q")
_INTEGRITY_FIELDS = Layout(">i4xi24xi44xi")  # size, body CRC, sysFlag, body size (with IPv4 hosts)
_BATCH_ITEM = Layout(">iiiii")  # size, magic, crc, flag, body length

assert _HEAD_V4.size == 88
RECORD_OVERHEAD: Final = 91  # the fixed part of a V1 record with IPv4 hosts

_LENGTH_1: Final = [bytes((size,)) for size in range(256)]
_LENGTH_2 = Layout(">H")


class MalformedRecord(Malformed):
    """The data is not a valid message or batch of messages."""


# --- hosts ----------------------------------------------------------------------------------------


def pack_host(host: str, port: int) -> bytes:
    """Encode an address and port in the record format: 8 bytes for IPv4, or 20 for IPv6.

    IPv4-mapped addresses are converted to IPv4.

    **Raises** ValueError if `host` is not an IP address or `port` is out of range. Java consumers
    cannot read a message with an invalid port.
    """
    if not 0 <= port <= PORT_MAX:
        raise ValueError(f"invalid port {port} (expected 0 to {PORT_MAX})")
    address = ip_address(host.partition("%")[0])
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return address.packed + port.to_bytes(4, "big")


def unpack_host(packed: bytes) -> tuple[str, int]:
    """Decode an address and port that `pack_host` encoded."""
    return str(ip_address(packed[:-4])), int.from_bytes(packed[-4:], "big")


# --- records --------------------------------------------------------------------------------------


def encode_record(
    *,
    queue_id: int,
    flag: int,
    sys_flag: int,
    born_timestamp_ms: int,
    born_host: bytes,
    store_timestamp_ms: int,
    store_host: bytes,
    body: bytes,
    topic: str,
    properties: bytes = b"",
    reconsume_times: int = 0,
    prepared_offset: int = 0,
    queue_offset: int = 0,
    physical_offset: int = 0,
) -> bytes:
    """Encode a record. The hosts must be encoded with `pack_host`.

    The two offsets are usually filled in later with `patch_offsets`.

    **Raises** MalformedRecord if the topic or the properties are too long for their length fields.
    """
    layout = _HEAD_V4
    if len(born_host) != 8 or len(store_host) != 8:
        layout = _HEAD[len(born_host) == 20, len(store_host) == 20]
        sys_flag |= (len(born_host) == 20) * BORN_HOST_IPV6 | (
            len(store_host) == 20
        ) * STORE_HOST_IPV6
    elif sys_flag & _HOST_IPV6:
        sys_flag &= ~_HOST_IPV6
    name = topic.encode()
    name_size = len(name)
    body_size = len(body)
    properties_size = len(properties)
    if properties_size > property_text.PROPERTIES_SIZE_MAX:
        raise MalformedRecord(
            f"the properties are too long ({properties_size} bytes, maximum 32767)"
        )
    magic = MAGIC_V1
    if name_size <= TOPIC_SIZE_V1_MAX:
        name_length = _LENGTH_1[name_size]
    elif name_size <= TOPIC_SIZE_MAX:
        magic = MAGIC_V2
        name_length = _LENGTH_2.pack(name_size)
    else:
        raise MalformedRecord(
            f"the topic name is too long ({name_size} bytes, maximum {TOPIC_SIZE_MAX})"
        )
    size = layout.size + body_size + len(name_length) + name_size + 2 + properties_size
    head = layout.pack(
        size,
        magic,
        crc32(body) & BODY_CRC_MASK,
        queue_id,
        flag,
        queue_offset,
        physical_offset,
        sys_flag,
        born_timestamp_ms,
        born_host,
        store_timestamp_ms,
        store_host,
        reconsume_times,
        prepared_offset,
        body_size,
    )
    return b"".join((head, body, name_length, name, _LENGTH_2.pack(properties_size), properties))


def patch_offsets(
    buffer: bytearray | memoryview, position: int, queue_offset: int, physical_offset: int
) -> None:
    """Fill in the offsets of the record that starts at `position`."""
    _OFFSETS.pack_into(buffer, position + QUEUE_OFFSET_AT, queue_offset, physical_offset)


def with_store_host(records: bytes | bytearray, store_host: bytes) -> bytes:
    """Return a copy of consecutive records with another store host, encoded with `pack_host`."""
    copies = []
    for record in map(bytearray, split_records(bytes(records))):
        (sys_flag,) = _INT.unpack_from(record, SYS_FLAG_AT)
        start = BORN_HOST_AT + (20 if sys_flag & BORN_HOST_IPV6 else 8) + _LONG.size
        record[start : start + (20 if sys_flag & STORE_HOST_IPV6 else 8)] = store_host
        family = STORE_HOST_IPV6 if len(store_host) == 20 else 0
        _INT.pack_into(record, SYS_FLAG_AT, sys_flag & ~STORE_HOST_IPV6 | family)
        _INT.pack_into(record, 0, len(record))
        copies.append(record)
    return b"".join(copies)


def record_size(buffer: bytes | bytearray | memoryview, position: int = 0) -> int:
    """Return the size of the record that starts at `position`.

    **Raises** MalformedRecord if no complete record starts there.
    """
    if len(buffer) - position < RECORD_OVERHEAD:
        raise MalformedRecord(
            f"truncated record at position {position}: only {len(buffer) - position} bytes remain"
        )
    size, magic = _SIZE_AND_MAGIC.unpack_from(buffer, position)
    if magic not in (MAGIC_V1, MAGIC_V2):
        raise MalformedRecord(
            f"the record at position {position} has an invalid magic number {magic:#010x}"
        )
    if size < RECORD_OVERHEAD or position + size > len(buffer):
        raise MalformedRecord(
            f"the record at position {position} has an invalid size {size} (the data ends at "
            f"{len(buffer)})"
        )
    return int(size)


def is_intact(buffer: memoryview, position: int, size: int) -> bool:
    """Check whether the data at `position` is a record of the given size with a valid body CRC.

    Return False if the data is not a record.
    """
    if size < RECORD_OVERHEAD or position + size > len(buffer):
        return False
    stored_size, crc, sys_flag, body_size = _INTEGRITY_FIELDS.unpack_from(buffer, position)
    body_at = _HEAD_V4.size
    if sys_flag & _HOST_IPV6:
        body_at = _BODY_AT[sys_flag >> 4 & 3]
        if body_at > size:
            return False
        (body_size,) = _INT.unpack_from(buffer, position + body_at - 4)
    body_at += position
    return bool(
        stored_size == size
        and 0 <= body_size <= position + size - body_at
        and crc32(buffer[body_at : body_at + body_size]) & BODY_CRC_MASK == crc
    )


def store_timestamp_ms(buffer: bytes | bytearray | memoryview, position: int = 0) -> int:
    """Return the store time of the record at `position`."""
    (sys_flag,) = _INT.unpack_from(buffer, position + SYS_FLAG_AT)
    host_size = 20 if sys_flag & BORN_HOST_IPV6 else 8
    (timestamp_ms,) = _LONG.unpack_from(buffer, position + BORN_HOST_AT + host_size)
    return int(timestamp_ms)


def physical_offset_of(record: bytes) -> int:
    """Return the log position of a record, without decoding the record."""
    position: int = _OFFSETS.unpack_from(record, QUEUE_OFFSET_AT)[1]
    return position


def properties_of(buffer: bytes | bytearray | memoryview, position: int, size: int) -> str:
    """Decode only the properties of an intact record, at a third of the cost of `decode_record`.

    Invalid UTF-8 is replaced.

    **Raises** MalformedRecord if the topic extends past the end of the record.
    """
    magic, sys_flag = _MAGIC_AND_FLAG.unpack_from(buffer, position)
    body_at = position + _BODY_AT[sys_flag >> 4 & 3]
    (body_size,) = _INT.unpack_from(buffer, body_at - 4)
    topic_at, end = body_at + body_size, position + size
    if magic == MAGIC_V2 and topic_at + 2 <= end:
        (topic_size,) = _LENGTH_2.unpack_from(buffer, topic_at)
        start = topic_at + 4 + topic_size
    else:
        start = topic_at + 3 + (buffer[topic_at] if topic_at < end else size)
    if start > end:
        raise MalformedRecord(
            f"corrupt record at position {position}: the topic ends at {start}, "
            f"but the record ends at {end}"
        )
    return str(buffer[start:end], "utf-8", "replace")


@define(kw_only=True)
class Record:
    """A decoded stored message.

    Treat instances as immutable. The class is not frozen, because consumers create an instance for
    every message and a frozen class takes 1 µs longer to instantiate.
    """

    size: int
    body_crc: int
    queue_id: int
    flag: int
    queue_offset: int
    physical_offset: int
    sys_flag: int
    born_timestamp_ms: int
    born_host: bytes
    store_timestamp_ms: int
    store_host: bytes
    reconsume_times: int
    prepared_offset: int
    body: bytes
    topic: str
    properties: str

    @property
    def offset_message_id(self) -> str:
        return offset_message_id(self.store_host, self.physical_offset)

    @property
    def next_reconsume_times(self) -> int:
        """The retry count for the next delivery, capped at the largest value that can be stored."""
        return min(self.reconsume_times + 1, RECONSUME_TIMES_MAX)

    def property(self, key: str) -> str | None:
        """Return the value of a property, or None if it is absent or empty."""
        return property_text.find(self.properties, key)


def decode_record(buffer: bytes | bytearray | memoryview, position: int = 0) -> Record:
    """Decode the record at `position`. Use `is_intact` to check its CRC.

    **Raises** MalformedRecord if the record is invalid.
    """
    size = record_size(buffer, position)
    (sys_flag,) = _INT.unpack_from(buffer, position + SYS_FLAG_AT)
    layout = _HEAD_V4
    if sys_flag & _HOST_IPV6:
        layout = _HEAD[bool(sys_flag & BORN_HOST_IPV6), bool(sys_flag & STORE_HOST_IPV6)]
        if layout.size > size:
            raise MalformedRecord(
                f"corrupt record at position {position}: {size} bytes is too small for a record "
                "with IPv6 addresses"
            )
    fields = layout.unpack_from(buffer, position)
    end = position + size
    body_at = position + layout.size
    topic_at = body_at + fields[14]
    if fields[14] < 0 or topic_at + 2 > end:
        raise MalformedRecord(
            f"corrupt record at position {position}: invalid body size {fields[14]} "
            f"(record size {size})"
        )
    if fields[1] == MAGIC_V2:
        (topic_size,) = _LENGTH_2.unpack_from(buffer, topic_at)
        topic_at += 2
    else:
        topic_size = buffer[topic_at]
        topic_at += 1
    properties_at = topic_at + topic_size + 2
    if properties_at > end:
        raise MalformedRecord(
            f"corrupt record at position {position}: invalid topic size {topic_size} "
            f"(record size {size})"
        )
    (properties_size,) = _LENGTH_2.unpack_from(buffer, properties_at - 2)
    if properties_at + properties_size > end:
        raise MalformedRecord(
            f"corrupt record at position {position}: invalid properties size {properties_size} "
            f"(record size {size})"
        )
    try:
        return Record(
            size=size,
            body_crc=fields[2],
            queue_id=fields[3],
            flag=fields[4],
            queue_offset=fields[5],
            physical_offset=fields[6],
            sys_flag=sys_flag,
            born_timestamp_ms=fields[8],
            born_host=fields[9],
            store_timestamp_ms=fields[10],
            store_host=fields[11],
            reconsume_times=fields[12],
            prepared_offset=fields[13],
            body=bytes(buffer[body_at : body_at + fields[14]]),
            topic=str(buffer[topic_at : properties_at - 2], "utf-8"),
            properties=str(buffer[properties_at : properties_at + properties_size], "utf-8"),
        )
    except UnicodeDecodeError as error:
        raise MalformedRecord(
            f"the record at position {position} contains invalid text: {error}"
        ) from error


def split_records(data: bytes) -> list[bytes]:
    """Split the body of a pull response into its records, without decoding them.

    **Raises** MalformedRecord if a record is truncated, or has an invalid size or magic number.
    """
    records = []
    position = 0
    while position < len(data):
        start, position = position, position + record_size(data, position)
        records.append(data[start:position])
    return records


def decode_records(data: bytes | bytearray | memoryview) -> list[Record]:
    """Decode all records in the body of a pull response.

    **Raises** MalformedRecord if a record is invalid or truncated.
    """
    records = []
    position = 0
    while position < len(data):
        record = decode_record(data, position)
        records.append(record)
        position += record.size
    return records


# --- batches --------------------------------------------------------------------------------------


@frozen
class BatchItem:
    """One message in a batch, as the producer encoded it."""

    flag: int
    body: bytes
    properties: bytes


def split_batch_body(body: bytes) -> list[BatchItem]:
    """Split the body of a SEND_BATCH_MESSAGE request into its messages.

    **Raises** MalformedRecord if the length fields are inconsistent.
    """
    return [BatchItem(*item) for item in batch_items(body)]


def batch_items(body: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the flag, body and properties of each message in a batch as a plain tuple.

    **Raises** MalformedRecord on reaching an item whose length fields are inconsistent.
    """
    unpack_item, unpack_size = _BATCH_ITEM.unpack_from, _LENGTH_2.unpack_from
    position, total = 0, len(body)
    while position < total:
        if total - position < _BATCH_ITEM.size + 2:
            raise MalformedRecord(
                f"the batch item at position {position} is truncated: "
                f"only {total - position} bytes are left"
            )
        size, _magic, _crc, flag, body_size = unpack_item(body, position)
        if size < _BATCH_ITEM.size + 2 or position + size > total:
            raise MalformedRecord(
                f"the batch item at position {position} has an invalid size {size} "
                f"({total - position} bytes are left)"
            )
        body_at = position + _BATCH_ITEM.size
        body_end, end = body_at + body_size, position + size
        if body_size < 0 or body_end + 2 > end:
            raise MalformedRecord(
                f"the batch item at position {position} has an invalid body size {body_size} "
                f"(item size {size})"
            )
        (properties_size,) = unpack_size(body, body_end)
        if body_end + 2 + properties_size != end:
            raise MalformedRecord(
                f"the batch item at position {position} has an invalid properties length "
                f"{properties_size}"
            )
        yield flag, body[body_at:body_end], body[body_end + 2 : end]
        position = end


def encode_batch_body(items: Iterable[BatchItem]) -> bytes:
    """Encode the body of a batch, as a producer sends it."""
    parts: list[bytes] = []
    for item in items:
        size = _BATCH_ITEM.size + len(item.body) + 2 + len(item.properties)
        parts += (
            _BATCH_ITEM.pack(size, 0, 0, item.flag, len(item.body)),
            item.body,
            _LENGTH_2.pack(len(item.properties)),
            item.properties,
        )
    return b"".join(parts)


# --- ids and tags ---------------------------------------------------------------------------------


def offset_message_id(host: bytes, position: int) -> str:
    """Return a message's offset message id, which encodes its store host and log position.

    Every send response includes this id, because the Go transaction producer panics if it is
    malformed.
    """
    return f"{host.hex().upper()}{position:016X}"


def offset_message_ids(host: bytes, positions: Iterable[int]) -> str:
    """Return the offset message ids of the messages in a batch, separated by commas."""
    return (host + host.join(map(_LONG.pack, positions))).hex(",", len(host) + 8).upper()


def parse_offset_message_id(text: str) -> tuple[str, int, int]:
    """Return the host, port and log position that an offset message id encodes.

    **Raises** MalformedRecord if the id is invalid.
    """
    try:
        raw = bytes.fromhex(text)
    except ValueError as error:
        raise MalformedRecord(f"message id {text[:60]!r} is not hexadecimal") from error
    if len(raw) not in (16, 28):
        raise MalformedRecord(f"message id {text[:60]!r} must have 32 or 56 characters")
    host, port = unpack_host(raw[:-8])
    return host, port, int.from_bytes(raw[-8:], "big")


def unique_key(host: bytes, process_id: int, salt: int, since_month_ms: int, counter: int) -> str:
    """Generate a client-side message id (UNIQ_KEY) for a message that was sent without one.

    `host` is a packed host, whose port is ignored. `since_month_ms` is the time since the start of
    the month, which tools use to estimate when the message was sent.
    """
    return (
        f"{host[:-4].hex().upper()}{process_id & 0xFFFF:04X}{salt & 0xFFFFFFFF:08X}"
        f"{since_month_ms & 0xFFFFFFFF:08X}{counter & 0xFFFF:04X}"
    )


def tags_code(tag: str) -> int:
    """Return the tag hash used for filtering: Java's String.hashCode, or 0 if there is no tag."""
    return _cached_java_hash(tag) if len(tag) <= _CACHED_TAG_CHARS_MAX else _java_hash(tag)


def _java_hash(tag: str) -> int:
    units = tag.encode("utf-16-be", "surrogatepass")
    code = 0
    for position in range(0, len(units), 2):
        code = (31 * code + (units[position] << 8 | units[position + 1])) & 0xFFFFFFFF
    return code - ((code & 0x80000000) << 1)


_cached_java_hash = lru_cache(maxsize=4096)(_java_hash)  # Hashing costs 0.1 µs per character.
