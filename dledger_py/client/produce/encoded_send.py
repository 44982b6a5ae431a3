"""Encodes the arguments of a send as a request, and builds the receipt from its response."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta

import msgspec
from attrs import define

from dledger_py.client.bodies import BODY_BYTES_MAX, NO_JSON, compress_bodies, encode_body
from dledger_py.client.errors import SendUncertain
from dledger_py.client.messages import Outgoing, Receipt, checked_topic
from dledger_py.client.produce.message_properties import (
    DURATION_PROPERTIES,
    delay_properties,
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
from dledger_py.remoting.wire.message import BatchItem, batch_items, encode_batch_body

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
    has_priority: bool = False
    """Whether the caller passed `priority=`. A forwarded message may merely have the property."""

    @property
    def has_group(self) -> bool:
        """Whether the message has a message group or a lite topic."""
        return self.key is not None and self.is_ordered

    def property_texts(self) -> list[str]:
        """Return the encoded properties of each message."""
        if self.code == RequestCode.SEND_BATCH_MESSAGE:
            return [text.decode() for _flag, _body, text in batch_items(self.body)]
        return [msgspec.json.decode(self.properties, type=str)]

    def add_property(self, name: str, value: str) -> None:
        """Add a property to a single message."""
        text = msgspec.json.decode(self.properties, type=str)
        self.properties = _render(props.encode(props.decode(text) | {name: value}))


def encode_send(
    unique_id: str,
    /,
    topic: str,
    body: bytes | str | None = None,
    *,
    json: object = NO_JSON,
    tag: str | None = None,
    keys: Iterable[str] = (),
    group: str | None = None,
    properties: Mapping[str, str] | None = None,
    queue: int | Queue | None = None,
    delay: float | timedelta | datetime | None = None,
    priority: int | None = None,
    lite_topic: str | None = None,
    idempotency_key: str | None = None,
    compression: Compression | None = None,
) -> EncodedSend:
    """Encode a message from the arguments of `Client.send`. **Raises** ValueError or TypeError."""
    body = encode_body(body, json)
    if priority is not None or lite_topic is not None:
        properties = with_message_type(
            properties, priority, lite_topic, group=group, queue=queue, delay=delay
        )
    if delay is not None:
        properties = with_delay(properties, delay) if properties else delay_properties(delay)
    if idempotency_key is not None:
        properties = {**(properties or {}), **idempotency_properties(idempotency_key)}
    encoded = EncodedSend(
        RequestCode.SEND_MESSAGE_V2,
        checked_topic(topic),
        unique_id,
        _render(render_properties(unique_id, tag, keys, group, with_context(properties))),
        body,
        lite_topic or group,
        None,
    )
    if priority is not None:
        encoded.has_priority = True
    if queue is not None:
        encoded.broker, encoded.queue_id = _checked_queue(topic, queue)
    if idempotency_key is not None:
        encoded.code = RequestCode.SEND_ONCE
        # Every repetition must go to the same broker group. A message group already ensures that.
        if encoded.key is None:
            encoded.key, encoded.is_ordered = idempotency_key, False
    if compression is not None:
        (encoded.body,), encoded.sys_flag = compress_bodies([body], compression)
        encoded.compression = compression
    return encoded


def encode_batch(
    new_id: Callable[[], str],
    topic: str,
    messages: Sequence[bytes | str | Outgoing],
    group: str | None,
    queue: int | Queue | None,
    compression: Compression | None,
) -> tuple[EncodedSend, list[str]]:
    """Encode the arguments of `Client.send_batch`, and return the messages' unique ids too.

    **Raises** ValueError or TypeError.
    """
    if isinstance(messages, str | bytes | bytearray | memoryview | Outgoing | Mapping):
        raise TypeError(
            f"send_batch() expects a sequence of messages, not a single"
            f" {type(messages).__name__} object; pass a list such as [b'one', b'two'], or use"
            " send() for one message"
        )
    bodies, texts, ids = [], [], []
    for message in messages or ():
        outgoing = message if isinstance(message, Outgoing) else Outgoing(body=message)
        unique_id = new_id()
        text = render_properties(
            unique_id, outgoing.tag, outgoing.keys, group, with_context(outgoing.properties)
        )
        ids.append(unique_id)
        texts.append(text.encode())
        bodies.append(encode_body(outgoing.body, outgoing.json))
    if not ids:
        raise ValueError("the batch is empty; it must contain at least one message")
    sys_flag = 0
    if compression is not None:
        bodies, sys_flag = compress_bodies(bodies, compression)
    body = encode_batch_body([BatchItem(0, *item) for item in zip(bodies, texts, strict=True)])
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(
            f"batch size ({len(body)} bytes) exceeds the limit of {BODY_BYTES_MAX} bytes; "
            "split it into smaller batches"
        )
    encoded = EncodedSend(
        RequestCode.SEND_BATCH_MESSAGE,
        checked_topic(topic),
        ids[0],
        # RocketMQ 4 would overwrite the id of every message with an id given here.
        _render("WAIT\x01true\x02"),
        body,
        group,
        None,
        sys_flag,
        compression=compression,
    )
    if queue is not None:
        encoded.broker, encoded.queue_id = _checked_queue(topic, queue)
    return encoded, ids


def _checked_queue(topic: str, queue: object) -> tuple[str | None, int]:
    """Return the broker group and the queue id that the argument `queue=` names."""
    if isinstance(queue, Queue):
        if queue.topic != topic:
            raise ValueError(
                f"queue= belongs to topic {queue.topic!r}, not to {topic!r}; pass a queue id, or "
                "one of the topic's own queues"
            )
        return queue.broker, queue.queue_id
    if not isinstance(queue, int) or isinstance(queue, bool):
        raise TypeError(f"the queue id must be an int, not {type(queue).__name__}")
    return None, queue


def extend_recall_handle(encoded: EncodedSend, frame: Frame, brokers: Iterable[str]) -> None:
    """Add the broker groups that may have another copy to the response's recall handle, if any."""
    try:
        handle = RecallHandle.decode(frame.fields["recallHandle"])
    except KeyError, ValueError:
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
