"""Requests for pop consumption, and the handles that identify popped messages.

In pop mode, a consumer requests messages from a broker without owning a queue. The messages are
then invisible to the rest of the consumer group for the requested time. The consumer acknowledges
each message with its *handle*, a string that encodes the message's location and the time of the
pop. Clients store the handle in the `POP_CK` property and treat it as opaque, with one exception:
if the handle marks the message as a retry, requests for that message must specify the consumer
group's retry topic.

Source: docs/internals/protocol/transactions-delays-pop.md; ExtraInfoUtil.java,
MQClientAPIImpl.java (processPopResponse).
"""

import base64
import binascii
import re
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Final, Self

import msgspec
from attrs import define, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Malformed, Reply, Request, wire

ANY_QUEUE: Final = -1
"""The queue id that selects all of the topic's queues on a broker."""

IN_ORDER: Final = 999
"""The `revive_qid` of an ordered pop. Any other value means that the pop is unordered."""

RENEWABLE: Final = 998
"""The `revive_qid` of a handle that stays valid when the message's invisible time changes.

The proxy needs such handles, because it extends the invisible time while the client keeps the
original handle. The Python client uses them in case the response to an extension is lost.
"""

RETRY_V2_QID: Final = 997
"""The `revive_qid` that marks a handle's origin as `RETRY_V2`, regardless of the origin field.

Java clients before 5.2 do not support `RETRY_V2`. They lose the origin field when they rebuild a
handle after changing the invisible time.
"""

HOLD_INTERVAL_FRACTION: Final = 0.2
"""See `PopMessage.hold_time`."""

SUSPECT_DEATHS: Final = 2
"""A message is a *suspect* once this many consumers have died while it was in flight."""

COHORT_SIZES: Final = (64, 8, 2)
"""The largest cohort that a suspect may join, from `SUSPECT_DEATHS` deaths upwards.

Each size lets a fatal message kill one more consumer. With the last size, it takes only one
innocent suspect with it into isolation.
"""

ALONE_DEATHS: Final = SUSPECT_DEATHS + len(COHORT_SIZES)
"""After this many deaths, a suspect is delivered alone, and its further deaths are attempts."""

SUSPECT_DRAIN_MS_MAX: Final = 5_000
"""How long a suspect waits for the consumer's other messages. Most fatal ones act sooner."""

SUSPECT_ALONE_MS_MAX: Final = 60_000
"""How long a consumer receives no other messages while a suspect is alone."""

FROM_FIRST, FROM_LAST = 0, 1
"""The values of `init_mode`, which sets a consumer group's initial position in a queue."""

NUMBER_MAX: Final = 2**63 - 1
"""The largest Java long. The log cannot store larger values, so this is the limit for numbers in
handles and acknowledgements.
"""

RESPONSE_BYTES_MAX: Final = 1024 * 1024
"""The size of the records at which our brokers complete a response. A larger message is sent alone.

This is more than a pull returns, because each response also costs a replication round.
"""

BATCH_BYTES_MAX: Final = 1024
"""The size limit for the bitmap of one `BatchAck`. It is enough for 8192 offsets, although a pop
returns at most 32 messages.
"""


class Origin(Enum):
    """The kind of topic that stores a popped message, as encoded in handles and offset lists."""

    TOPIC = "0"
    RETRY = "1"
    """The topic `%RETRY%<group>_<topic>`, which several consumer groups may share."""
    RETRY_V2 = "2"
    """The topic `%RETRY%<group>+<topic>`."""


_ORIGINS: Final = {origin.value: origin for origin in Origin}
_NUMBER: Final = "([0-9]{1,19})"
_HANDLE: Final = re.compile(
    rf"{_NUMBER} {_NUMBER} {_NUMBER} {_NUMBER} ([012]) ([^ ]*) {_NUMBER} {_NUMBER}(?: |\Z)"
)
_USUAL_HANDLE: Final = re.compile(
    r"(N) (N) N (N) 0 [^ ]* N N(?: |\Z)".replace("N", "[0-9]{1,18}")  # These fit in 64 bits.
)


