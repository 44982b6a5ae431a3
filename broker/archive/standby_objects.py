"""Checks that a standby member can find the recorded objects at its own endpoint of the bucket.

That endpoint may be a replica that lags or is incomplete. A standby member reads no objects, so it
would otherwise notice this only after a promotion.

Invariants: An object counts as missing until it has been seen, and while the bucket is failing.

See also: `standby_chunks` for the local chunks.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.archive.object_store import ObjectStore, ObjectStoreError
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.archive import Chunk, ChunkId

LIST_INTERVAL_S: Final = 60.0
"""The interval at which all objects are checked again."""

RETRY_INTERVAL_S: Final = 0.25
"""The first pause before a missing object is looked up again. The pause then doubles."""

LOOKUPS_MAX: Final = 8
"""The number of objects above which one listing replaces a request for each of them."""


@define(eq=False)
class StandbyObjects(ChoreTask):
    """Looks for the objects while this member is a standby member."""

    broker: BrokerContext
    _found: set[ChunkId] = field(factory=set, init=False)
    _pause: trio.CancelScope = field(factory=trio.CancelScope, init=False)

    def subscribe(self) -> None:
        self.listen(self.broker.changes.members, lambda: self._pause.cancel())

    def missing(self) -> set[ChunkId]:
        """Return the chunks whose object this standby member has not found."""
        if not self.broker.ledger.members.is_standby:
            return set()
        chunks = self.broker.state.archive.chunks
        return {key for key in chunks.keys() - self._found if chunks[key].in_bucket}

    async def work(self) -> None:
        archive, table = self.broker.archive, self.broker.state.archive
        await archive.wait_used()
        list_at, pause_s = 0.0, RETRY_INTERVAL_S
        while True:
            changed, self._pause = archive.changed, trio.CancelScope()
            if self.broker.ledger.members.is_standby:
                if trio.current_time() >= list_at:
                    self._found = await self._find(list(table.chunks.values()))
                    list_at = trio.current_time() + LIST_INTERVAL_S
                else:
                    self._found |= await self._find(
                        [table.chunks[key] for key in sorted(self.missing())]
                    )
                self._pause.deadline = list_at
                if self.missing():
                    self._pause.deadline = min(list_at, trio.current_time() + pause_s)
                    pause_s = min(2 * pause_s, LIST_INTERVAL_S)
                else:
                    pause_s = RETRY_INTERVAL_S
            with self._pause:
                await changed.wait()

    async def _find(self, chunks: Sequence[Chunk]) -> set[ChunkId]:
        archive = self.broker.archive
        if any(chunk.in_bucket for chunk in chunks):
            with suppress(ObjectStoreError):  # The bucket has reported the failure.
                return await archive.run_read(_find_in, archive.bucket, chunks)
        return set()


def _find_in(bucket: ObjectStore, chunks: Sequence[Chunk]) -> set[ChunkId]:
    wanted = {object_name(chunk.writer, chunk.id): chunk for chunk in chunks if chunk.in_bucket}
    sizes = {}
    if len(wanted) > LOOKUPS_MAX:
        sizes = {stored.name: stored.size_bytes for stored in bucket.list()}
    else:
        for name in wanted:
            with suppress(ObjectStoreError):
                sizes[name] = bucket.size(name)
    return {chunk.id for name, chunk in wanted.items() if sizes.get(name) == chunk.size_bytes}
