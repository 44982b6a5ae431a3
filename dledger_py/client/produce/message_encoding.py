"""Encodes the arguments of a send as the request for one message."""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta

import msgspec

from dledger_py.client.messages import checked_topic
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.message_properties import (
    idempotency_properties,
    render_properties,
    with_delay,
    with_message_type,
)
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.trace_context import with_context
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.compression import Compression

_render = msgspec.json.encode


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
        encoded.send_once(idempotency_key)
    if compression is not None:
        encoded.compress(compression)
    return encoded
