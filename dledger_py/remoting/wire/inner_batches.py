"""Unwraps the batches that Apache's brokers store as one record in topics of queue type `BatchCQ`.

The body of such a record is the batch as the producer sent it. The record has the queue offset of
its first message, and occupies one offset per message.

Source: SendMessageProcessor.sendBatchMessage, MessageDecoder.decodeMessage.
"""

from typing import Final

from attrs import evolve
from zlib_ng.zlib_ng import crc32

from dledger_py.remoting.wire.message import BODY_CRC_MASK, Record, batch_items

INNER_BATCH: Final = 0xC0
"""The sysFlag bits NEED_UNWRAP_FLAG and INNER_BATCH_FLAG, which the broker sets together."""


def is_inner_batch(sys_flag: int) -> bool:
    """Check whether a record with this sysFlag contains a batch of messages."""
    return sys_flag & INNER_BATCH == INNER_BATCH


def unwrap(record: Record) -> list[Record]:
    """Return the messages in *record*, or only *record* itself if it is not an inner batch.

    Each message has its own queue offset, flag, body and properties, and its sysFlag does not have
    the `INNER_BATCH` bits. All other fields, including `size` and `physical_offset`, are those of
    the batch.

    **Raises** MalformedRecord if the body is not a valid batch.
    """
    if not is_inner_batch(record.sys_flag):
        return [record]
    return [
        evolve(
            record,
            queue_offset=record.queue_offset + index,
            sys_flag=record.sys_flag & ~INNER_BATCH,
            flag=flag,
            body=body,
            body_crc=crc32(body) & BODY_CRC_MASK,
            properties=properties.decode(errors="replace"),
        )
        for index, (flag, body, properties) in enumerate(batch_items(record.body))
    ]
