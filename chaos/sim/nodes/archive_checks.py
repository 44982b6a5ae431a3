"""Checks the archive's files and objects against the replicated table of chunks.

- W21: When a chunk is recorded, it is durable on a majority of the voters or in the bucket. It is
  not deleted while it is recorded, or while it can still be recorded. Its object stays for the
  configured time after it was dropped, and for good if another incarnation has claimed it.
- W22: After healing, every member has an intact copy of each recorded chunk or of its index, and no
  file or unclaimed object remains that can never be recorded. Old claims are deleted.

Copies are compared byte for byte with the first copy that was complete. `archive_history` checks
W18 and W19, `archive_clients` checks W20, and `bucket` checks W23.
"""

import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from math import inf

from attrs import define, field

from chaos.sim.nodes.archive_churn import Churn
from chaos.sim.nodes.archive_history import COMPACTED
from chaos.sim.nodes.bucket import KEEP_UNUSED_S, Bucket
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from dledger_py.archive.chunk_format import (
    ChunkId,
    CorruptChunk,
    chunk_name,
    index_name,
)
from dledger_py.archive.chunks import BytesSource, ChunkReader
from dledger_py.archive.file_writer import TEMPORARY_SUFFIX
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.claim_format import Claim, claim_name, encode_claim, parse_claim_name
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.archive import Archive, Chunk

CLOCK_ERROR_S = 1.0  # The members measure the time with the group time.

_CHUNK_ID = re.compile(r"(\d{20})-(\d{20})\.")


def folder_of(member: Member) -> str:
    """Return the directory that holds a member's chunks."""
    return f"{member.config.data_dir}/archive"


def id_of(path: str) -> ChunkId | None:
    """Return the id in the name of a chunk's file or object, including a temporary file."""
    match = _CHUNK_ID.search(path)
    return ChunkId(int(match[1]), int(match[2])) if match else None


