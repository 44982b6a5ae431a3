"""Pop consumption: messages that are invisible to other consumers for a while, and their handles.

A consumer asks a broker for messages, not a queue. Other members of its group do not get them until
the requested time is over. The consumer acknowledges each message by its *handle*, a text that the
broker makes of the place of the message and the time of the pop. Clients keep it as property
`POP_CK` and do not look into it, except for the topic: if a retry is popped, requests about it name
the topic of the group's retries.

Source: docs/development/protocol/transactions-delays-pop.md; ExtraInfoUtil.java,
MQClientAPIImpl.java (processPopResponse).
"""

import base64
import binascii
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Malformed, Reply, Request, wire

ANY_QUEUE: Final = -1
"""Queue id of a pop that takes messages of any queue that the broker has of the topic."""

IN_ORDER: Final = 999
"""`revive_qid` of messages popped in order; any other value means without order."""

RENEWABLE: Final = 998
"""`revive_qid` of a handle that stays valid when the invisible time of its message is changed. Our
proxy sets it, as clients keep the first handle of a message that it renews."""

OF_RETRY_V2: Final = 997
"""`revive_qid` of a handle whose origin is `RETRY_V2`, whatever the handle says. Java's clients
before 5.2 do not know that origin, and drop it when they build the handle after a change."""

FROM_FIRST, FROM_LAST = 0, 1
"""`init_mode` of a pop: where a group begins that has never consumed a queue."""

NUMBER_MAX: Final = 2**63 - 1
"""Java's long. Numbers of handles and acknowledgements go into the log, which holds no larger
ones."""

BATCH_BYTES_MAX: Final = 1024
"""Bytes of the bits in one BatchAck: 8192 offsets; brokers return 32 at a time."""


class Origin(Enum):
    """The topic in which a popped message is stored, as handles and offsets name it."""

    TOPIC = "0"
    RETRY = "1"
    """`%RETRY%<group>_<topic>`, which several groups may share."""
    RETRY_V2 = "2"
    """`%RETRY%<group>+<topic>`."""


class MalformedHandle(Malformed):
    """The text is not a handle; the request was refused."""


@frozen(kw_only=True)
class Handle:
    """Identifies a popped message when it is acknowledged."""

    first_offset: int
    """The first of the offsets that were popped of the queue together with the message."""
    pop_ms: int
    """The time of the pop, by the broker's clock."""
    invisible_ms: int
    """How long the messages are invisible to other members, from then on."""
    revive_qid: int
    origin: Origin
    broker_name: str
    queue_id: int
    offset: int

    def encode(self) -> str:
        """The fields as text, separated by blanks."""
        return (
            f"{self.first_offset} {self.pop_ms} {self.invisible_ms} {self.revive_qid}"
            f" {self.origin.value} {self.broker_name} {self.queue_id} {self.offset}"
        )

    def real_topic(self, group: str, topic: str) -> str:
        """The topic in which a message is stored that *group* popped of *topic*. Requests that
        acknowledge it or change its time name that topic."""
        return real_topic(group, topic, self.origin)


def decode_handle(text: str) -> Handle:
    """The inverse of `encode`. Raises: MalformedHandle.

    Fields behind the eighth are ignored: Apache's proxy appends the message's position in the log.
    """
    words = text.split(" ")
    try:
        first, pop_ms, invisible_ms, revive_qid, origin, broker, queue_id, offset = words[:8]
        return Handle(
            first_offset=_number(first),
            pop_ms=_number(pop_ms),
            invisible_ms=_number(invisible_ms),
            revive_qid=_number(revive_qid),
            origin=Origin(origin),
            broker_name=broker,
            queue_id=_number(queue_id),
            offset=_number(offset),
        )
    except ValueError as error:
        raise MalformedHandle(f"handle {text[:100]!r}: {error}") from error


def real_topic(group: str, topic: str, origin: Origin) -> str:
    """The topic that an origin means, for a group that pops `topic`."""
    match origin:
        case Origin.TOPIC:
            return topic
        case Origin.RETRY:
            return f"%RETRY%{group}_{topic}"
        case Origin.RETRY_V2:
            return f"%RETRY%{group}+{topic}"


@frozen(kw_only=True)
class PoppedQueue:
    """The messages that a pop returns of one queue, in the order of the body."""

    origin: Origin
    queue_id: int
    first_offset: int
    offsets: Sequence[int]
    counts: Sequence[int] = ()
    """How many attempts of each have failed, if it was popped in order."""


