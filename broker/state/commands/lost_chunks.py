"""The command with which an operator gives up the unreadable messages of a chunk.

The lost offsets become gaps, which pulls, pops, redelivery and delayed delivery already pass. Only
open transactions must be ended here.

See also: `admin.broker_groups.lost_chunks` proposes the command.
"""

from attrs import frozen

from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.commands.archive import RecordChunk
from dledger_py.broker.state.commands.pops import trim_pops
from dledger_py.broker.state.effects import ChunksChanged
from dledger_py.broker.state.feature_level import LOST_CHUNKS
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.needs import Range, count_within
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class GiveUpChunk:
    """Remove a chunk, even if it has pending messages, and record what could be saved from it."""

    stamped_ms: int
    chunk_id: ChunkId
    remainder: Chunk | None = None
    """A new chunk with the messages that were intact."""
    lost_halves: tuple[Range, ...] = ()
    """The offsets of the lost messages, if the chunk belongs to the half topic."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(LOST_CHUNKS):
            return decline(Reason.FORBIDDEN, f"giving up a chunk needs feature level {LOST_CHUNKS}")
        if (chunk := tables.archive.get(self.chunk_id)) is None:
            return decline(Reason.OUTDATED, "the chunk has already been removed or replaced")
        if self.remainder is None:
            tables.archive.remove(chunk.id)
            effects = trim_pops(tables, [(chunk.topic, span.queue_id) for span in chunk.spans])
            applied = Applied(Done(changed=True), [ChunksChanged(dropped=(chunk.id,)), *effects])
        else:
            record = RecordChunk(
                stamped_ms=self.stamped_ms, chunk=self.remainder, replaces=(chunk.id,)
            )
            if declined := record.check(tables):
                return Applied(declined)
            applied = record.apply(tables, position)
        if chunk.topic == HALF_TOPIC:
            for half_position, half in list(tables.transactions.newest_first()):
                if count_within(self.lost_halves, (half.queue_offset, half.queue_offset + 1)):
                    tables.transactions.end(half_position)
        return applied
