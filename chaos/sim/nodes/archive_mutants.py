"""Planted bugs in archiving, copying, trimming, compaction and garbage collection."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from attrs import evolve

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.archive_history import POPPED
from chaos.sim.nodes.members import DISK_FLOOR_BYTES
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.plan import LEADER, Fault
from dledger_py.archive import file_writer
from dledger_py.archive.chunk_format import Run
from dledger_py.archive.folder import ArchiveFolder
from dledger_py.archive.object_store import ObjectStoreError
from dledger_py.broker.archive import archive, claims, compaction
from dledger_py.broker.archive.bucket import Bucket
from dledger_py.broker.archive.claim_format import Claim
from dledger_py.broker.archive.compaction import NewestOffsets
from dledger_py.broker.archive.repair import Repair
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.clients.current_readers import current_readers
from dledger_py.broker.retention import rules, unfinished
from dledger_py.broker.retention.archiver import Archiver
from dledger_py.broker.retention.copier import Copier
from dledger_py.broker.state import needs, positions
from dledger_py.broker.state.archive import Archive, Chunk
from dledger_py.broker.state.commands import offsets
from dledger_py.broker.state.commands.archive import RecordChunk
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.rule_changes import RuleChanges
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.storage.files import File, FileSystem

FOLDER = Mix.of(Workload.ARCHIVE)
BUCKET = Mix.of(Workload.ARCHIVE, Feature.BUCKET)
BACKLOGS = Mix.of(Feature.UNFINISHED)


original_run_step, original_pending = Archiver._run_step, needs.pending_ranges
original_put = Bucket.put
original_find_unused = claims._find_unused


async def trim_before_recording(self: Archiver, cuts: Any, topics: Sequence[Any], *end: Any) -> Any:
    """Copy the kept messages into memory, trim the log, and then store and record the chunks."""
    broker = self.broker
    kept = [topic for topic in topics if not topic.pending_only]
    builders = await Copier(broker).copy([queue for topic in kept for queue in topic.queues])
    topics = [
        evolve(topic, queues=tuple(queue._replace(archived=()) for queue in topic.queues))
        if topic in kept
        else topic
        for topic in topics
    ]
    conflict = await original_run_step(self, cuts, topics, *end)
    async with broker.archive.writing:
        for builder in builders.values():
            built = builder.finish(broker.archive.next_id())
            chunk = Chunk.of(built.summary, await broker.archive.store(built, local=False))
            await broker.proposer.commit(RecordChunk(stamped_ms=broker.now_ms(), chunk=chunk))
    return conflict


async def do_nothing(*_args: Any) -> None:
    """Report success immediately."""


def commit_without_sync(files: FileSystem, file: File, directory: str, name: str) -> None:
    """Give the file its final name while its content is only in the page cache."""
    file.close()
    files.rename(file.path, f"{directory}/{name}")
    files.fsync_directory(directory)


def put_and_ignore_errors(self: Bucket, name: str, parts: Sequence[bytes]) -> None:
    """Treat an upload with an unknown outcome as successful."""
    with suppress(ObjectStoreError):
        original_put(self, name, parts)


def keep_for_no_time(listing: Any, own: Any, writers: Any, now_ms: int, _keep_ms: int) -> Any:
    return original_find_unused(listing, own, writers, now_ms, 0)


def add_oldest(self: NewestOffsets, runs: Iterable[Run]) -> None:
    """Remember the offset at which a key was first read."""
    for run in runs:
        keys = compaction._keys(run, compaction._places(run))
        for offset, key in enumerate(keys, run.first_offset):
            self.by_key.setdefault(key or b"", offset)
            self.read_until[run.queue_id] = offset + 1


def stays_if_remembered(self: NewestOffsets, key: bytes, offset: int, _in_flight: Any) -> bool:
    return self.by_key.get(key, offset) == offset


def forget_pending(*topics: str) -> Patch:
    """Treat the pending messages of these topics like any others."""

    def pending_ranges(tables: Tables, topic: str, *args: Any) -> list[needs.Range]:
        return [] if topic in topics else original_pending(tables, topic, *args)

    return needs, "pending_ranges", pending_ranges


def _fault(kind: str, target: str, *, at_s: float, for_s: float = 0.5, size: float = 0.0) -> Fault:
    return Fault(at_s=at_s, kind=kind, target=target, other="n0", for_s=for_s, size=size)


def _mutant(
    name: str,
    invariant: str,
    *patches: Patch,
    faults: tuple[Fault, ...] = (),
    mix: Mix = FOLDER,
    seconds: float = 12.0,
) -> Mutant:
    return Mutant(
        name=name,
        finding=invariant,
        patches=patches,
        mix=mix,
        seconds=seconds,
        faults=faults,
    )


SHRINKING_DISKS = tuple(
    _fault("shrinking disk", name, at_s=at_s, for_s=2.9, size=2 * DISK_FLOOR_BYTES - 15_000)
    for at_s in (13, 16, 19, 22)
    for name in ("n0", "n1", "n2")
)


def _backlog_mutant(name: str, patch: Patch) -> Mutant:
    return _mutant(name, "W51", patch, faults=SHRINKING_DISKS, mix=BACKLOGS, seconds=25.0)


MUTANTS = (
    _mutant(
        "the log is trimmed before the chunks are recorded",
        "W18|W19|W25",
        (Archiver, "_run_step", trim_before_recording),
        faults=(_fault("bucket errors", "n0", at_s=2, for_s=9, size=0.7),),
        mix=BUCKET,
    ),
    _mutant(
        "a chunk is recorded before a majority has it", "W21", (archive, "distribute", do_nothing)
    ),
    _mutant(
        "the leader does not sync a chunk",
        "W21|W22",
        (file_writer, "_commit", commit_without_sync),
        faults=(_fault("kill", "n1", at_s=6, for_s=3),),
    ),
    _mutant(
        "a follower does not sync the name of a copy",
        "W21",
        (ArchiveFolder, "sync", lambda _folder: None),
    ),
    _mutant(
        "a failed upload counts as stored",
        "W21",
        (Bucket, "put", put_and_ignore_errors),
        faults=(_fault("bucket errors", "n0", at_s=2, for_s=9, size=0.7),),
        mix=BUCKET,
    ),
    _mutant(
        "a chunk that is not recorded yet is collected",
        "W21",
        (Archive, "is_garbage", lambda table, chunk_id: chunk_id not in table.chunks),
        faults=tuple(_fault("slow link", name, at_s=5, for_s=7, size=0.3) for name in ("n1", "n2")),
    ),
    _mutant(
        "compaction keeps the older message",
        "W19",
        (NewestOffsets, "add", add_oldest),
        (NewestOffsets, "_stays", stays_if_remembered),
    ),
    _mutant("delayed messages are not carried forward", "W20", forget_pending(*DELAY_TOPICS)),
    _mutant(
        "half messages are not carried forward",
        "W20",
        forget_pending(HALF_TOPIC),
        # A leader remembers its recent half messages, so only a new leader reads them.
        faults=(_fault("transfer", LEADER, at_s=11),),
    ),
    _mutant("popped messages are not carried forward", "W20", forget_pending(POPPED)),
    _mutant(
        "only the fastest consumer group counts",
        "W18",
        (rules, "current_readers", lambda *args: sorted(current_readers(*args))[:1]),
    ),
    _mutant(
        "a subscription does not limit where a group starts",
        "W18",
        (
            positions,
            "history_end",
            lambda tables, _group, *queue: tables.queues.next_offset(*queue),
        ),
    ),
    _mutant(
        "a new rule does not invalidate a trim of its topic",
        "W25",
        (RuleChanges, "version_of", lambda *_args: 0),
    ),
    _mutant("orphans are not deleted", "W22", (ArchiveFolder, "remove", lambda *_args: None)),
    _mutant(
        "a lost chunk is not fetched again",
        "W18|W22",
        (Repair, "_fetch_missing", do_nothing),
        faults=tuple(_fault("lost chunk", "n1", at_s=at_s) for at_s in (9, 10, 11)),
    ),
    _mutant(
        "an unused object is deleted immediately",
        "W21",
        (claims, "_find_unused", keep_for_no_time),
        mix=BUCKET,
    ),
    _mutant(
        "the claim of another group is ignored",
        "W21",
        (Claim, "keeps", lambda *_args: False),
        mix=BUCKET,
    ),
    _mutant("nothing is ever compacted", "W24", (Rewriter, "run", do_nothing)),
    _backlog_mutant(
        "every consumer group counts as abandoned",
        (unfinished, "abandoned_groups", lambda broker: set(broker.state.groups.names())),
    ),
    _backlog_mutant(
        "a commit does not count as use", (offsets, "end_idleness", lambda *_args: None)
    ),
    _backlog_mutant(
        "dead letters are not kept", (unfinished.Unfinished, "_dead_letters", lambda *_args: None)
    ),
)