class MalformedHandle(Malformed):
    """Raised when a string is not a valid handle. The request has had no effect."""


@define(unsafe_hash=True)
class Handle:
    """Identifies a popped message in an acknowledgement.

    Instances are never modified. The class is not declared frozen, because several instances are
    created for each message, and a frozen class takes three times as long to instantiate.
    """

    first_offset: int
    """The offset of the first message that the pop returned from this queue."""
    pop_ms: int
    """The time of the pop, according to the broker's clock."""
    invisible_ms: int
    """How long after the pop the message stays invisible to other consumers."""
    revive_qid: int
    origin: Origin
    broker_name: str
    queue_id: int
    offset: int

    def encode(self) -> str:
        """Return the handle as a string of space-separated fields."""
        return (
            f"{self.first_offset} {self.pop_ms} {self.invisible_ms} {self.revive_qid}"
            f" {self.origin._value_} {self.broker_name} {self.queue_id} {self.offset}"
        )

    def real_topic(self, group: str, topic: str) -> str:
        """Return the topic that stores this message, which *group* popped from *topic*.

        Requests that acknowledge the message or change its invisible time must name the returned
        topic.
        """
        return real_topic(group, topic, self.origin)


def decode_handle(text: str) -> Handle:
    """Parse a string that `Handle.encode` produced.

    Fields after the eighth are ignored, because Apache's proxy appends the log position of the
    message.

    **Raises** MalformedHandle if a field is missing or invalid.
    """
    if match := _HANDLE.match(text):
        first, pop_ms, invisible_ms, revive_qid, origin, broker, queue_id, offset = match.groups()
        handle = Handle(
            int(first),
            int(pop_ms),
            int(invisible_ms),
            int(revive_qid),
            _ORIGINS[origin],
            broker,
            int(queue_id),
            int(offset),
        )
        times = handle.pop_ms | handle.invisible_ms | handle.revive_qid
        if times | handle.first_offset | handle.queue_id | handle.offset <= NUMBER_MAX:
            return handle
    raise MalformedHandle(
        f"invalid pop handle {text[:100]!r}: expected eight fields, of which all but the sixth are "
        "non-negative 64-bit integers"
    )


def identify_pop(text: str) -> tuple[int, ...] | None:
    """Return the `first_offset`, `pop_ms` and `revive_qid` of a handle whose origin is `TOPIC`.

    This is much cheaper than `decode_handle`, which must be used if the result is None.
    """
    return tuple(map(int, match.groups())) if (match := _USUAL_HANDLE.match(text)) else None


def real_topic(group: str, topic: str, origin: Origin) -> str:
    """Resolve `origin` to a topic name for a message that `group` popped from `topic`."""
    match origin:
        case Origin.TOPIC:
            return topic
        case Origin.RETRY:
            return f"%RETRY%{group}_{topic}"
        case Origin.RETRY_V2:
            return f"%RETRY%{group}+{topic}"


@frozen(kw_only=True)
class PoppedQueue:
    """The messages popped from one queue, in the same order as in the response body."""

    origin: Origin
    queue_id: int
    first_offset: int
    offsets: Sequence[int]
    counts: Sequence[int] = ()
    """For an ordered pop, the number of failed delivery attempts of each message."""


def start_offsets(queues: Iterable[PoppedQueue]) -> str:
    """Format the `start_offset_info` field of a pop response."""
    return ";".join(
        f"{queue.origin._value_} {queue.queue_id} {queue.first_offset}" for queue in queues
    )


def message_offsets(queues: Iterable[PoppedQueue]) -> str:
    """Format the `msg_offset_info` field of a pop response."""
    return ";".join(
        f"{queue.origin._value_} {queue.queue_id} {','.join(map(str, queue.offsets))}"
        for queue in queues
    )


