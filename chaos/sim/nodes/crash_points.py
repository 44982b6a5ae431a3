"""Numbers the file operations of the archive and of trimming, and cuts the power at one of them.

A run is deterministic, so a run without faults lists the operations that any repetition reaches.
"""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from attrs import define, field

from chaos.sim.nodes.archive_checks import folder_of, id_of
from chaos.sim.nodes.archive_history import COMPACTED, RULES
from chaos.sim.nodes.host import Process
from chaos.sim.nodes.members import Member
from dledger_py.archive.chunk_format import ChunkId
from dledger_py.broker.state.archive import Chunk
from dledger_py.storage.formats import SEGMENT_SUFFIX


class CrashPoint(NamedTuple):
    """A kind of file operation."""

    activity: str
    """One of "archiving", "copying", "compaction", "collecting" and "trimming"."""
    subject: str
    """The kind of file, or of the messages in it."""
    operation: str
    on_leader: bool


class _Change(NamedTuple):
    at_s: float
    on_leader: bool
    operation: str
    path: str
    """The file. For the sync of a directory, it is the file that was changed last."""
    cause: str
    """For the sync of a directory, the operation that it makes durable."""


@define(eq=False)
class CrashPoints:
    """Observes the disks of all members."""

    members: dict[str, Member]
    crash_at: int | None = None
    """The number of the operation before which all members lose power."""
    has_crashed: bool = False
    _changes: list[_Change] = field(factory=list)
    _last: dict[tuple[str, str], tuple[str, str]] = field(factory=dict)
    """The last operation and file in each directory of each member."""

    def __attrs_post_init__(self) -> None:
        for member in self.members.values():
            member.machine.disk.observers.append(partial(self._observe, member))

    def _observe(self, member: Member, operation: str, path: str) -> None:
        cause = operation
        if operation == "fsync_directory":
            cause, path = self._last.get((member.name, path), (operation, path))
        else:
            self._last[member.name, path.rpartition("/")[0]] = operation, path
        is_trim = "snap" in path or (cause == "remove" and path.endswith(SEGMENT_SUFFIX))
        if not is_trim and not path.startswith(folder_of(member)):
            return
        if len(self._changes) == self.crash_at:
            assert member.process is not None
            member.process.on_power_cut = self._cut_all
            member.machine.disk.stop_after(0)
        now_s = member.machine.agenda.now
        self._changes.append(_Change(now_s, member.leads, operation, path, cause))

    def _cut_all(self, _process: Process) -> None:
        self.has_crashed = True
        for member in self.members.values():
            if member.process is not None:
                member.process.lose_power()

    def first_numbers(
        self, chunks: Mapping[ChunkId, Chunk], before_s: float
    ) -> dict[CrashPoint, int]:
        """Return the number of the first operation of each kind. `chunks` are all recorded ones."""
        numbers: dict[CrashPoint, int] = {}
        for number, change in enumerate(self._changes):
            if change.at_s < before_s:
                point = CrashPoint(*_classify(change, chunks), change.operation, change.on_leader)
                numbers.setdefault(point, number)
        return numbers


def _classify(change: _Change, chunks: Mapping[ChunkId, Chunk]) -> tuple[str, str]:
    chunk_id = id_of(change.path)
    if chunk_id is None:
        if "/archive" in change.path:
            return "archiving", "folder"
        return "trimming", "segment" if change.path.endswith(SEGMENT_SUFFIX) else "snapshot"
    chunk = chunks.get(chunk_id)
    subject = "kept" if chunk is not None and chunk.topic in RULES else "pending"
    if change.cause == "remove":
        return "collecting", subject
    if chunk is not None and _is_rewrite(chunk, chunks):
        return "compaction", subject
    return "archiving" if change.on_leader else "copying", subject


def _is_rewrite(chunk: Chunk, chunks: Mapping[ChunkId, Chunk]) -> bool:
    return chunk.topic == COMPACTED and any(
        other.topic == COMPACTED
        and other.id < chunk.id
        and other.end_position > chunk.first_position
        for other in chunks.values()
    )
