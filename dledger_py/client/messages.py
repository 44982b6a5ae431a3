"""Outgoing messages, receipts and received messages, and validation of their fields."""

import re
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from traceback import format_exception_only
from types import TracebackType
from typing import Any, Literal, NoReturn, Protocol, overload

from attrs import define, field, frozen
from msgspec import Struct

from dledger_py.client.bodies import (
    NO_JSON,
    decode_json,
    decompress_body,
    encode_body,
)
from dledger_py.client.failures import Failure, drop_tracebacks
from dledger_py.client.logs import escaping_logger
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.trace_context import ProcessSpan
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.compression import Compression, compression_of
from dledger_py.remoting.wire.message import COMPRESSED, Record, unpack_host

logger = escaping_logger(__name__)

EXTENSION_S_MAX = 12 * 3600
"""The longest invisible time that brokers accept."""

TOPIC_CHARACTERS_MAX = 127

_TOPIC_ALPHABET = frozenset("%|-_0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")

_COPY_PREFIXES = ("%RETRY%", "%DLQ%", "SCHEDULE_TOPIC_XXXX", "rmq_sys_wheel_timer")
"""Where retries and dead letters are stored. Elsewhere, a message has inherited `RETRY_TOPIC`."""

_POP_RETRY_TOPIC = re.compile(r"%RETRY%[%|+\w-]{1,248}", re.ASCII)
"""Matches the name of a pop retry topic.

These names combine a group name and a topic name, so they can be longer than usual and contain "+".
"""

_PRIORITY_TEXT = re.compile(r"[0-9]{1,10}")


Outcome = Literal["ack", "nack", "reject", "release"]
"""The name of a method that settles a message."""


def not_a_string(what: str, value: object) -> TypeError:
    """Return the error for a *value* that should be a string.

    Values are not converted implicitly, because consumers would receive a different type than the
    producer sent.
    """
    return TypeError(f"{what} must be a str, not {type(value).__name__} ({value!r:.80})")


def as_keys(keys: Iterable[str]) -> tuple[str, ...]:
    """Validate *keys* and return them as a tuple. A single string counts as one key."""
    if isinstance(keys, str):
        keys = (keys,)
    try:
        iterator = iter(keys)
    except TypeError:
        raise TypeError(f"keys must be a str or a list of str, not {keys!r}") from None
    key_tuple = tuple(iterator)
    for key in key_tuple:
        if not isinstance(key, str):
            raise not_a_string("key", key)
        if not key or key.split() != [key]:
            raise ValueError(
                f"key {key!r} must not be empty or contain whitespace; pass several keys as a list"
            )
    return key_tuple


@frozen(kw_only=True)
class Outgoing:
    """One message in a batch for `Client.send_batch`.

    `body`, `json`, `tag`, `keys` and `properties` have the same meaning as in `Client.send`.
    """

    body: bytes | str | None = None
    json: object = NO_JSON
    tag: str | None = None
    keys: tuple[str, ...] = field(default=(), converter=as_keys)
    properties: Mapping[str, str] = field(factory=dict)


class Receipt(Struct, frozen=True, kw_only=True, gc=False):
    """The broker's acknowledgement of a message.

    `broker` (the broker group), `topic`, `queue_id` and `queue_offset` identify where the message
    is stored.
    """

    # This is a msgspec struct because a frozen attrs class would add about 10% to the cost of a
    # send.

    message_id: str
    """The unique id that the client generated. All attempts of a send use the same id."""

    offset_message_id: str
    """The id that the broker assigned. It encodes the broker address and the log position."""

    topic: str
    broker: str
    queue_id: int
    queue_offset: int
    recall_handle: str | None = None
    """The handle that `Client.recall` uses for a delayed message, or None for other messages."""

    status: int = 0
    """The response code, which is normally 0 (SUCCESS). It is 10 (FLUSH_DISK_TIMEOUT) or 12
    (FLUSH_SLAVE_TIMEOUT) if the message was not flushed in time, and 11 (SLAVE_NOT_AVAILABLE) if no
    replica has the message.
    """

    duplicate: bool = False
    """Whether another call had already sent the idempotency key. Automatic retries do not count."""