def start_offsets(queues: Iterable[PoppedQueue]) -> str:
    """`start_offset_info` of a reply."""
    return ";".join(f"{q.origin.value} {q.queue_id} {q.first_offset}" for q in queues)


def message_offsets(queues: Iterable[PoppedQueue]) -> str:
    """`msg_offset_info` of a reply."""
    return ";".join(
        f"{q.origin.value} {q.queue_id} {','.join(map(str, q.offsets))}" for q in queues
    )


def order_counts(queues: Iterable[PoppedQueue]) -> str:
    """`order_count_info` of a reply: what was popped before, and the least of each queue, which is
    all that old clients look at."""
    parts = []
    for q in queues:
        parts += [
            f"{q.origin.value} qo{q.queue_id}%{offset} {count}"
            for offset, count in zip(q.offsets, q.counts, strict=True)
            if count
        ]
        parts.append(f"{q.origin.value} {q.queue_id} {min(q.counts, default=0)}")
    return ";".join(parts)


def parse_popped(reply: "PopReply") -> Mapping[tuple[Origin, int], PoppedQueue]:
    """The offsets in a reply, by origin and queue. Messages that have the property `POP_CK` are not
    needed here: it is their handle.

    Raises: Malformed.
    """
    try:
        firsts = {
            (Origin(origin), int(queue_id)): int(first)
            for origin, queue_id, first in _rows(reply.start_offset_info)
        }
        listed = {
            (Origin(origin), int(queue_id)): [int(offset) for offset in offsets.split(",")]
            for origin, queue_id, offsets in _rows(reply.msg_offset_info)
        }
        counts = {
            (Origin(origin), place): int(count)
            for origin, place, count in _rows(reply.order_count_info)
        }
        return {
            (origin, queue_id): PoppedQueue(
                origin=origin,
                queue_id=queue_id,
                first_offset=firsts[origin, queue_id],
                offsets=offsets,
                counts=[
                    counts.get(
                        (origin, f"qo{queue_id}%{offset}"), counts.get((origin, str(queue_id)), 0)
                    )
                    for offset in offsets
                ],
            )
            for (origin, queue_id), offsets in listed.items()
        }
    except (ValueError, KeyError) as error:
        raise Malformed(f"the offsets of a pop cannot be read: {error}") from error


@frozen(kw_only=True)
class PopReply(Reply):
    """What was popped; body: stored messages. Of those that are retries the topic is the one that
    was asked for, and their handles are their property `POP_CK`; of the others the handle is made
    of the fields here. All but the texts are always filled: Java unboxes them without a look."""

    pop_time: int = 0  # ms, by the broker's clock
    invisible_time: int = 0  # ms
    revive_qid: Int32 = 0
    rest_num: int = 0  # messages that are left, as far as was looked
    start_offset_info: str | None = None
    msg_offset_info: str | None = None
    order_count_info: str | None = None


@frozen(kw_only=True)
class PopMessage(Request[PopReply]):
    """Take messages for a while, or wait up to `poll_time` for one. Code 200050.

    Of one queue, or with -1 of any; retries of the group are among them.
    """

    code = RequestCode.POP_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    max_msg_nums: Int32  # at most 32
    invisible_time: int  # ms
    poll_time: int  # ms
    born_time: int = 0  # ms, by the client's clock; only RocketMQ's brokers use it
    init_mode: Int32 = FROM_FIRST
    exp_type: str | None = None  # null and "" mean TAG
    exp: str | None = None
    order: bool = False
    attempt_id: str | None = None  # of a pop in order: the same again if no answer was heard
    one_queue: bool | None = None  # ours: take the messages from a single queue


@frozen(kw_only=True)
class AckMessage(Request[None]):
    """Acknowledge a popped message. Code 200051.

    `topic` is the one in which it is stored: see `Handle.real_topic`.
    """

    code = RequestCode.ACK_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    extra_info: str  # the handle
    offset: int


