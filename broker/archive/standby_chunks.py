"""Makes a standby member fetch each local chunk before its log records the chunk.

The command that records a chunk also trims or replaces the previous copy of its messages, and the
leader commits it once a majority of the voters have the chunk. If a standby member applied it
first, a promotion would lose old and pending messages although the log was current.

Invariants: The log proceeds without a chunk only if the leader has responded and no reachable
member could supply it. `repair` then reports the chunk as missing, and keeps trying.

See also: `standby_objects` for the chunks in the bucket.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import Chore, ChoreTask
from dledger_py.archive.chunk_format import chunk_name
from dledger_py.broker.archive.channel import open_peer
from dledger_py.broker.archive.copying import check_terms, copy_available, sources
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.codec import COMMANDS, decode_command
from dledger_py.broker.state.commands.archive import RecordChunk
from dledger_py.broker.state.commands.lost_chunks import GiveUpChunk
from dledger_py.broker.state.commands.trims import TrimMessages
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.raft.types import Entry
from dledger_py.storage.formats import KIND_COMMAND

log = structlog.get_logger()

RETRY_INTERVAL_S: Final = 0.5

COPY_POLL_INTERVAL_S: Final = 0.05
"""How often a fetch checks whether the copy that the leader has requested is finished."""

_RECORDING_TAGS: Final = frozenset(
    tag for tag, command in COMMANDS.items() if command in (RecordChunk, TrimMessages, GiveUpChunk)
)


@define(eq=False)
class StandbyChunks(ChoreTask):
    """Decides which entries must wait for their chunks, and fetches those chunks."""

    broker: BrokerContext
    _wanted: set[str] = field(factory=set, init=False)
    _unavailable: set[str] = field(factory=set, init=False)
    """The files that the log does not wait for, because no member could supply them."""
    _refused: trio.Event = field(factory=trio.Event, init=False)

    def accepts(self, entries: Sequence[Entry]) -> bool:
        names = {
            chunk_name(chunk.id)
            for entry in entries
            if entry.kind == KIND_COMMAND and entry.payload and entry.payload[0] in _RECORDING_TAGS
            for chunk in _recorded_by(entry.payload)
            if not chunk.in_bucket and chunk.id > self.broker.state.archive.highest_id
        }
        if lacking := names - self.broker.archive.held - self._unavailable:
            self._wanted |= lacking
            self._refused.set()
        return not lacking

    async def prefetch(self) -> None:
        broker = self.broker
        while True:
            try:
                async with open_peer(broker.ledger, self._leader()) as connection:
                    names = await connection.recorded_after(broker.state.archive.highest_id)
                return await self._fetch(names)
            except (FetchFailed, OSError) as error:
                await self._pause_after(error)

    async def work(self) -> None:
        while True:
            await self._refused.wait()
            wanted, self._wanted, self._refused = self._wanted, set(), trio.Event()
            try:
                await self._fetch(sorted(wanted))
            except (FetchFailed, OSError) as error:
                await self._pause_after(error)  # The leader repeats the append.
            else:
                applied = chunk_name(self.broker.state.archive.highest_id)
                lacking = (self._unavailable | wanted) - self.broker.archive.held
                self._unavailable = {name for name in lacking if name > applied}

    async def _fetch(self, names: Sequence[str]) -> None:
        """Fetch the files that exist. **Raises** FetchFailed if the leader is needed but fails."""
        broker, archive = self.broker, self.broker.archive
        await archive.load()
        check_terms(broker, names)
        while not all(map(set(names).isdisjoint, archive.copying)):  # noqa: ASYNC110
            await trio.sleep(COPY_POLL_INTERVAL_S)
        for peer in sources(broker):
            with suppress(FetchFailed):
                await copy_available(broker, peer, names)
        # The leader has the last word, so that a broken link is not taken for a lost chunk.
        await copy_available(broker, self._leader(), names)
        archive.health.succeeded("standby")

    def _leader(self) -> str:
        if (leader := self.broker.ledger.sites.leader) in (None, self.broker.config.node):
            raise FetchFailed("no other member is known to be the leader")
        return leader

    async def _pause_after(self, error: Exception) -> None:
        log.debug("archive.not_fetched", reason=str(error))
        if isinstance(error, OSError):
            self.broker.archive.health.failed("standby", str(error))
        await trio.sleep(RETRY_INTERVAL_S)


@define(eq=False)
class ChunkGuard:
    """The ledger's `StandbyGuard`. It consults the task that is current at the time."""

    chore: Chore[StandbyChunks]

    def accepts(self, entries: Sequence[Entry]) -> bool:
        return self.chore.call(lambda task: task.accepts(entries), default=False)

    async def prefetch(self) -> None:
        await self.chore.current.prefetch()


def _recorded_by(payload: bytes | memoryview) -> Sequence[Chunk]:
    with suppress(MalformedCommand, UnknownCommand):  # Applying the entry reports these errors.
        match decode_command(payload):
            case TrimMessages(chunks=chunks):
                return chunks
            case RecordChunk(chunk=chunk) | GiveUpChunk(remainder=Chunk() as chunk):
                return (chunk,)
    return ()