class MessageSource(Protocol):
    """The consumer that delivered a message and receives its outcome.

    Only the first outcome reported for a delivery takes effect. The methods are private, because
    applications see the consumers, but must settle a message with the message's own methods.
    """

    @property
    def group(self) -> str:
        """The name of the consumer group."""

    @property
    def _retry_after_s_max(self) -> float:
        """The longest delay that `_fail_message` can honour."""

    def _acknowledge(self, message: Received) -> None:
        """Record that *message* was handled successfully."""

    def _fail_message(
        self, message: Received, after_s: float | None, reason: str | None = None
    ) -> None:
        """Redeliver a failed message after *after_s* seconds, or after a backoff if it is None."""

    def _release(self, message: Received) -> None:
        """Redeliver an unhandled message to this consumer, without counting a failure."""

    def _reject(self, message: Received, reason: str | None = None) -> None:
        """Send *message* to the consumer group's dead-letter queue."""

    async def _extend(self, message: Received, invisible_s: float | None) -> None:
        """Hide *message* from other consumers for *invisible_s* seconds from now."""

    async def _reply(
        self,
        message: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        """Send a reply to the request *message*."""


@define(eq=False)
class _AckScope:
    """The context manager that `Message.ack_on_success` returns."""

    message: Message
    source: MessageSource
    after_s: float | None
    span: ProcessSpan = field(factory=ProcessSpan)

    def __enter__(self, *_exception: object) -> NoReturn:
        raise TypeError(
            "the async client does not support a plain `with`;"
            " use `async with message.ack_on_success():`"
        )

    __exit__ = __enter__  # Python requires both methods before it calls either.

    async def __aenter__(self) -> Message:
        self.span.begin(self.message, self.source.group)
        return self.message

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        self.span.end(error)
        return report_outcome(self.message, self.source, self.after_s, error)


def report_outcome(
    message: Received,
    source: MessageSource,
    after_s: float | None,
    error: BaseException | None,
) -> bool:
    """Report a handler's outcome to the consumer, and return whether to suppress *error*."""
    if error is None:
        message._settle("ack")
        source._acknowledge(message)
        return False
    if not isinstance(error, Exception):  # The task was cancelled, or the program is exiting.
        message._settle("release")
        source._release(message)
        return False
    first = message._settle("nack")
    source._fail_message(message, after_s, as_reason(error))
    logger.warning(
        "handling message %s from %s failed on attempt %d%s",
        message.message_id,
        message.queue,
        message.delivery_attempt,
        f", but its outcome is already {first}()" if first else "",
        exc_info=error,
    )
    drop_tracebacks(error)
    return True


class _OutcomeSlot:
    """Has room for a message's outcome, which is not one of its fields. It is unset at first."""

    __slots__ = ("_outcome",)


_set_outcome = vars(_OutcomeSlot)["_outcome"].__set__  # This works on a frozen message too.


@frozen(kw_only=True)
class Received(_OutcomeSlot):
    """A received message: the fields and methods that the async and sync clients share.

    - `queue_offset`: the message's offset in `queue`.
    - `offset_message_id`: the id that the broker assigned.
    - `tag`, `keys`: the tag and search keys that the producer set.
    - `born_at`, `born_host`: when the message was sent, and from which address.
    - `stored_at`: when the broker stored the message.

    Only the first `ack`, `nack`, `reject` or `release` of a delivery takes effect, and a different
    one after it logs a warning. These methods raise RuntimeError for a message that did not come
    from a consumer.
    """

    topic: str
    """The topic that the message was sent to, even if it was read from a retry topic."""

    queue: Queue
    """The queue that the message was read from."""

    queue_offset: int
    message_id: str
    """The unique id that the producer generated, or `offset_message_id` if there is none."""

    offset_message_id: str
    tag: str | None
    keys: tuple[str, ...]
    properties: Mapping[str, str]
    """All properties of the message, including those that the broker added."""

    born_at: datetime
    born_host: str
    stored_at: datetime
    reconsume_times: int
    """The number of times the message was sent back to the broker."""

    delivery_attempt: int = 1
    """The delivery attempt number, starting at 1.

    Only failures known to this consumer are counted.
    """

    stored_body: bytes = field(repr=False)
    """The body as the broker stores it, possibly compressed."""

    sys_flag: int = field(default=0, repr=False)
    _source: MessageSource | None = field(default=None, repr=False, eq=False)

    @property
    def body(self) -> bytes:
        """The body as it was sent, decompressed if necessary.

        **Raises** UnsupportedCompression if the compressed data is invalid or expands to more than
        64 MiB, or if it needs the `compression` extra and that is not installed.
        """
        if not self.sys_flag & COMPRESSED:
            return self.stored_body
        return decompress_body(self.stored_body, self.sys_flag)

    @property
    def text(self) -> str:
        """The body, decoded as UTF-8.

        **Raises** UnicodeDecodeError (a ValueError) if the body is not valid UTF-8.
        """
        return self.body.decode()

    @overload
    def json[T](self, kind: type[T], /) -> T: ...

    @overload
    def json(self, kind: object = ..., /) -> Any: ...

    def json(self, kind: object = Any, /) -> Any:
        """Parse the body as JSON.

        By default, the result consists of dicts, lists and plain values. With *kind*, the body is
        validated and converted to that type. It can be a dataclass, an attrs class, a msgspec
        struct, a pydantic model, or an annotation such as `list[Order]`.

        **Raises** ValueError if the body is not JSON or does not match *kind*.
        """
        return decode_json(self.body, kind)

    @property
    def compression(self) -> Compression | None:
        """The format of `stored_body`: `"zlib"`, `"lz4"`, `"zstd"` or None."""
        return compression_of(self.sys_flag)

    @property
    def dead_letter_reason(self) -> str | None:
        """The reason that a consumer gave for the last failure of this dead letter, or None."""
        return self.properties.get(property_text.DEAD_LETTER_REASON)

    @property
    def dead_letter_traceback(self) -> str | None:
        """The traceback of this dead letter's last failure, or None."""
        return self.properties.get(property_text.DEAD_LETTER_TRACEBACK)

    @property
    def group(self) -> str | None:
        """The message group that the producer set, or None."""
        return self.properties.get(property_text.SHARDING_KEY)

    @property
    def priority(self) -> int | None:
        """The priority that the producer set, or None. Larger numbers are more urgent."""
        text = self.properties.get(property_text.PRIORITY, "")
        return int(text) if _PRIORITY_TEXT.fullmatch(text) else None

    @property
    def lite_topic(self) -> str | None:
        """The lite topic that the message was sent to, or None. `topic` is its parent."""
        return self.properties.get(property_text.LITE_TOPIC)

    def ack(self) -> None:
        """Acknowledge the message.

        The message is not redelivered once the broker has recorded the acknowledgement.
        """
        (self._source or self._checked_source())._acknowledge(self)
        if first := self._settle("ack"):
            self._warn_if_contradictory(first, "ack")

    def nack(
        self,
        retry_after: float | timedelta | None = None,
        *,
        reason: str | BaseException | None = None,
    ) -> None:
        """Report a failure, so that the message is redelivered.

        *retry_after* is the delay, as a number of seconds or a `timedelta`. By default, the
        consumer group's retry policy determines it. Except in pop mode, *retry_after* is rounded up
        to a delay level: 1 s, 5 s, 10 s, 30 s, 1 to 10 min, 20 min, 30 min, 1 h or 2 h.

        The broker counts the retries. Once the consumer's or the group's retry limit is exceeded,
        the message becomes a dead letter. *reason* is then recorded as it is by `reject`. Until
        then, its first 512 bytes are shown as the last error of the retry.

        **Raises** ValueError if *retry_after* is negative, or more than 12 hours, or would have to
        be rounded down to the highest level. The message is then still unsettled.
        """
        source, text = self._checked_source(), as_reason(reason)
        after_s = None if retry_after is None else as_retry_delay_s(retry_after, source)
        self._warn_if_contradictory(self._settle("nack"), "nack")
        source._fail_message(self, after_s, text)

    def reject(self, reason: str | BaseException | None = None) -> None:
        """Send the message to the consumer group's dead-letter queue, without any retries.

        *reason* is a text or an exception. Its first 2 KiB become the `dead_letter_reason` of the
        dead letter, and an exception's traceback becomes its `dead_letter_traceback`. Apache's
        brokers record neither.
        """
        source, text = self._checked_source(), as_reason(reason)
        self._warn_if_contradictory(self._settle("reject"), "reject")
        source._reject(self, text)

    def release(self) -> None:
        """Return an unhandled message, so that it is redelivered without counting a failure."""
        source = self._checked_source()
        self._warn_if_contradictory(self._settle("release"), "release")
        source._release(self)

    def _delivered(self) -> Received:
        """Return the consumer's own message, of which this one may be a synchronous view."""
        return self

    def _first_outcome(self) -> Outcome | None:
        return getattr(self._delivered(), "_outcome", None)

    def _settle(self, outcome: Outcome) -> Outcome | None:
        """Return the delivery's earlier outcome, or else record *outcome* and return None."""
        if hasattr(self, "_outcome"):
            return self._first_outcome()
        _set_outcome(self, outcome)
        return None

    def _warn_if_contradictory(self, first: Outcome | None, second: Outcome) -> None:
        if first not in (None, second):
            logger.warning(
                "%s() has no effect on message %s from %s, whose outcome is already %s()",
                second,
                self.message_id,
                self.queue,
                first,
            )

    def _checked_source(self) -> MessageSource:
        """Return the consumer that delivered this message.

        **Raises** RuntimeError if the message was pulled or is a reply.
        """
        if self._source is None:
            raise RuntimeError(
                "cannot acknowledge or reply to a message that was returned by pull() or "
                "request(). After pull(), record progress with commit_offset()"
            )
        return self._source


@frozen(kw_only=True)
class Message(Received):
    """A message received by the async client. See `Received` for its fields.

    :meta private-constructor:
    """

    def ack_on_success(
        self, retry_after: float | timedelta | None = None
    ) -> AbstractAsyncContextManager[Message, bool]:
        """Return a context manager that acknowledges the message if its block succeeds.

        If the block raises an `Exception`, the exception is logged and suppressed so that the
        surrounding loop continues. The message is then redelivered as if `nack(retry_after)` had
        been called with the exception as the reason. If the block is cancelled, the cancellation
        propagates, and the redelivery does not count as a failure.
        """
        if retry_after is not None:
            retry_after = as_retry_delay_s(retry_after, self._checked_source())
        return _AckScope(self, self._source or self._checked_source(), retry_after)

    async def extend(self, duration: float | timedelta | None = None) -> None:
        """Hide a popped message from other consumers for at least *duration*, counted from now.

        The consumer renews the lease by itself. An extension also lasts while the consumer cannot
        do that, for example because it cannot reach the broker or has died.

        *duration* is a number of seconds or a `timedelta`, and at most 12 hours. The default and
        minimum is the consumer's `invisible_s`. An extension does not count as a retry. It is safe
        to cancel the call, and to acknowledge the message while the call is in progress.

        The call has no effect if the message already has an outcome, or if it came from
        `Client.consumer`, whose messages do not expire.

        **Raises** ResponseError with code 208 if the message has expired and is being redelivered,
        and another ClientError if the broker did not confirm the extension within 5 s.
        """
        await self._checked_source()._extend(self, as_extension_s(duration))

    async def reply(
        self,
        body: bytes | str | None = None,
        *,
        json: object = NO_JSON,
        properties: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Reply to a message that was sent with `Client.request`, without acknowledging it.

        *body*, *json*, *properties* and *timeout_s* are the same as for `Client.send`.

        **Raises** ResponseError if the requester has disconnected or stopped waiting, and
        ValueError if this message is not a request.
        """
        await self._checked_source()._reply(self, encode_body(body, json), properties, timeout_s)


def as_message(record: Record, queue: Queue, source: MessageSource | None = None) -> Message:
    """Convert a stored *record* from *queue* to a `Message`."""
    properties = property_text.decode(record.properties)
    offset_message_id = record.offset_message_id
    keys = properties.get(property_text.KEYS)
    original = properties.get(property_text.RETRY_TOPIC)
    return Message(
        topic=original if original and record.topic.startswith(_COPY_PREFIXES) else record.topic,
        queue=queue,
        queue_offset=record.queue_offset,
        message_id=properties.get(property_text.UNIQ_KEY, offset_message_id),
        offset_message_id=offset_message_id,
        tag=properties.get(property_text.TAGS),
        keys=tuple(keys.split()) if keys else (),
        properties=properties,
        born_at=as_datetime(record.born_timestamp_ms),
        born_host=_host_text(record.born_host),
        stored_at=as_datetime(record.store_timestamp_ms),
        reconsume_times=record.reconsume_times,
        delivery_attempt=record.reconsume_times + 1,
        stored_body=record.body,
        sys_flag=record.sys_flag,
        source=source,
    )


@lru_cache(maxsize=1024)  # Most messages come from a few producers.
def _host_text(packed: bytes) -> str:
    return "{}:{}".format(*unpack_host(packed))


@lru_cache(maxsize=1024)  # Every send validates its topic, and topics repeat.
def checked_topic(topic: str) -> str:
    """Return *topic*, or raise ValueError or TypeError if it is not a valid topic name."""
    if isinstance(topic, str) and _POP_RETRY_TOPIC.fullmatch(topic):
        return topic
    return checked_name("topic", topic)


def checked_name(what: str, name: str) -> str:
    """Validate a topic or group name.

    The same rule applies to both, because retry and dead-letter topics are named after groups.
    """
    if not isinstance(name, str):
        raise not_a_string(what, name)
    if not 0 < len(name) <= TOPIC_CHARACTERS_MAX or not _TOPIC_ALPHABET.issuperset(name):
        raise ValueError(
            f"invalid {what} name {name!r}; use 1 to 127 ASCII letters, digits or the characters "
            "% | - _"
        )
    return name


def checked_number(name: str, value: float) -> float:
    """Return *value*, or raise TypeError if the argument *name* is not a number."""
    if not hasattr(value, "__float__"):
        raise TypeError(f"{name} must be a number, not {value!r}")
    return value


def timeout_or_default(timeout_s: float | None, default_s: float) -> float:
    """Return *timeout_s*, or *default_s* if it is None.

    Negative values are allowed, because callers may pass a timeout computed from a deadline that
    has already expired.

    **Raises** TypeError if *timeout_s* is not a number.
    """
    if timeout_s is None:
        return default_s
    if not isinstance(timeout_s, int | float):
        raise TypeError(f"timeout_s must be a number of seconds, not {timeout_s!r}")
    return timeout_s


def as_seconds(pause: float | timedelta, name: str) -> float:
    """Convert the argument *name* to seconds."""
    seconds = pause.total_seconds() if isinstance(pause, timedelta) else pause
    if isinstance(seconds, bool) or not hasattr(seconds, "__float__"):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {pause!r}")
    if not float(seconds) >= 0:  # This also rejects NaN.
        raise ValueError(f"{name} must not be negative, got {pause}")
    return float(seconds)


def as_retry_delay_s(retry_after: float | timedelta, source: MessageSource) -> float:
    """Validate the delay of a retry in the consumer *source*, and convert it to seconds."""
    seconds, seconds_max = as_seconds(retry_after, "retry_after"), source._retry_after_s_max
    if seconds > seconds_max:
        raise ValueError(
            f"retry_after must be at most {seconds_max / 3600:g} hours in this consumer, got "
            f"{seconds:g} s; to wait longer, send a delayed message and acknowledge this one"
        )
    return seconds


def as_extension_s(duration: float | timedelta | None) -> float | None:
    """Validate the argument of `Message.extend`, and convert it to seconds."""
    if duration is None:
        return None
    seconds = as_seconds(duration, "duration")
    if not 0 < seconds <= EXTENSION_S_MAX:
        raise ValueError(f"duration must be more than 0 s and at most 12 hours, got {seconds} s")
    return seconds


def as_reason(reason: str | BaseException | None) -> str | None:
    """Return the reason for a failure in the form in which a dead letter stores it."""
    if reason is None or isinstance(reason, Failure):
        return reason or None
    if isinstance(reason, BaseException):
        while isinstance(reason, BaseExceptionGroup) and len(reason.exceptions) == 1:
            reason = reason.exceptions[0]  # The text of a group does not say what went wrong.
        return Failure.of("".join(format_exception_only(reason)), reason)
    if not isinstance(reason, str):
        raise TypeError(f"reason must be a str or an exception, not {reason!r:.80}")
    return property_text.clean_reason(reason) or None


def as_datetime(timestamp_ms: int) -> datetime:
    """Convert a timestamp to a UTC datetime, or to the epoch or `datetime.max` on overflow."""
    try:
        return _EPOCH + _MILLISECOND * timestamp_ms
    except OverflowError:
        return datetime.max.replace(tzinfo=UTC) if timestamp_ms > 0 else _EPOCH


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
