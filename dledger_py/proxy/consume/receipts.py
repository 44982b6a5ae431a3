"""Receipt handles, which identify received messages, and the broker requests that use them.

A receipt handle consists of the broker's pop handle, the message's log position and, for a lite
pop, the name of the lite topic. Any proxy can therefore process it, and the `lite_topic` fields of
the clients' requests are not needed.

Invariant: a dead letter is stored before the original message is acknowledged.

Source: RocketMQ's ReceiptHandle.java.
"""

from typing import Final

from attrs import define, evolve, field
from google.protobuf.duration_pb2 import Duration

from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError, Transient, to_proxy_error
from dledger_py.remoting.commands.lite import PopLiteMessage
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.commands.pop import (
    RENEWABLE,
    AckMessage,
    ChangeInvisibleTime,
    Handle,
    MalformedHandle,
    Origin,
    Outcome,
    PopMessage,
    decode_handle,
)
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

INVISIBLE_MS_MAX: Final = 12 * 3_600_000  # the brokers' limit
HANDLE_CHARS_MAX: Final = 512  # enough for seven numbers, a broker name and a lite topic

type Pop = PopMessage | PopLiteMessage

_NOT_FOUND_CODES: Final = (
    ResponseCode.NO_MESSAGE,
    ResponseCode.MESSAGE_ILLEGAL,
    ResponseCode.TOPIC_NOT_EXIST,
)
"""The response codes for a message, queue or topic that does not exist. They are mapped to
INVALID_RECEIPT_HANDLE (40013), because clients retry forever on any other status.
"""


class Expired(ProxyError):
    """Raised when a handle does not refer to an in-flight message. Nothing has changed."""

    def __init__(self) -> None:
        super().__init__(pb.INVALID_RECEIPT_HANDLE, "receipt handle is expired")


@define(kw_only=True)
class ReceiptHandle:
    """Identifies one delivery of a message. The async methods raise ProxyError on failure.

    Like a `Handle`, an instance is never modified.
    """

    group: str
    topic: str
    handle: Handle
    position: int | None
    lite_topic: str | None = None
    text: str = field(init=False)
    """The encoded form, which the client receives."""

    def __attrs_post_init__(self) -> None:
        text = f"{self.handle.encode()} {-1 if self.position is None else self.position}"
        self.text = f"{text} {self.lite_topic}" if self.lite_topic else text

    def renewable(self) -> ReceiptHandle:
        """Return the form of this handle that stays valid when the invisible time changes."""
        return evolve(self, handle=evolve(self.handle, revive_qid=RENEWABLE))

    async def check_time(self, brokers: Brokers) -> None:
        """Check that the invisible time has not elapsed on the broker's clock.

        The clock is read again before a handle is rejected. A renewable handle always passes,
        because only the broker knows when it expires.

        **Raises** Expired if the time has elapsed, and Transient if the broker does not respond.
        """
        if not self.seems_expired(brokers):
            return
        broker = self.handle.broker_name
        if not await brokers.read_clock(broker):
            raise Transient(
                f"timed out checking with {broker} whether the receipt handle has expired"
            )
        if self.seems_expired(brokers):
            raise Expired

    def seems_expired(self, brokers: Brokers) -> bool:
        """Check whether the invisible time has elapsed, without reading the broker's clock."""
        handle = self.handle
        return (
            handle.revive_qid != RENEWABLE
            and handle.pop_ms + handle.invisible_ms <= brokers.clocks.now_ms(handle.broker_name)
        )

    async def ack(self, brokers: Brokers, caller: Caller) -> None:
        broker, fields = self.handle.broker_name, self.ack_fields()
        check_acknowledged(await brokers.exchange(caller, broker, AckMessage.code, fields, b""))

    def ack_fields(self) -> dict[str, str]:
        """Return the encoded fields of the `AckMessage` request for this delivery."""
        handle = self.handle
        fields = {
            "consumerGroup": self.group,
            "topic": self._storage_topic,
            "queueId": str(handle.queue_id),
            "extraInfo": self.text,  # Brokers ignore what follows their own handle.
            "offset": str(handle.offset),
        }
        if self.lite_topic is not None:
            fields["liteTopic"] = self.lite_topic
        return fields

    async def report(
        self, brokers: Brokers, caller: Caller, outcome: Outcome, invisible_ms: int
    ) -> ReceiptHandle:
        """Keep the message invisible for `invisible_ms` from now, and return its new handle."""
        handle = self.handle
        request = ChangeInvisibleTime.reporting(
            outcome,
            handle,
            invisible_ms,
            group=self.group,
            stored_topic=self._storage_topic,
            lite_topic=self.lite_topic,
        )
        try:
            sender = caller.as_consumer()
            pop_ms = (await brokers.call(sender, handle.broker_name, request)).header.pop_time
        except ProxyError as error:
            if error.broker_code in _NOT_FOUND_CODES:
                raise Expired from error
            raise
        if pop_ms == handle.pop_ms:  # An ordered message keeps its original pop time.
            invisible_ms += max(0, brokers.clocks.now_ms(handle.broker_name) - pop_ms)
        handle = evolve(
            handle,
            first_offset=handle.offset,
            pop_ms=pop_ms,
            invisible_ms=invisible_ms,
            revive_qid=0,
        )
        return evolve(self, handle=handle)

    async def reject(self, brokers: Brokers, caller: Caller) -> None:
        """Move the message to the consumer group's dead-letter topic."""
        if self.position is None:
            raise ProxyError(pb.INVALID_RECEIPT_HANDLE, "commit log offset is empty")
        request = SendBack(
            offset=self.position, group=self.group, delay_level=-1, max_reconsume_times=0
        )
        await brokers.call(caller, self.handle.broker_name, request)
        await self.ack(brokers, caller)

    @property
    def _storage_topic(self) -> str:
        if self.handle.origin is Origin.TOPIC or self.topic.startswith(RETRY_PREFIX):
            return self.topic
        return self.handle.real_topic(self.group, self.topic)


