"""Messages to send, receipts, and received messages."""

import logging
import re
import zlib
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import TracebackType
from typing import Protocol

from attrs import field, frozen
from msgspec import Struct

from dledger_py.client.errors import UnsupportedCompression
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.trace_context import ProcessSpan
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.message import (
    COMPRESSED,
    COMPRESSION_TYPE_MASK,
    Record,
    unpack_host,
)

logger = logging.getLogger(__name__)

BODY_BYTES_MAX = 4 * 1024 * 1024
"""The largest body, and the largest batch: the default limit of RocketMQ's brokers and clients."""

INFLATED_BYTES_MAX = 64 * 1024 * 1024
"""The largest size a compressed body may have when decompressed: sixteen times the largest body, so
that a small malicious message cannot fill the memory."""

TOPIC_CHARACTERS_MAX = 127

_TOPIC_ALPHABET = frozenset("%|-_0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")

_POP_RETRY_TOPIC = re.compile(r"%RETRY%[%|+\w-]{1,248}", re.ASCII)
"""Brokers name these after a group and a topic, so they are longer and may contain a plus."""

_SET_BY_ARGUMENTS = frozenset(
    {
        property_text.KEYS,
        property_text.TAGS,
        property_text.UNIQ_KEY,
        property_text.WAIT,
        property_text.SHARDING_KEY,
    }
)

_ARGUMENTS = {
    property_text.TAGS: "tag",
    property_text.KEYS: "keys",
    property_text.SHARDING_KEY: "group",
}

_RESENT_EXTRA_BYTES = 256
"""By how much the properties of a dead letter may grow when it is sent again with a new unique id.
The broker makes room by leaving out some of its own."""

_COMPRESSIONS = {0x000: "zlib", 0x100: "lz4", 0x200: "zstd", 0x300: "zlib"}


def not_text(what: str, value: object) -> TypeError:
    """The error for a *value* that is not a string. Values are not converted: consumers would get
    back a string where a number was sent."""
    return TypeError(f"{what} {value!r} is {type(value).__name__}: str is expected")


def as_keys(keys: Iterable[str]) -> tuple[str, ...]:
    """*keys* as a tuple of words; a single string is one key."""
    if isinstance(keys, str):
        keys = (keys,)
    found = tuple(keys)
    for key in found:
        if not isinstance(key, str):
            raise not_text("key", key)
        if not key or key.split() != [key]:
            raise ValueError(f"key {key!r}: a word without blanks is expected")
    return found


@frozen(kw_only=True)
class Outgoing:
    """One message of a batch: see `Client.send_batch`."""

    body: bytes
    tag: str | None = None
    keys: tuple[str, ...] = field(default=(), converter=as_keys)
    properties: Mapping[str, str] = field(factory=dict)


class Receipt(Struct, frozen=True, kw_only=True, gc=False):
    """Where a message was stored; the broker has acknowledged it."""

    # A msgspec struct: one is made per message, and a frozen attrs class takes a tenth of a send.

    message_id: str
    """The unique id, made by this client; the same for every attempt of a send."""

    offset_message_id: str
    """The broker's id: its address and the message's position in its log."""

    topic: str
    broker: str
    queue_id: int
    queue_offset: int
    recall_handle: str | None = None
    """Identifies a delayed message to `Client.recall`; None for any other message."""

    status: int = 0
    """0; or 10 or 12 if the message was not flushed in time, 11 if no replica has it."""