def order_counts(queues: Iterable[PoppedQueue]) -> str:
    """Format the `order_count_info` field of a pop response.

    The field contains the number of failed attempts for each redelivered message. It also contains
    the minimum for each queue, because old clients read only that value.
    """
    parts = []
    for queue in queues:
        if any(queue.counts):
            parts += [
                f"{queue.origin._value_} qo{queue.queue_id}%{offset} {count}"
                for offset, count in zip(queue.offsets, queue.counts, strict=True)
                if count
            ]
        parts.append(f"{queue.origin._value_} {queue.queue_id} {min(queue.counts, default=0)}")
    return ";".join(parts)


def parse_popped(reply: PopReply) -> Mapping[tuple[Origin, int], PoppedQueue]:
    """Return the offsets in a pop response, keyed by origin and queue id.

    The offsets are not needed for messages with a `POP_CK` property, which already contains the
    handle.

    **Raises** Malformed if the offset fields cannot be parsed.
    """
    try:
        first_offsets = {
            (origin, int(queue_id)): int(first)
            for origin, queue_id, first in _rows(reply.start_offset_info)
        }
        counts = {(origin, key): int(count) for origin, key, count in _rows(reply.order_count_info)}
        queues = {}
        for origin, number, text in _rows(reply.msg_offset_info):
            queue_id, offsets = int(number), [*map(int, text.split(","))]
            least = counts.get((origin, str(queue_id)), 0)
            attempts = [least] * len(offsets)
            if any(counts.values()):
                attempts = [counts.get((origin, f"qo{queue_id}%{at}"), least) for at in offsets]
            queues[_ORIGINS[origin], queue_id] = PoppedQueue(
                origin=_ORIGINS[origin],
                queue_id=queue_id,
                first_offset=first_offsets[origin, queue_id],
                offsets=offsets,
                counts=attempts,
            )
        return queues
    except (ValueError, KeyError) as error:
        raise Malformed(f"cannot parse the offsets in a pop response: {error}") from error


@define(kw_only=True)  # A frozen class takes twice as long to decode.
class PopReply(Reply):
    """The response to a pop. The body contains the stored messages.

    Retried messages carry the requested topic name, and their handle is in the `POP_CK` property.
    For other messages, the client builds the handle from the fields of this response. The numeric
    fields are always set, because the Java client unboxes them without a null check.
    """

    pop_time: int = 0  # ms, on the broker's clock
    invisible_time: int = 0  # ms
    revive_qid: Int32 = 0
    rest_num: int = 0  # messages remaining in the queues that were examined
    start_offset_info: str | None = None
    msg_offset_info: str | None = None
    order_count_info: str | None = None
    suspect: bool | None = None  # Extension: see `PopMessage.confirms_suspects`.
    group_tags: str | None = None  # Extension: see `PopMessage.returns_other_tags`.