def decode_receipt(text: str, *, group: str, topic: str) -> ReceiptHandle:
    """Parse the `text` of a receipt handle.

    **Raises** ProxyError if it is not a valid receipt handle.
    """
    try:
        handle = decode_handle(text) if len(text) <= HANDLE_CHARS_MAX else None
    except MalformedHandle:
        handle = None
    digits, _, lite_topic = " ".join(text[:HANDLE_CHARS_MAX].split(" ")[8:]).partition(" ")
    if handle is None or handle.queue_id >= 2**31 or (lite_topic and lite_name_error(lite_topic)):
        raise ProxyError(pb.INVALID_RECEIPT_HANDLE, f"invalid receipt handle {text[:100]!r}")
    position = int(digits) if digits.isdecimal() and len(digits) <= 18 else None
    return ReceiptHandle(
        group=group, topic=topic, handle=handle, position=position, lite_topic=lite_topic or None
    )


def check_acknowledged(response: Frame) -> None:
    """**Raises** ProxyError unless the broker has accepted an acknowledgement."""
    if response.code:
        raise Expired() if response.code in _NOT_FOUND_CODES else to_proxy_error(response)


def checked_invisible_ms(duration: Duration, *, min_ms: int) -> int:
    """Convert an invisible duration to milliseconds.

    **Raises** ProxyError if it is out of range.
    """
    invisible_ms = duration.seconds * 1000 + duration.nanos // 10**6
    if invisible_ms < min_ms:
        reason = f"too small. min is {min_ms}"
    elif invisible_ms > INVISIBLE_MS_MAX:
        reason = f"too large. max is {INVISIBLE_MS_MAX}"
    else:
        return invisible_ms
    raise ProxyError(pb.ILLEGAL_INVISIBLE_TIME, f"the invisibleTime is {reason}")