@frozen(kw_only=True)
class BatchAck:
    """Messages of one pop of one queue; its `topic` is the one that was popped, retry or not.

    Java's broker reads each member by a long name, too.
    """

    group: str = wire("c", also="consumerGroup")
    topic: str = wire("t", also="topic")
    origin: str = wire("r", also="retry")
    first_offset: int = wire("so", also="startOffset")
    queue_id: int = wire("q", also="queueId")
    revive_qid: int = wire("rq", also="reviveQueueId", default=0)
    pop_ms: int = wire("pt", also="popTime")
    invisible_ms: int = wire("it", also="invisibleTime", default=0)
    bits: str = wire("b", also="bitSet", default="")
    """Base64 of bytes, the lowest bit of the first first: bit *i* for the offset *i* behind the
    first one."""

    def offsets(self) -> list[int]:
        """Those that the bits name. Raises: Malformed."""
        if len(self.bits) > 2 * BATCH_BYTES_MAX:
            raise Malformed(f"an acknowledgement of {len(self.bits)} characters of bits")
        try:
            number = int.from_bytes(base64.b64decode(self.bits, validate=True), "little")
        except (binascii.Error, ValueError) as error:
            raise Malformed(f"the bits of an acknowledgement are not Base64: {error}") from error
        if self.first_offset + number.bit_length() > NUMBER_MAX:
            raise Malformed(f"an acknowledgement of offsets behind {self.first_offset}")
        offsets: list[int] = []
        while number:  # by the bits that are set: a batch has few, and may have thousands of rows
            lowest = number & -number
            offsets.append(self.first_offset + lowest.bit_length() - 1)
            number ^= lowest
        return offsets


def ack_bits(first_offset: int, offsets: Iterable[int]) -> str:
    """`BatchAck.bits` of these offsets."""
    number = sum(1 << offset - first_offset for offset in offsets)
    return base64.b64encode(number.to_bytes((number.bit_length() + 7) // 8, "little")).decode()


@frozen(kw_only=True)
class BatchAcks:
    """The body of AckMessages."""

    broker_name: str | None = None
    acks: tuple[BatchAck, ...] = ()


@frozen(kw_only=True)
class AckMessages(Request[None]):
    """The consumer is done with several messages; body: BatchAcks. Code 200151."""

    code = RequestCode.BATCH_ACK_MESSAGE


@frozen(kw_only=True)
class InvisibleTimeReply(Reply):
    """What the next handle of the message is made of; its first offset is its own offset."""

    pop_time: int
    invisible_time: int
    revive_qid: Int32


@frozen(kw_only=True)
class ChangeInvisibleTime(Request[InvisibleTimeReply]):
    """Let a popped message be the consumer's for this time from now on. Code 200053.

    Its handle is another then, and the old one void. `topic` as for AckMessage.
    """

    code = RequestCode.CHANGE_MESSAGE_INVISIBLETIME
    consumer_group: str
    topic: str
    queue_id: Int32
    extra_info: str  # the handle
    offset: int
    invisible_time: int  # ms
    suspend: bool = False  # the message was not attempted, so its retry count stays as it is


@frozen(kw_only=True)
class PeekMessage(Request[PopReply]):
    """Look at what a pop would take next, and take nothing. Code 200052."""

    code = RequestCode.PEEK_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    max_msg_nums: Int32


@frozen(kw_only=True)
class NotificationReply(Reply):
    """Whether a pop would find something."""

    has_msg: bool
    polling_full: bool = False


@frozen(kw_only=True)
class Notification(Request[NotificationReply]):
    """Wait until a pop would find something, for up to `poll_time`. Code 200054."""

    code = RequestCode.NOTIFICATION
    consumer_group: str
    topic: str
    queue_id: Int32
    poll_time: int  # ms
    born_time: int = 0  # ms, by the client's clock; only RocketMQ's brokers use it
    order: bool = False
    attempt_id: str | None = None


@frozen(kw_only=True)
class PollingInfoReply(Reply):
    """How many pops are waiting."""

    polling_num: Int32


@frozen(kw_only=True)
class PollingInfo(Request[PollingInfoReply]):
    """How many pops wait for messages here, with this group, topic and queue id. Code 200055."""

    code = RequestCode.POLLING_INFO
    consumer_group: str
    topic: str
    queue_id: Int32


def _number(word: str) -> int:
    if not word.isascii() or not word.isdecimal() or len(word) > 19 or int(word) > NUMBER_MAX:
        raise ValueError(f"{word[:30]!r} is no number of 64 bits")
    return int(word)


def _rows(text: str | None) -> list[tuple[str, str, str]]:
    """The first three words of each row in one of a reply's texts. Raises: ValueError."""
    rows = []
    for part in (text or "").split(";"):
        if part:
            first, second, third = part.split(" ")[:3]
            rows.append((first, second, third))
    return rows