@define(kw_only=True)  # A frozen class takes twice as long to decode.
class PopMessage(Request[PopReply]):
    """Receive messages and make them temporarily invisible to other consumers. If no messages are
    available, the broker waits for up to `poll_time`. Code 200050.

    The messages come from the given queue, or from any queue if the queue id is -1. They include
    the consumer group's retries.
    """

    code = RequestCode.POP_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    max_msg_nums: Int32  # at most 32
    invisible_time: int  # ms
    poll_time: int  # ms
    born_time: int = 0  # ms, on the client's clock (used only by RocketMQ's brokers)
    init_mode: Int32 = FROM_FIRST
    exp_type: str | None = None  # null and "" mean TAG
    exp: str | None = None
    order: bool = False
    attempt_id: str | None = None  # An ordered pop reuses this id if the response was lost.
    one_queue: bool | None = None  # Extension: pop all messages from a single queue.
    by_message_group: bool | None = None
    """Whether an ordered pop keeps order per message group instead of per queue. If this extension
    is absent, the consumer group's attribute `order.scope` decides. Together with `one_queue`, it
    limits the response to a single message group.
    """
    order_if_fifo: bool | None = None
    """Whether the pop keeps order per message group if the topic has the type FIFO. This is an
    extension. The response then has the `revive_qid` `IN_ORDER`.
    """
    fair: bool | None = None
    """Whether an unordered pop serves the message groups of each queue in turn. This is an
    extension, which needs feature level 10.
    """
    hold_time: int | None = None  # ms
    """How long the broker renews the consumer's leases while the consumer is connected but silent.
    This field is an extension.

    The consumer must send a pop or a renewal every `HOLD_INTERVAL_FRACTION` of its invisible time.
    """
    confirms_suspects: bool | None = None
    """Whether the consumer renews a suspect before it starts to process it. This is an extension.

    The response then identifies a suspect that must be alone, and a death before that renewal is
    not held against it.
    """
    returns_other_tags: bool | None = None
    """Whether the consumer releases messages that are for other consumers. This is an extension.

    The pop's tag filter then includes all tags that are in force for the group, so that it does not
    skip their messages. Every response names the added tags (see `format_group_tags`).
    """
    group_tags: str | None = None  # Extension: the tags that earlier responses have named.
    is_postponing: bool | None = None
    """Whether the consumer has just returned a message that it cannot handle. This is an extension.

    Such messages keep coming back, so the pop does not rank retries by their priority.
    """
    sequence_id: int | None = None
    """A random id for a series of pops, each of which starts after the previous one has ended.
    This field and the next two are extensions, with which the broker recovers lost responses.
    """
    sequence_number: int | None = None  # It counts from 1.
    unanswered: int | None = None  # How many pops have failed since the last response.


@define(kw_only=True)
class AckMessage(Request[None]):
    """Acknowledge a popped message. Code 200051.

    `topic` is the topic that stores the message. See `Handle.real_topic`.
    """

    code = RequestCode.ACK_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    extra_info: str  # the handle
    offset: int
    lite_topic: str | None = None


@frozen(kw_only=True)
class BatchAck:
    """An acknowledgement of messages that were popped together from the same queue.

    `topic` is the topic that the consumer requested, even for retried messages. Like the Java
    broker, this class also accepts a long name for each field.
    """

    group: str = wire("c", alias="consumerGroup")
    topic: str = wire("t", alias="topic")
    origin: str = wire("r", alias="retry")
    first_offset: int = wire("so", alias="startOffset")
    queue_id: int = wire("q", alias="queueId")
    revive_qid: int = wire("rq", alias="reviveQueueId", default=0)
    pop_ms: int = wire("pt", alias="popTime")
    invisible_ms: int = wire("it", alias="invisibleTime", default=0)
    bits: str = wire("b", alias="bitSet", default="")
    """A Base64-encoded bitmap, least significant bit first. Bit *i* represents the offset
    `first_offset` + *i*.
    """

    def offsets(self) -> list[int]:
        """Return the acknowledged offsets.

        **Raises** Malformed if the bitmap is invalid or too long.
        """
        if len(self.bits) > 2 * BATCH_BYTES_MAX:
            raise Malformed(f"the acknowledgement bitmap is too long ({len(self.bits)} characters)")
        try:
            bitmap = int.from_bytes(base64.b64decode(self.bits, validate=True), "little")
        except (binascii.Error, ValueError) as error:
            raise Malformed(f"the acknowledgement bitmap is not valid Base64: {error}") from error
        if self.first_offset + bitmap.bit_length() > NUMBER_MAX:
            raise Malformed(
                f"the acknowledged offsets starting at {self.first_offset} do not fit in 64 bits"
            )
        offsets: list[int] = []
        while bitmap:  # Visit only the set bits, since a request may have many sparse bitmaps.
            lowest_bit = bitmap & -bitmap
            offsets.append(self.first_offset + lowest_bit.bit_length() - 1)
            bitmap ^= lowest_bit
        return offsets


