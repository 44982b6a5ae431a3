"""Encodes the arguments of a send as a request, and builds the receipt from its response."""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta

import msgspec
from attrs import define

from dledger_py.client.bodies import compress_bodies
from dledger_py.client.errors import SendUncertain
from dledger_py.client.messages import Receipt, checked_topic
from dledger_py.client.produce.message_properties import (
    DURATION_PROPERTIES,
    idempotency_properties,
    render_properties,
    with_delay,
    with_message_type,
)
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.trace_context import with_context
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.compression import Compression
from dledger_py.remoting.wire.frame import Frame

_render = msgspec.json.encode


@define
class EncodedSend:
    """A send request that is encoded once and reused for every attempt.

    The class is not frozen, because that would cost a microsecond per message.
    """

    code: int
    topic: str
    unique_id: str
    properties: bytes
    body: bytes
    key: str | None
    """The text that determines the queue, if every attempt must go to the same one."""
    queue_id: int | None
    sys_flag: int = 0
    broker: str | None = None
    """The broker group that must have `queue_id`, or None for any."""
    is_ordered: bool = True
    """Whether `key` is a message group or a lite topic, rather than an idempotency key."""
    compression: Compression | None = None
    """The format that the caller chose. `sys_flag` says whether it was worth using."""

    def add_property(self, name: str, value: str) -> None:
        """Add a property to a single message."""
        text = msgspec.json.decode(self.properties, type=str)
        self.properties = _render(props.encode(props.decode(text) | {name: value}))


def encode_message(
    unique_id: str,
    topic: str,
    body: bytes,
    tag: str | None,
    keys: Iterable[str],
    group: str | None,
    properties: Mapping[str, str] | None,
    queue: int | Queue | None,
    compression: Compression | None,
    priority: int | None = None,
    lite_topic: str | None = None,
    delay: float | timedelta | datetime | None = None,
    idempotency_key: str | None = None,
) -> EncodedSend:
    """Encode a message. See `Client.send`. **Raises** ValueError or TypeError."""
    broker = None
    if isinstance(queue, Queue):
        broker, queue = queue.broker, queue.queue_id
    if priority is not None or lite_topic is not None:
        properties = with_message_type(
            properties, priority, lite_topic, group=group, queue=queue, delay=delay
        )
    if delay is not None:
        properties = with_delay(properties or {}, delay)
    if idempotency_key is not None:
        properties = {**(properties or {}), **idempotency_properties(idempotency_key)}
    encoded = EncodedSend(
        RequestCode.SEND_MESSAGE_V2,
        checked_topic(topic),
        unique_id,
        _render(render_properties(unique_id, tag, keys, group, with_context(properties))),
        body,
        lite_topic or group,
        queue,
        0,
        broker,
    )
    if idempotency_key is not None:
        encoded.code = RequestCode.SEND_ONCE
        # Every repetition must go to the same broker group. A message group already ensures that.
        if encoded.key is None:
            encoded.key, encoded.is_ordered = idempotency_key, False
    if compression is not None:
        (encoded.body,), encoded.sys_flag = compress_bodies([body], compression)
        encoded.compression = compression
    return encoded


def extend_recall_handle(encoded: EncodedSend, frame: Frame, brokers: Iterable[str]) -> None:
    """Add the broker groups that may have another copy to the response's recall handle, if any."""
    try:
        handle = RecallHandle.decode(frame.fields["recallHandle"])
    except (KeyError, ValueError):
        return
    if others := tuple(sorted(set(brokers) - {handle.broker_name})):
        properties = props.decode(msgspec.json.decode(encoded.properties, type=str))
        frame.fields["recallHandle"] = msgspec.structs.replace(
            handle, other_brokers=others, is_relative=not DURATION_PROPERTIES.isdisjoint(properties)
        ).encode()


def parse_receipt(encoded: EncodedSend, frame: Frame, queue: Queue) -> Receipt:
    """Build the receipt from a send response.

    **Raises** SendUncertain if the response is malformed.
    """
    fields = frame.fields
    stored_id = encoded.unique_id
    if encoded.code == RequestCode.SEND_ONCE:
        stored_id = fields.get("transactionId", stored_id)
    try:
        return Receipt(
            message_id=stored_id,
            offset_message_id=fields["msgId"],
            topic=encoded.topic,
            broker=queue.broker,
            queue_id=int(fields["queueId"]),
            queue_offset=int(fields["queueOffset"]),
            recall_handle=fields.get("recallHandle"),
            status=frame.code,
            duplicate=stored_id != encoded.unique_id,  # All attempts of a call have the same id.
        )
    except (KeyError, ValueError) as error:
        reason = f"the broker's response has a missing or invalid field: {error!r}"
        raise SendUncertain(encoded.topic, encoded.unique_id, reason) from error
