"""Looks up a message by a client-supplied log position, such as the one in an offset message id.

A client can supply any position in the log, including a position inside a message body that looks
like a record. The record found at that position is therefore only a candidate. It is accepted only
if its consume queue has an entry for that position. If the log has no such message, the chunks that
cover the position are searched.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from dledger_py.broker.owners import BROKER
from dledger_py.broker.store.cold_reads import ColdReads, ErrorCallback, wait_for_read
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.message_reader import ReadableLog, corrupt_record
from dledger_py.remoting.wire.message import (
    RECORD_OVERHEAD,
    MalformedRecord,
    decode_record,
    is_intact,
    patch_offsets,
)

RECORD_BYTES_MAX: Final = 16 * 1024 * 1024  # A record cannot be larger than the largest frame.


async def record_at(
    log: ReadableLog,
    queues: ConsumeQueues,
    cold_reads: ColdReads,
    position: int,
    owner: str = BROKER,
) -> bytes | None:
    """Return the message at a log position, or None if there is none.

    Call this on the event loop. If the read would block, it runs in a worker thread.

    **Raises** `Reopen` if the message is corrupt in the log, or `ArchiveUnavailable`.
    """
    record = await record_in_log(log, queues, cold_reads, position, owner)
    archive = queues.archive
    if record is None and archive is not None and (read := archive.search_position(position)):
        record = await wait_for_read(read, cold_reads, owner)
        return record if record and archive.is_readable(record) else None
    return record


async def record_in_log(
    log: ReadableLog,
    queues: ConsumeQueues,
    cold_reads: ColdReads,
    position: int,
    owner: str = BROKER,
) -> bytes | None:
    """Like `record_at`, but do not search the archive."""
    candidate = await wait_for_read(partial(candidate_at, log, position), cold_reads, owner)
    return confirm_record(queues, position, candidate) if candidate else None


def find_record(
    log: ReadableLog,
    queues: ConsumeQueues,
    cold_reads: ColdReads,
    position: int,
    on_result: Callable[[bytes | None], None],
    on_error: ErrorCallback,
    owner: str = BROKER,
) -> None:
    """Like `record_at`, but with the callbacks of `ColdReads.read`."""
    archive = queues.archive

    def on_archived(record: bytes | None) -> None:
        on_result(record if record and archive and archive.is_readable(record) else None)

    def on_candidate(candidate: bytearray | None) -> None:
        record = confirm_record(queues, position, candidate) if candidate else None
        if record is None and archive is not None and (read := archive.search_position(position)):
            cold_reads.read(read, on_archived, on_error, owner)
        else:
            on_result(record)

    cold_reads.read(partial(candidate_at, log, position), on_candidate, on_error, owner)


def candidate_at(log: ReadableLog, position: int, *, nowait: bool = False) -> bytearray | None:
    """Return the bytes of a possible record at a log position, or None. Any thread may call this.

    **Blocks** on disk reads. With `nowait`, it raises `BlockingIOError` instead.
    """
    if position < 0:
        return None
    try:
        head = log.read_bytes(position, RECORD_OVERHEAD, nowait=nowait)
        size = int.from_bytes(head[:4], "big")
        if not RECORD_OVERHEAD <= size <= RECORD_BYTES_MAX:
            return None
        return log.read_bytes(position, size, nowait=nowait)
    except LookupError:
        return None


def confirm_record(queues: ConsumeQueues, position: int, candidate: bytearray) -> bytes | None:
    """Return the record with its offsets filled in, or None if it is not in its consume queue.

    **Raises** `Reopen` if the message is corrupt.
    """
    try:
        record = decode_record(candidate)
    except MalformedRecord:
        return None
    offset = queues.offset_of(record.topic, record.queue_id, position)
    if offset is None:
        return None
    if not is_intact(memoryview(candidate), 0, record.size):
        raise corrupt_record(position)
    patch_offsets(candidate, 0, offset, position)
    return bytes(candidate)
