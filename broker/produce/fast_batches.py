"""The fast path for batch sends, which encodes a batch without creating an object per message.

The fast path requires plain messages with ASCII properties. Tags are the only optional feature that
it supports. For any other batch, including a malformed one, the fast path has no side effects. The
whole batch then goes through `MessageEncoder`, which encodes it or rejects it with a reason.
"""

import re
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from dledger_py import native
from dledger_py.broker.produce.routing import ROUTING_PROPERTIES
from dledger_py.broker.produce.unsupported_properties import UNSUPPORTED_PROPERTIES
from dledger_py.broker.state.put_messages import Message
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    BODY_CRC_MASK,
    MalformedRecord,
    batch_items,
    encode_plain_record,
    tags_code,
)

# The fast path is skipped if any of these strings appears anywhere in the properties.
_SLOW_PATH_MARKERS: Final = tuple(
    word.encode()
    for word in (
        props.DELAY,
        props.TIMER_DELIVER_MS,
        props.START_DELIVER_TIME,
        props.TRANSACTION_PREPARED,
        *ROUTING_PROPERTIES,
        *UNSUPPORTED_PROPERTIES,
    )
)
_find_slow_path_marker: Final = re.compile(b"|".join(_SLOW_PATH_MARKERS)).search
_TAG: Final = f"{props.TAGS}\x01".encode()
_PROPERTY_END: Final = 2


class SharedFields(NamedTuple):
    """The fields that all records in a batch share. See `encode_plain_record`."""

    topic: str
    queue_id: int
    sys_flag: int
    born_ms: int
    born_host: bytes
    stored_ms: int
    store_host: bytes
    reconsume_times: int


def fast_batch(
    batch: bytes, fields: SharedFields, messages_max: int, records_bytes_max: int
) -> list[Message] | None:
    """Encode a batch for a topic whose filter type is `SINGLE_TAG`.

    Return None if the batch is empty or too large, or if the fast path cannot handle one of its
    messages.
    """
    if compiled := native.compiled:
        return compiled.encode_batch(
            batch, fields, _SLOW_PATH_MARKERS, messages_max, records_bytes_max
        )
    topic, queue_id, common_fields = fields.topic, fields.queue_id, fields[2:]
    name = bytes((len(topic.encode()),)) + topic.encode()
    messages: list[Message] = []
    size = 0
    try:
        for flag, body, properties in batch_items(batch):
            if (
                _find_slow_path_marker(properties)
                or not properties.isascii()
                or len(properties) > props.PROPERTIES_SIZE_MAX
            ):
                return None
            tag_start = properties.rfind(_TAG)
            code = 0
            if tag_start >= 0:
                end = properties.find(_PROPERTY_END, tag_start)
                tag = properties[tag_start + len(_TAG) : end if end >= 0 else None]
                if not tag or (tag_start and properties[tag_start - 1] != _PROPERTY_END):
                    return None
                code = tags_code(tag.decode())
            crc = crc32(body) & BODY_CRC_MASK
            record = encode_plain_record(
                queue_id, flag, *common_fields, body, crc, name, properties
            )
            size += len(record)
            if size > records_bytes_max:
                return None
            messages.append((topic, queue_id, code, record))
    except MalformedRecord:
        return None
    return messages if 0 < len(messages) <= messages_max else None