class MessageSource(Protocol):
    """The consumer that handed out a message, and that is told what became of it.

    Only the first call about a delivery counts.
    """

    def acknowledge(self, message: "Received") -> None:
        """*message* was handled."""

    def give_back(self, message: "Received", after_s: float | None) -> None:
        """*message* failed: deliver it again, after *after_s* or after a growing pause."""

    def put_back(self, message: "Received") -> None:
        """*message* was not handled, and did not fail: deliver it to this member again."""

    def give_up(self, message: "Received") -> None:
        """Send *message* to the dead letters of the group."""

    async def reply(
        self,
        message: "Received",
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        """Reply to the request *message*."""


@frozen
class _AckScope:
    """The scope of `Message.ack_on_success`."""

    message: "Message"
    source: MessageSource
    after_s: float | None
    span: ProcessSpan = field(factory=ProcessSpan)

    async def __aenter__(self) -> "Message":
        message = self.message
        self.span.begin(message.topic, message.message_id, message.properties)
        return message

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        self.span.end(error)
        return report_outcome(self.message, self.source, self.after_s, error)


def report_outcome(
    message: "Received",
    source: MessageSource,
    after_s: float | None,
    error: BaseException | None,
) -> bool:
    """Tell the consumer how the block that handled *message* ended; returns whether *error* is
    suppressed."""
    if error is None:
        source.acknowledge(message)
        return False
    if not isinstance(error, Exception):  # a cancellation, or the end of the program
        source.put_back(message)
        return False
    source.give_back(message, after_s)
    logger.warning(
        "message %s of %s failed at attempt %d",
        message.message_id,
        message.queue,
        message.delivery_attempt,
        exc_info=error,
    )
    return True


@frozen(kw_only=True)
class Received:
    """What a received message has in both clients, with and without async."""

    topic: str
    """The topic that the message was sent to, also when it was read from a retry topic."""

    queue: Queue
    """The queue it was read from."""

    queue_offset: int
    message_id: str
    """The unique id that the producer gave it; the offset message id if there is none."""

    offset_message_id: str
    tag: str | None
    keys: tuple[str, ...]
    properties: Mapping[str, str]
    """All properties: the producer's and the broker's."""

    born_at: datetime
    born_host: str
    stored_at: datetime
    reconsume_times: int
    """How often the message was sent back to the broker."""

    delivery_attempt: int = 1
    """1 for the first delivery, and one more for each failure that this member knows of."""

    stored_body: bytes = field(repr=False)
    """The body as the broker stores it, possibly compressed."""

    sys_flag: int = field(default=0, repr=False)
    _source: MessageSource | None = field(default=None, repr=False, eq=False, alias="settlement")

    @property
    def body(self) -> bytes:
        """The body as it was sent.

        **Raises** UnsupportedCompression for lz4 and zstd, and if zlib cannot decompress it.
        """
        if not self.sys_flag & COMPRESSED:
            return self.stored_body
        return _inflate(self.stored_body, self.sys_flag & COMPRESSION_TYPE_MASK)

    def ack(self) -> None:
        """Acknowledge: once the offset is committed, the group does not get this message again."""
        self._checked_source().acknowledge(self)

    def nack(self, retry_after: float | timedelta | None = None) -> None:
        """Report a failure: the message is delivered again, after a growing pause or *retry_after*
        (seconds).

        The broker takes the message back and counts its retries; after the maximum of the group, or
        of the consumer, it becomes a dead letter. Spans are rounded up to the broker's levels: 1 s,
        5 s, 10 s, 30 s, 1 to 10 min, 20 min, 30 min, 1 h, 2 h.
        """
        self._checked_source().give_back(self, as_seconds(retry_after))

    def reject(self) -> None:
        """Send the message to the dead letters of the group at once, without retries."""
        self._checked_source().give_up(self)

    def _checked_source(self) -> MessageSource:
        """The consumer that is told what became of this message.

        **Raises** RuntimeError if the message was pulled, or is a reply: neither is acknowledged.
        """
        if self._source is None:
            raise RuntimeError("only messages of a consumer are acknowledged: this one was pulled")
        return self._source

    settled_by = _checked_source  # the released name


@frozen(kw_only=True)
class Message(Received):
    """A received message."""

    def ack_on_success(
        self, retry_after: float | timedelta | None = None
    ) -> AbstractAsyncContextManager["Message", bool]:
        """A scope that acknowledges the message when its block succeeds, and reports a failure if
        it raises.

        An `Exception` is logged and suppressed, so that the loop around the block goes on; the
        message is then delivered again as after `nack(retry_after)`. A cancellation propagates and
        does not count as a failure: the message is delivered again.
        """
        return _AckScope(self, self._checked_source(), as_seconds(retry_after))

    async def reply(
        self,
        body: bytes,
        *,
        properties: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Reply to a request (see `Client.request`). This does not acknowledge the message.

        **Raises** ResponseError if the requester is gone or has stopped waiting; ValueError if this
        message is not a request.
        """
        await self._checked_source().reply(self, checked_body(body), properties, timeout_s)


def as_message(record: Record, queue: Queue, source: MessageSource | None = None) -> Message:
    """A stored *record* that was read from *queue*, as a message."""
    properties = property_text.decode(record.properties)
    offset_message_id = record.offset_message_id
    keys = properties.get(property_text.KEYS)
    return Message(
        topic=properties.get(property_text.RETRY_TOPIC, record.topic),
        queue=queue,
        queue_offset=record.queue_offset,
        message_id=properties.get(property_text.UNIQ_KEY, offset_message_id),
        offset_message_id=offset_message_id,
        tag=properties.get(property_text.TAGS),
        keys=tuple(keys.split()) if keys else (),
        properties=properties,
        born_at=as_datetime(record.born_timestamp_ms),
        born_host="{}:{}".format(*unpack_host(record.born_host)),
        stored_at=as_datetime(record.store_timestamp_ms),
        reconsume_times=record.reconsume_times,
        delivery_attempt=record.reconsume_times + 1,
        stored_body=record.body,
        sys_flag=record.sys_flag,
        settlement=source,
    )


def render_properties(
    unique_id: str,
    tag: str | None,
    keys: Iterable[str],
    group: str | None,
    properties: Mapping[str, str] | None,
) -> str:
    """The property string of a message to send.

    **Raises** ValueError for an empty value, a separator or a lone surrogate inside one, or a
    reserved name; TypeError for a value that is not a string.
    """
    text = f"UNIQ_KEY\x01{unique_id}\x02WAIT\x01true\x02"
    if tag is not None:
        text += _pair(property_text.TAGS, checked_tag(tag))
    if keys != () and (keys := as_keys(keys)):
        text += _pair(property_text.KEYS, " ".join(keys))
    if group is not None:
        if not isinstance(group, str):
            raise not_text("group", group)
        text += _pair(property_text.SHARDING_KEY, group)
    if properties:
        if type(properties) is not dict and not isinstance(properties, Mapping):
            raise TypeError(f"properties are {type(properties).__name__}: a mapping is expected")
        for name, value in properties.items():
            if name in _SET_BY_ARGUMENTS:
                raise ValueError(f"property {name!r} is set by an argument of its own")
            if not isinstance(value, str):
                raise not_text(f"property {name!r}:", value)
            text += _pair(name, value)
    if len(text) > property_text.PROPERTIES_SIZE_MAX or not text.isascii():
        _check_properties(text)
    return text


def _check_properties(text: str) -> None:
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        size = None
    if size is None:
        for piece in text.split("\x02"):
            name, _, value = piece.partition("\x01")
            checked_text("the property name", name)
            checked_text(_ARGUMENTS.get(name) or f"property {name!r}:", value)
    elif size > property_text.PROPERTIES_SIZE_MAX + _RESENT_EXTRA_BYTES * _is_resent(text):
        raise ValueError(f"properties of {size} bytes: at most 32767 fit")


def _is_resent(text: str) -> bool:
    """Whether these are the properties of a message that was a retry or a dead letter."""
    names = (property_text.RETRY_TOPIC, property_text.ORIGIN_MESSAGE_ID)
    return any(property_text.find(text, name) for name in names)


def checked_text(what: str, text: str) -> str:
    """*text*, if it can be encoded as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        shown = text[max(0, error.start - 40) : error.start + 40]
        raise ValueError(
            f"{what} {shown!r} contains the lone surrogate U+{ord(text[error.start]):04X} at index"
            f" {error.start}, which UTF-8 cannot encode. It usually comes from a file name or an"
            " argument in another encoding, or from half of an emoji: decode the source with its"
            " real encoding, or remove the character"
        ) from None
    return text


def delay_properties(delay: timedelta | datetime) -> dict[str, str]:
    """The properties that make a message a delayed one.

    A span counts from when the broker stores the message, by the broker's clock, in milliseconds.
    **Raises** ValueError for a negative span and for a time without a zone; TypeError for a number,
    since its unit is not known.
    """
    if isinstance(delay, timedelta):
        if delay < timedelta():
            raise ValueError(f"delay {delay}: a span of 0 or more is expected")
        return {property_text.TIMER_DELAY_MS: str(-(-delay // _MILLISECOND))}
    if not isinstance(delay, datetime):
        raise TypeError(f"delay {delay!r}: a timedelta or a datetime is expected")
    if delay.tzinfo is None:
        raise ValueError(f"delay {delay}: a datetime with a time zone is expected")
    return {property_text.TIMER_DELIVER_MS: str(-((_EPOCH - delay) // _MILLISECOND))}


@lru_cache(maxsize=1024)  # topics repeat, and each send asks
def checked_topic(topic: str) -> str:
    """*topic*, if it is a valid topic name."""
    if isinstance(topic, str) and _POP_RETRY_TOPIC.fullmatch(topic):
        return topic
    return checked_name("topic", topic)


def checked_name(what: str, name: str) -> str:
    """*name*, if it is valid for a topic or a group. Topics are named after groups, so one rule
    holds."""
    if not isinstance(name, str):
        raise not_text(what, name)
    if not 0 < len(name) <= TOPIC_CHARACTERS_MAX or not _TOPIC_ALPHABET.issuperset(name):
        raise ValueError(f"{what} {name!r}: 1-127 letters, digits or % | - _ are expected")
    return name


def checked_body(body: bytes) -> bytes:
    """*body* as bytes, if a message can hold it."""
    if type(body) is not bytes and not isinstance(body, bytes | bytearray | memoryview):
        raise TypeError(f"body is {type(body).__name__}: bytes are expected")
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"body of {len(body)} bytes: at most {BODY_BYTES_MAX} fit")
    return bytes(body)


def checked_tag(tag: str) -> str:
    """*tag*, if a subscription can select it."""
    if not isinstance(tag, str):
        raise not_text("tag", tag)
    if not tag or tag != tag.strip() or "||" in tag or tag == "*":
        raise ValueError(f"tag {tag!r}: one word that is not * and holds no || is expected")
    return tag


def within(timeout_s: float | None, default_s: float) -> float:
    """*timeout_s*, or *default_s* if it is None. What is left of a deadline may be negative.

    **Raises** TypeError if it is not a number.
    """
    if timeout_s is None:
        return default_s
    if not isinstance(timeout_s, int | float):
        raise TypeError(f"timeout_s {timeout_s!r}: a number of seconds is expected")
    return timeout_s


def as_seconds(pause: float | timedelta | None) -> float | None:
    """*pause* in seconds."""
    found = pause.total_seconds() if isinstance(pause, timedelta) else pause
    if found is not None and not found >= 0:  # NaN neither
        raise ValueError(f"retry_after {pause}: a span of 0 or more is expected")
    return found


def as_datetime(timestamp_ms: int) -> datetime:
    """The time *timestamp_ms* in UTC; the first or last datetime there is if it lies beyond."""
    try:
        return _EPOCH + timedelta(milliseconds=timestamp_ms)
    except OverflowError:
        return datetime.max.replace(tzinfo=UTC) if timestamp_ms > 0 else _EPOCH


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def _pair(name: str, value: str) -> str:
    if not name or not value:
        raise ValueError(f"property {name!r}={value!r}: empty ones do not arrive")
    if "\x01" in name or "\x02" in name or "\x01" in value or "\x02" in value:
        raise ValueError(f"property {name!r}: 0x01 and 0x02 separate properties")
    return f"{name}\x01{value}\x02"


def _inflate(body: bytes, kind: int) -> bytes:
    algorithm = _COMPRESSIONS.get(kind, f"algorithm {kind >> 8}")
    if algorithm != "zlib":
        raise UnsupportedCompression(algorithm)
    inflater = zlib.decompressobj()
    try:
        inflated = inflater.decompress(body, INFLATED_BYTES_MAX)
    except zlib.error as error:
        raise UnsupportedCompression(f"zlib, and damaged: {error}") from error
    if not inflater.eof:
        why = f"more than {INFLATED_BYTES_MAX} bytes" if inflater.unconsumed_tail else "cut short"
        raise UnsupportedCompression(f"zlib, and {why}")
    return inflated
