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
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import BatchItem, batch_items, encode_batch_body

_BATCH: Final = RequestCode.SEND_BATCH_MESSAGE
_BATCH_PROPERTIES: Final = msgspec.json.encode("WAIT\x01true\x02")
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


def fits_in_batch(encoded: EncodedSend) -> bool:
    """Check whether a batch can contain the message."""
    return bool(encoded.body) and _NOT_IN_BATCHES.search(encoded.properties) is None


def is_mergeable(encoded: EncodedSend) -> bool:
    """Check whether a send has the same effect as part of a batch, which has no idempotency key."""
    return encoded.code != RequestCode.SEND_ONCE and fits_in_batch(encoded)


def count_messages(encoded: EncodedSend) -> int:
    """Return the number of messages in a send."""
    return sum(1 for _ in batch_items(encoded.body)) if encoded.code == _BATCH else 1


def merge(sends: Sequence[EncodedSend]) -> EncodedSend:
    """Return one batch with the messages of sends that have the same queue and flags."""
    body = b"".join(
        send.body
        if send.code == _BATCH
        else encode_batch_body([BatchItem(0, send.body, _decode_text(send.properties).encode())])
        for send in sends
    )
    return evolve(sends[0], code=_BATCH, properties=_BATCH_PROPERTIES, body=body)


def split_response(frame: Frame, counts: Sequence[int]) -> Iterator[Frame]:
    """Yield a response for each merged send, given their numbers of messages.

    If the response is malformed, they have no fields, which `parse_receipt` reports.
    """
    ids, offset = frame.fields.get("msgId", "").split(","), frame.fields.get("queueOffset", "")
    is_valid, start = len(ids) == sum(counts) and offset.isdecimal(), 0
    for count in counts:
        fields = {}
        if is_valid:
            own_ids = ",".join(ids[start : start + count])
            fields = {**frame.fields, "msgId": own_ids, "queueOffset": str(int(offset) + start)}
        yield Frame(code=frame.code, fields=fields)
        start += count