def ack_bits(first_offset: int, offsets: Iterable[int]) -> str:
    """Encode the offsets as a bitmap for `BatchAck.bits`."""
    bitmap = sum(1 << offset - first_offset for offset in offsets)
    return base64.b64encode(bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little")).decode()


@frozen(kw_only=True)
class BatchAcks:
    """The request body of `AckMessages`."""

    broker_name: str | None = None
    acks: tuple[BatchAck, ...] = ()


@frozen(kw_only=True)
class AckMessages(Request[None]):
    """Acknowledge several popped messages. The request body is a `BatchAcks`. Code 200151."""

    code = RequestCode.BATCH_ACK_MESSAGE


POSTPONED: Final = "postponed"
"""The word before the colon in the reason of a release that a handler has requested."""


def is_postponement(reason: str | None) -> bool:
    """Check whether the reason of a release, or a message's last error, marks a postponement."""
    return reason is not None and reason.startswith(f"{POSTPONED}: ")


class Outcome(Enum):
    """What a consumer reports about a message when it changes the invisible time.

    Python consumers report a failure with `ReportFailure` if the broker supports it.
    """

    FAIL = auto()
    """The attempt has failed, and the new time is the retry delay."""
    RELEASE = auto()
    """The consumer returns the message unprocessed, so the delivery is not an attempt."""
    RENEW = auto()
    """The consumer keeps the message, and the new time is its lease."""
    UNSTATED = auto()
    """The message has failed or is renewed. RocketMQ's protocols do not distinguish the two."""


@frozen(kw_only=True)
class InvisibleTimeReply(Reply):
    """The fields of the message's new handle, whose `first_offset` is the message's own offset."""

    pop_time: int
    invisible_time: int
    revive_qid: Int32
    retries_exhausted: bool | None = None
    """Whether the message has had its last attempt. See `ChangeInvisibleTime.failed_attempt`."""


@frozen(kw_only=True)
class ChangeInvisibleTime(Request[InvisibleTimeReply]):
    """Keep a popped message invisible for the given time, counted from now. Code 200053.

    The message gets a new handle, and the old handle becomes invalid. `topic` has the same meaning
    as in `AckMessage`. The fields `suspend`, `failed_attempt` and `retry` express the `Outcome`,
    which only `reporting` encodes and only `outcome` decodes.
    """

    code = RequestCode.CHANGE_MESSAGE_INVISIBLETIME
    consumer_group: str
    topic: str
    queue_id: Int32
    extra_info: str  # the handle
    offset: int
    invisible_time: int  # ms
    suspend: bool = False
    lite_topic: str | None = None
    failed_attempt: Int32 | None = None
    """The number of the attempt that has failed, starting at 1. This field is an extension.

    If that was the last attempt, the response says so, and the message stays invisible long enough
    for the consumer to send it back as a dead letter with a reason.
    """
    retry: bool | None = None  # extension
    reason: str | None = None
    """Why the message has failed or is released. This extension is stored as its last error."""
    hold_time: int | None = None  # as in `PopMessage`

    @classmethod
    def reporting(
        cls,
        outcome: Outcome,
        handle: Handle,
        invisible_ms: int,
        *,
        group: str,
        stored_topic: str,
        lite_topic: str | None = None,
        failed_attempt: int | None = None,
        reason: str | None = None,
        hold_ms: int | None = None,
    ) -> Self:
        """Return the request that reports an outcome. Only a failure has a `failed_attempt`."""
        assert failed_attempt is None or outcome is Outcome.FAIL
        return cls(
            consumer_group=group,
            topic=stored_topic,
            queue_id=handle.queue_id,
            extra_info=handle.encode(),
            offset=handle.offset,
            invisible_time=invisible_ms,
            suspend=outcome is Outcome.RELEASE,
            lite_topic=lite_topic,
            failed_attempt=failed_attempt,
            reason=reason,
            retry={Outcome.FAIL: True, Outcome.RENEW: False}.get(outcome),
            hold_time=hold_ms,
        )

    @property
    def outcome(self) -> Outcome:
        """The outcome that this request reports."""
        if self.suspend:
            return Outcome.RELEASE
        if self.retry is not None:
            return Outcome.FAIL if self.retry else Outcome.RENEW
        return Outcome.UNSTATED if self.failed_attempt is None else Outcome.FAIL


@frozen(kw_only=True)
class FailureReply(Reply):
    """What the broker has decided about a failed message."""

    is_dead_letter: bool


@frozen(kw_only=True)
class ReportFailure(Request[FailureReply]):
    """Report a failed attempt, which the broker follows with a retry or a dead letter. Code 59230.

    The message is identified as in `AckMessage`. This request is an extension.
    """

    code = RequestCode.REPORT_FAILURE
    consumer_group: str
    topic: str
    queue_id: Int32
    extra_info: str
    offset: int
    lite_topic: str | None = None
    attempt: Int32
    """The number of the attempt that has failed, starting at 1."""
    attempts_max: Int32 | None = None
    """The consumer's own limit. 0 rejects the message."""
    delay_ms: int
    is_default_delay: bool = False
    """Whether the group's retry policy, if it has one, takes precedence over `delay_ms`."""
    reason: str | None = None
    traceback: str | None = None


@frozen(kw_only=True)
class PeekMessage(Request[PopReply]):
    """Get the messages that a pop would return next, without popping them. Code 200052."""

    code = RequestCode.PEEK_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    max_msg_nums: Int32


@frozen(kw_only=True)
class NotificationReply(Reply):
    """Reports whether messages are available to pop."""

    has_msg: bool
    polling_full: bool = False


@frozen(kw_only=True)
class Notification(Request[NotificationReply]):
    """Wait until messages are available to pop, or until `poll_time` has elapsed. Code 200054."""

    code = RequestCode.NOTIFICATION
    consumer_group: str
    topic: str
    queue_id: Int32
    poll_time: int  # ms
    born_time: int = 0  # ms, on the client's clock (used only by RocketMQ's brokers)
    order: bool = False
    attempt_id: str | None = None
    lite_client_id: str | None = None
    """Wait for the lite topics that this client subscribes to. This field is an extension."""


@frozen(kw_only=True)
class PollingInfoReply(Reply):
    """Reports the number of waiting pop requests."""

    polling_num: Int32


@frozen(kw_only=True)
class PollingInfo(Request[PollingInfoReply]):
    """Count the pop requests that are waiting on this broker for a given consumer group, topic and
    queue id. Code 200055.
    """

    code = RequestCode.POLLING_INFO
    consumer_group: str
    topic: str
    queue_id: Int32


def _rows(text: str | None) -> list[tuple[str, str, str]]:
    """Split an offset field of a pop response into rows, and return three words from each.

    **Raises** ValueError if a row has fewer than three words.
    """
    rows = []
    for part in (text or "").split(";"):
        if part:
            first, second, third = part.split(" ")[:3]
            rows.append((first, second, third))
    return rows


def parse_count(text: str | None) -> int:
    """Parse a property such as `CONSUMER_DEATHS`, which a producer may have set to any text."""
    return int(text) if text and text.isascii() and text.isdigit() and len(text) <= 10 else 0


def format_group_tags(until_ms: Mapping[str, int]) -> str | None:
    """Encode until when each tag is in force, as a JSON object. The tag `*` stands for all."""
    return msgspec.json.encode(until_ms).decode() if until_ms else None


def parse_group_tags(text: str | None) -> dict[str, int]:
    """Reverse `format_group_tags`. **Raises** `Malformed`."""
    try:
        return msgspec.json.decode(text, type=dict[str, int]) if text else {}
    except (msgspec.DecodeError, UnicodeError) as error:
        raise Malformed(f"groupTags is not a JSON object of times: {error}") from error
