"""Merges sends into one batch, and divides its response between them. This module does no I/O."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from attrs import evolve

from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.message_properties import DELAY_PROPERTIES
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.compression import compress, compression_of, sys_flag_of
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import BatchItem, batch_items, encode_batch_body

_BATCH: Final = RequestCode.SEND_BATCH_MESSAGE
_BATCH_PROPERTIES: Final = msgspec.json.encode("WAIT\x01true\x02")
_ALWAYS_READABLE: Final = frozenset({0, sys_flag_of("zlib")})
_decode_text: Final = msgspec.json.Decoder(str).decode


def _any_property(*names: str) -> re.Pattern[bytes]:
    """Return a pattern for these names in `EncodedSend.properties`, after the unique id."""
    return re.compile(rf"\\u0002(?:{'|'.join(names)})\\u0001".encode())


_DEFERRING: Final = (*DELAY_PROPERTIES, props.START_DELIVER_TIME, props.TRANSACTION_PREPARED)
_DEFERRED: Final = _any_property(*_DEFERRING)
_NOT_IN_BATCHES: Final = _any_property(
    *_DEFERRING,
    *(props.LITE_TOPIC, props.MULTI_DISPATCH, "TIMER_DEL_UNIQKEY"),
    props.REPLY_TO_CLIENT,  # A reply needs `CLUSTER`, which a broker does not add in a batch.
)


def is_deferred(encoded: EncodedSend) -> bool:
    """Check whether the message joins its queue only when it is due or committed."""
    return _DEFERRED.search(encoded.properties) is not None


def batch_flags(encoded: EncodedSend) -> frozenset[int]:
    """Return each `sys_flag` with which a batch can contain the send. There may be none.

    An uncompressed body can take the format that its sender chose, or zlib, which needs no package.
    """
    has_key = encoded.code == RequestCode.SEND_ONCE
    if has_key or not encoded.body or _NOT_IN_BATCHES.search(encoded.properties):
        return frozenset()
    if encoded.sys_flag:
        return frozenset({encoded.sys_flag})
    if encoded.compression is None:
        return _ALWAYS_READABLE
    return _ALWAYS_READABLE | {sys_flag_of(encoded.compression)}


def count_messages(encoded: EncodedSend) -> int:
    """Return the number of messages in a send."""
    return sum(1 for _ in batch_items(encoded.body)) if encoded.code == _BATCH else 1


def merge(sends: Sequence[EncodedSend]) -> EncodedSend:
    """Return one request for sends that have the same queue and share one of `batch_flags`."""
    if len(sends) == 1:
        return sends[0]
    sys_flag = max(send.sys_flag for send in sends)
    body = b"".join(_batch_body(send, sys_flag) for send in sends)
    return evolve(sends[0], code=_BATCH, properties=_BATCH_PROPERTIES, body=body, sys_flag=sys_flag)


def _batch_body(send: EncodedSend, sys_flag: int) -> bytes:
    body = send.body
    if send.code != _BATCH:
        body = encode_batch_body([BatchItem(0, body, _decode_text(send.properties).encode())])
    if send.sys_flag == sys_flag:
        return body
    compression = compression_of(sys_flag)
    assert compression is not None
    return encode_batch_body(
        [
            BatchItem(flag, compress(content, compression), properties)
            for flag, content, properties in batch_items(body)
        ]
    )


def split_response(frame: Frame, counts: Sequence[int]) -> Iterator[Frame]:
    """Yield a response for each merged send, given their numbers of messages.

    If the response is malformed, they have no fields, which `parse_receipt` reports.
    """
    if len(counts) == 1:
        yield frame
        return
    ids, offset = frame.fields.get("msgId", "").split(","), frame.fields.get("queueOffset", "")
    is_valid, start = len(ids) == sum(counts) and offset.isdecimal(), 0
    for count in counts:
        fields = {}
        if is_valid:
            own_ids = ",".join(ids[start : start + count])
            fields = {**frame.fields, "msgId": own_ids, "queueOffset": str(int(offset) + start)}
        yield Frame(code=frame.code, fields=fields)
        start += count
