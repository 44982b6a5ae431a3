"""Reads every copy of a chunk, to find out which of its messages are lost.

A member may not know yet that its own file is damaged, so the files are read and not just listed.

See also: `salvage` combines the copies, and `admin.broker_groups.lost_chunks` acts on the result.
"""

from contextlib import ExitStack, closing, suppress
from typing import Final

import trio
from attrs import frozen

from dledger_py.archive.chunk_format import ChunkBuilder
from dledger_py.archive.chunks import SCAN_BYTES, BytesSource, FileSource, Source
from dledger_py.archive.object_store import ObjectNotFound, ObjectStoreError
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.channel import open_peer
from dledger_py.broker.archive.open_chunks import file_name
from dledger_py.broker.archive.salvage import LostRange, Salvage, is_intact
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.remoting.commands.lost_chunks import LostMessages
from dledger_py.remoting.router import Refused

BUCKET: Final = "the bucket"


@frozen(kw_only=True)
class Examination:
    """What is left of a chunk."""

    chunk: Chunk
    copies: dict[str, str]
    """The state of each copy, as in `ChunkLoss.copies`."""
    intact: ChunkBuilder
    lost: list[LostMessages]


async def examine(broker: BrokerContext, chunk: Chunk) -> Examination:
    """Read a chunk from all members, or from the bucket. All copies are in memory together.

    **Raises** `Refused` if the bucket or this member's folder fails.
    """
    archive, node = broker.archive, broker.config.node
    states = dict.fromkeys(broker.other_members(), "not responding")
    copies: dict[str, Source] = {}

    async def fetch(peer: str) -> None:
        with suppress(FetchFailed):
            if content := await _read_from_peer(broker, peer, chunk):
                copies[peer] = BytesSource(peer, content)
            states[peer] = "missing"  # This applies unless a copy is examined below.

    async with trio.open_nursery() as nursery:
        for peer in list(states):
            nursery.start_soon(fetch, peer)
    if chunk.in_bucket:
        states = {BUCKET: "missing"}  # The members have only the index.
        if content := await archive.run_read(_read_object, broker, chunk):
            copies[BUCKET] = BytesSource(BUCKET, content)
    else:
        states[node] = "missing"
    expired_offsets = {
        span.queue_id: broker.state.archive.expired_offset(chunk.topic, span.queue_id)
        for span in chunk.spans
    }

    def examine_copies() -> Examination:
        with ExitStack() as stack:
            with suppress(FileNotFoundError):
                file = archive.folder.files.open(archive.folder.path(file_name(chunk)))
                copies[node] = FileSource(stack.enter_context(closing(file)))
            for holder in sorted(states.keys() & copies.keys()):
                states[holder] = "intact" if is_intact(chunk, copies[holder]) else "damaged"
            salvage = Salvage(chunk, [copies[holder] for holder in sorted(copies)])
            salvage.run(expired_offsets)
            return Examination(
                chunk=chunk,
                copies=dict(sorted(states.items())),
                intact=salvage.intact,
                lost=[_with_times(salvage, lost) for lost in salvage.lost],
            )

    try:
        return await archive.run_on_disk(examine_copies)
    except OSError as error:
        raise Refused(f"cannot examine the chunk: {error}") from error


async def _read_from_peer(broker: BrokerContext, peer: str, chunk: Chunk) -> bytearray:
    content = bytearray()
    async with open_peer(broker.ledger, peer) as connection:
        while True:
            (piece,) = await connection.read([file_name(chunk)], len(content))
            content += piece.content
            if piece.is_last or len(content) > chunk.size_bytes:
                return content


def _read_object(broker: BrokerContext, chunk: Chunk) -> bytearray:
    bucket, name = broker.archive.bucket, object_name(chunk.writer, chunk.id)
    content = bytearray()
    try:
        for start in range(0, chunk.size_bytes, SCAN_BYTES):
            content += bucket.read(name, start, min(SCAN_BYTES, chunk.size_bytes - start))
    except ObjectNotFound:
        pass
    except ObjectStoreError as error:
        raise Refused(f"the chunk may be intact, but the bucket is failing: {error}") from error
    return content


def _with_times(salvage: Salvage, lost: LostRange) -> LostMessages:
    chunk = salvage.chunk
    first, last = (lost.queue_id, lost.first_offset), (lost.queue_id, lost.next_offset - 1)
    is_delayed = chunk.topic in DELAY_TOPICS
    return LostMessages(
        queue_id=lost.queue_id,
        first_offset=lost.first_offset,
        last_offset=lost.next_offset - 1,
        messages=lost.messages,
        pending=0,
        oldest_ms=salvage.store_time_ms(*first) or chunk.oldest_ms,
        newest_ms=salvage.store_time_ms(*last) or chunk.newest_ms,
        first_due_ms=salvage.tags_code(*first) if is_delayed else None,
        last_due_ms=salvage.tags_code(*last) if is_delayed else None,
    )
