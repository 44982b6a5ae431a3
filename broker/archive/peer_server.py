"""Handles the requests that other members send over the archive channel."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define

from dledger_py.broker.archive.channel import (
    RESPONSE_BYTES,
    Kind,
    PeerRequest,
    decode_request,
    encode_failure,
    encode_pieces,
    encode_response,
)
from dledger_py.broker.archive.copying import copy_from
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.fetch_client import FetchFailed
from dledger_py.ledger.frame_stream import FrameStream
from dledger_py.ledger.peer_frames import Hello, PeerFrameError
from dledger_py.storage.archive_folder import Piece
from dledger_py.storage.chunk_format import parse_name

IDLE_TIMEOUT_S: Final = 60.0
"""How long a connection may wait for the other member, which pauses only to write to its disk."""

COPIES_MAX: Final = 4
"""The number of concurrent copies for the leader. A slower member fetches the chunks later."""


@define(eq=False)
class PeerServer:
    """Serves this member's archive to the other members."""

    broker: BrokerContext

    async def serve(self, hello: Hello, stream: FrameStream) -> None:
        """Serve one connection. **Raises** PeerFrameError or OSError to close it."""
        with trio.move_on_after(IDLE_TIMEOUT_S) as idle:
            while (frame := await stream.receive()) is not None:
                if hello.sender not in self.broker.ledger.members.names:
                    raise PeerFrameError(
                        f"{hello.sender!r} requested the archive, but is not a member of the group"
                    )
                idle.relative_deadline = float("inf")
                try:
                    body = await self._respond(hello.sender, decode_request(*frame))
                    response = encode_response(body)
                except (FetchFailed, OSError) as error:
                    response = encode_failure(str(error))
                idle.relative_deadline = IDLE_TIMEOUT_S
                await stream.send(response)

    async def _respond(self, sender: str, request: PeerRequest) -> bytes:
        archive = self.broker.archive
        await archive.load()
        match request.kind:
            case Kind.READ:
                return encode_pieces(await self._read(request.names, request.offset))
            case Kind.HOLD:
                await self._copy(sender, request.names)
                return b""
            case Kind.INVENTORY:
                return bytes(name in archive.held for name in request.names)
            case Kind.VERIFY:
                held = filter(archive.held.__contains__, request.names)
                archive.suspects.update(dict.fromkeys(filter(None, map(parse_name, held))))
                return b""
            case Kind.WRITERS:
                return b""

    async def _read(self, names: Sequence[str], offset: int) -> list[Piece]:
        archive = self.broker.archive
        if offset and names:  # A new chunk is in the page cache, and a thread would cost more.
            await trio.lowlevel.checkpoint()
            with suppress(OSError):
                return [archive.folder.read_cached_piece(names[0], offset, RESPONSE_BYTES)]
        return await archive.run_on_disk(archive.folder.read_pieces, names, offset, RESPONSE_BYTES)

    async def _copy(self, leader: str, names: Sequence[str]) -> None:
        archive, term = self.broker.archive, self.broker.ledger.view.term
        if len(archive.copying) >= COPIES_MAX:
            raise FetchFailed("it is still copying earlier chunks")
        # If this member were rescued, it would use the ids of any later term for other chunks.
        if any((chunk_id := parse_name(name)) and chunk_id.term > term for name in names):
            raise FetchFailed("it has not yet heard of the leader's term")
        archive.copying.append(names)
        try:
            copied = await copy_from(self.broker, leader, names)
        finally:
            archive.copying.remove(names)
        if len(copied) < len(names):
            raise FetchFailed("the leader's copy is missing or damaged")