@define(eq=False)
class ArchiveChecks:
    """Follows the table of chunks on whichever member applies an entry first."""

    members: dict[str, Member]
    bucket: Bucket
    fail: Callable[[Violation], None]
    churn: Churn
    recorded: dict[ChunkId, Chunk] = field(factory=dict)
    """All chunks that have ever been recorded."""
    damaged: set[str] = field(factory=set)
    """The members whose copies have been damaged or wiped, and which may therefore lack a chunk."""
    first_position: int = 0
    """The position up to which any member has deleted its log."""
    _current: set[ChunkId] = field(factory=set)
    _contents: dict[ChunkId, bytes] = field(factory=dict)
    _highest_id: ChunkId = ChunkId(0, 0)
    _applied_index: int = 0
    _dropped_s: dict[ChunkId, float] = field(factory=dict)
    _claimed: str | None = None
    """The object that another incarnation of the group needs."""

    def __attrs_post_init__(self) -> None:
        self.bucket.on_delete = self._check_deletion
        for member in self.members.values():
            member.machine.disk.observers.append(partial(self._check_change, member))

    @property
    def compactions(self) -> int:
        """The number of chunks of the compacted topic that have been replaced or dropped."""
        return sum(
            chunk.topic == COMPACTED and chunk.id not in self._current
            for chunk in self.recorded.values()
        )

    def is_current(self, chunk_id: ChunkId) -> bool:
        """Check whether a chunk is still recorded."""
        return chunk_id in self._current

    def check_applied(self, member: Member) -> None:
        """Check the chunks that a member has just recorded. **Raises** Violation."""
        assert member.broker is not None
        context = member.broker.context
        self.first_position = max(self.first_position, context.ledger.first_position)
        if context.ledger.applied_index <= self._applied_index:
            return
        self._applied_index = context.ledger.applied_index
        self.churn.check(context.state)
        table = context.state.archive
        dropped = self._current.difference(table.chunks)
        self._dropped_s |= dict.fromkeys(dropped, member.machine.agenda.now)
        self._current = set(table.chunks)
        for chunk_id in takewhile(lambda other: other > self._highest_id, reversed(table.chunks)):
            self.recorded[chunk_id] = table.chunks[chunk_id]
            self._check_durable(context, table.chunks[chunk_id])
        self._highest_id = table.highest_id

    def _check_durable(self, context: BrokerContext, chunk: Chunk) -> None:
        if chunk.in_bucket:
            if not self._is_intact(chunk, self._object_of(chunk)):
                raise Violation(f"W21: chunk {chunk.id} was recorded before it was in the bucket")
            if self._claimed is None and chunk.topic == COMPACTED:
                self._claimed = object_name(chunk.writer, chunk.id)
                claim = Claim(author="a restored group", needed=frozenset([self._claimed]))
                self.bucket.store.objects[claim_name(1)] = encode_claim(claim)
            return
        holders = [
            member.name
            for member in self.members.values()
            if self._is_intact(chunk, _durable_copy(member, chunk)) or member.name in self.damaged
        ]
        # A chunk that was stored during a membership change has a majority of the earlier voters.
        if 2 * len(holders) <= len(context.ledger.members.voters):
            raise Violation(
                f"W21: chunk {chunk.id} was recorded before it was durable on a majority (durable "
                f"on {holders or 'no member'})"
            )

    def _check_change(self, member: Member, operation: str, path: str) -> None:
        if operation != "remove" or path.endswith(TEMPORARY_SUFFIX) or member.name in self.damaged:
            return
        if (chunk_id := id_of(path)) in self._current:
            self.fail(Violation(f"W21: {member.name} deleted the recorded chunk {chunk_id}"))
        elif chunk_id is not None and chunk_id > self._highest_id:
            self.fail(Violation(f"W21: {member.name} deleted {chunk_id}, which may be recorded"))

    def _check_deletion(self, name: str) -> None:
        now_s = next(iter(self.members.values())).machine.agenda.now
        if name in (self._claimed, claim_name(1)):
            self.fail(Violation(f"W21: {name} was deleted, although another group needs it"))
        elif (chunk_id := id_of(name)) is None:
            return
        elif chunk_id in self._current or chunk_id > self._highest_id:
            self.fail(Violation(f"W21: the object of {chunk_id} was deleted, but may be needed"))
        elif now_s - self._dropped_s.get(chunk_id, -inf) < KEEP_UNUSED_S - CLOCK_ERROR_S:
            self.fail(Violation(f"W21: the object of {chunk_id} was deleted too early"))

    def _is_intact(self, chunk: Chunk, content: bytes | None) -> bool:
        if content is not None and chunk.id not in self._contents:
            try:
                reader = ChunkReader.open(BytesSource(str(chunk.id), content))
                reader.verify()
            except CorruptChunk:
                return False
            if reader.index.summary.checksum == chunk.checksum:
                self._contents[chunk.id] = content
        return content is not None and content == self._contents.get(chunk.id)

    def _object_of(self, chunk: Chunk) -> bytes | None:
        return self.bucket.store.objects.get(object_name(chunk.writer, chunk.id))

    def flaws(self) -> Iterator[str]:
        """Describe each missing copy, damaged copy and orphan that the members have yet to fix."""
        for member in self.members.values():
            assert member.broker is not None
            table = member.broker.context.state.archive
            for chunk in table.chunks.values():
                if chunk.in_bucket and not self._is_intact(chunk, self._object_of(chunk)):
                    yield f"the bucket lacks chunk {chunk.id}"
                elif not self._has_copy(member, chunk):
                    yield f"{member.name} has no intact copy of chunk {chunk.id}"
            yield from _orphans(member.name, table, member.machine.disk.names(folder_of(member)))
            objects = sorted(self.bucket.store.objects.keys() - {self._claimed, claim_name(1)})
            yield from _orphans("the bucket", table, objects)
            if len(claims := list(filter(parse_claim_name, objects))) > 2:
                yield f"the bucket still has {len(claims)} claims of the group"

    def _has_copy(self, member: Member, chunk: Chunk) -> bool:
        if not chunk.in_bucket:
            return self._is_intact(chunk, _durable_copy(member, chunk))
        index = member.machine.disk.durable_content(f"{folder_of(member)}/{index_name(chunk.id)}")
        return index == self._contents[chunk.id][-chunk.index_bytes :]


def _durable_copy(member: Member, chunk: Chunk) -> bytes | None:
    return member.machine.disk.durable_content(f"{folder_of(member)}/{chunk_name(chunk.id)}")


def _orphans(owner: str, table: Archive, names: list[str]) -> Iterator[str]:
    for name in names:
        if (
            (chunk_id := id_of(name)) is not None
            and chunk_id <= table.highest_id
            and chunk_id not in table
        ):
            yield f"{owner} still has the orphan {name}"
