"""The body of a broker registration, which is either plain JSON or a compressed binary format.

Java 5.3 compresses the body even though its header says compressed=false, so the format is detected
from the first byte. As in Java, the compressed format omits each topic's `order` and `sysFlag`.

Source: RegisterBrokerBody.
"""

import zlib
from collections.abc import Mapping
from struct import Struct as Layout
from typing import Final

from attrs import Factory, frozen

from dledger_py.remoting.commands.json_bodies import (
    MalformedBody,
    decode_body,
    decode_parsed,
    encode_body,
    parse,
)
from dledger_py.remoting.commands.topics import DataVersion, TopicConfig, TopicTable

# The size limit for a decompressed body, enough for about 100,000 topics. Java has no limit.
INFLATED_SIZE_MAX: Final = 16 * 1024 * 1024

_LENGTH = Layout(">i")
_TOPIC_FIELDS: Final = ("topicName", "readQueueNums", "writeQueueNums", "perm", "topicFilterType")


@frozen(kw_only=True)
class KnownGroup:
    """Another broker group, as the registering group's log records it."""

    cluster: str
    version: int
    """Of two groups' records, the one with the higher version is newer."""
    removed: bool = False


@frozen(kw_only=True)
class TopicPlacement:
    """A topic's queue list, as the registering group's log records it."""

    queues: Mapping[str, int] = Factory(dict)
    """The number of write queues in each broker group, including the registering one.

    It is empty for system topics, which broker groups do not report to each other.
    """
    planned: tuple[str, ...] = ()
    """The groups in `queues` that have yet to create the topic."""


@frozen(kw_only=True)
class RegisterBody:
    """The topics that a broker serves."""

    topic_config_serialize_wrapper: TopicTable = TopicTable()
    filter_server_list: tuple[str, ...] = ()
    changed_topics: tuple[str, ...] | None = None
    """If set, the registration is partial and covers only these topics. A topic that is listed here
    but missing from the table has been deleted. This is an extension to RocketMQ's protocol.
    """
    known_groups: Mapping[str, KnownGroup] | None = None
    """The other broker groups. Apache's brokers do not send this extension."""
    placements: Mapping[str, TopicPlacement] | None = None
    """The placements of those topics in the table whose queue lists differ from their routes."""


def encode_registration(body: RegisterBody) -> bytes:
    """Encode a registration as plain JSON, which every name server can read."""
    return encode_body(body)


def decode_registration(body: bytes) -> RegisterBody:
    """Decode a registration in either format, regardless of the `compressed` header field.

    **Raises** MalformedBody if the body is invalid.
    """
    if not body:
        return RegisterBody()
    if body[:1] != b"{":
        return _decode_compressed(body)
    if b'"topicConfigSerializeWrapper"' not in body and b'"topicConfigTable"' in body:
        # Brokers before 3.0.11 send only the topic table.
        return RegisterBody(topic_config_serialize_wrapper=decode_body(TopicTable, body))
    return decode_body(RegisterBody, body)


def registration_crc(body: bytes) -> int:
    """Compute the bodyCrc32 header field from an encoded body."""
    return zlib.crc32(body) & 0x7FFFFFFF


def _decode_compressed(body: bytes) -> RegisterBody:
    reader = _SectionReader(_inflate(body))
    version = decode_body(DataVersion, reader.section())
    topics = [_topic(reader.section()) for _ in range(reader.length())]
    raw_filters = parse(reader.section())
    filters = decode_parsed(tuple[str, ...], raw_filters if isinstance(raw_filters, list) else [])
    # A section about static topics may follow. It is ignored, because static topics are not
    # supported.
    return RegisterBody(
        topic_config_serialize_wrapper=TopicTable(
            data_version=version,
            topic_config_table={topic.topic_name: topic for topic in topics},
        ),
        filter_server_list=filters,
    )


def _inflate(body: bytes) -> bytes:
    inflater = zlib.decompressobj()
    try:
        data = inflater.decompress(body, INFLATED_SIZE_MAX)
    except zlib.error as error:
        raise MalformedBody(f"the registration is not a zlib stream: {error}") from error
    if inflater.unconsumed_tail or not inflater.eof:
        raise MalformedBody(
            f"the registration is truncated, or larger than {INFLATED_SIZE_MAX} bytes when "
            "decompressed"
        )
    return data


def _topic(text: bytes) -> TopicConfig:
    words = text.decode(errors="replace").split(" ", 5)
    if len(words) < len(_TOPIC_FIELDS):
        raise MalformedBody(f"invalid topic settings {text[:80]!r}: expected at least five fields")
    members: dict[str, object] = dict(zip(_TOPIC_FIELDS, words, strict=False))
    attributes = parse(words[5].encode()) if len(words) > 5 and words[5] else None
    if isinstance(attributes, dict):
        members["attributes"] = attributes
    return decode_parsed(TopicConfig, members)


class _SectionReader:
    """Reads the length-prefixed sections of a decompressed body."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def length(self) -> int:
        if self._position + 4 > len(self._data):
            raise MalformedBody(
                "truncated registration: expected a length field, but the data ends at byte "
                f"{len(self._data)}"
            )
        (value,) = _LENGTH.unpack_from(self._data, self._position)
        self._position += 4
        if value < 0:
            raise MalformedBody(
                f"corrupt registration: negative length {value} at byte {self._position - 4}"
            )
        return int(value)

    def section(self) -> bytes:
        size = self.length()
        end = self._position + size
        if end > len(self._data):
            raise MalformedBody(
                f"truncated registration: the {size}-byte section at byte {self._position} "
                f"extends past the end ({len(self._data)} bytes)"
            )
        section = self._data[self._position : end]
        self._position = end
        return section
