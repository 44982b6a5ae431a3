"""Restores a backup into a data directory for a new broker group.

The entries of the backup are copied byte for byte. The configuration of the new group and any given
commands are then appended, in a new term. All directories that are restored from one backup with
the same arguments therefore have identical logs, and all members of the new group start from the
same point. The segment headers are rewritten, because they name the directory's owner. The
directory gets a new id, so members of the old group treat the restored member as an unknown peer.

Invariants:
- *The term and vote are written last.* The header of the first segment is written before any other
  data, and recovery rejects a log that has no hard state. A partly restored directory is therefore
  never opened. Until the hard state is written, each file only has to be durable before the next
  one is started.
- *A restore deletes only what an interrupted restore has left.* The file `restoring` is created
  first, and is renamed to become the hard state, so a member that later loses its hard state does
  not have that file.

See also: `backup` describes backups, and `ledger.repair.group_recovery` chooses the members of the
new group.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Final

from dledger_py.archive.folder import ARCHIVE_NAME, ArchiveFolder
from dledger_py.backup.archive_backup import restore_archive
from dledger_py.backup.backup import check_backup, check_empty, intact_segments
from dledger_py.backup.manifest import BackupFile, BadBackup, Manifest
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage.appender import create_segment, mark_successor
from dledger_py.storage.directory_id import DIRECTORY_ID_NAME, DirectoryId, create_directory_id
from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    HEADER_BLOCK_BYTES,
    KIND_COMMAND,
    KIND_CONFIG,
    End,
    HardState,
    Identity,
    Watermark,
    encode_entry,
    encode_successor,
    encode_watermark,
    segment_start,
    watermark_offset,
)
from dledger_py.storage.hard_state import HARD_STATE_NAME, write_hard_state
from dledger_py.storage.log_replacement import SNAPSHOTS_NAME
from dledger_py.storage.nested_groups import nested_groups
from dledger_py.storage.recovery import LOCK_NAME
from dledger_py.storage.retention import mark_start
from dledger_py.storage.scan import (
    ScannedSegment,
    check_continues,
    find_segments,
    walk_segment,
)
from dledger_py.storage.snapshots import open_snapshots
from dledger_py.storage.start_configuration import (
    configuration_index,
    read_start_configuration,
    write_start_configuration,
)

RESTORING_NAME: Final = "restoring"
_FOLDERS: Final = (SNAPSHOTS_NAME, ARCHIVE_NAME)


def restore(
    files: FileSystem,
    backup: str,
    directory: str,
    identity: Identity,
    configuration: bytes,
    directory_id: int,
    on_file: Callable[[BackupFile], None] = lambda file: None,
    progress: ProgressReporter = SILENT,
    commands: Sequence[bytes] = (),
) -> End:
    """Create the data directory of a new member from a backup, and return the end of its log.

    The `commands` are appended after the configuration. An interrupted restore is replaced.

    **Blocks** while it reads the backup twice. **Durability**: the directory is on disk on return.
    **Raises** BadBackup if the backup is damaged, NotEmpty if the target directory is not empty,
    NoLog if the backup does not exist, and OSError if I/O fails.
    """
    check_unused(files, directory)
    verification = check_backup(files, backup, on_file, progress)
    if verification.damage:
        raise BadBackup("; ".join(verification.damage))
    manifest = verification.manifest
    files.make_directory(directory)
    with ExitStack() as cleanup:
        cleanup.callback(files.lock(f"{directory}/{LOCK_NAME}").release)
        _begin(files, directory)
        entries = [(KIND_CONFIG, configuration), *((KIND_COMMAND, command) for command in commands)]
        end = _copy_log(files, backup, manifest, directory, identity, entries, progress)
        if manifest.start.index:
            index, payload = read_start_configuration(files, backup)
            write_start_configuration(files, directory, index, payload)
        if manifest.snapshot:
            backup_snapshots = open_snapshots(
                files, f"{backup}/{SNAPSHOTS_NAME}", manifest.identity
            )
            snapshot = backup_snapshots.read(manifest.snapshot)
            restored_snapshots = open_snapshots(files, f"{directory}/{SNAPSHOTS_NAME}", identity)
            restored_snapshots.write(snapshot.place, (snapshot.body,))
        archive = ArchiveFolder.of(files, directory)
        restore_archive(ArchiveFolder.of(files, backup), manifest, archive, progress)
        create_directory_id(files, directory, DirectoryId(directory_id, predates_id=False))
        mark = f"{directory}/{RESTORING_NAME}"
        state = HardState(end.term, None, end.index)
        write_hard_state(files.open(mark, write=True), identity, state)
        files.rename(mark, f"{directory}/{HARD_STATE_NAME}")
        files.fsync_directory(directory)
    return end


def new_term(manifest: Manifest) -> int:
    """Return the term of the entries that a restore appends. It exceeds all terms of the backup."""
    return max(manifest.term, manifest.end.term) + 1


def check_unused(files: FileSystem, directory: str) -> None:
    """Raise NotEmpty unless all files belong to other groups or to an interrupted restore."""
    ignored = [LOCK_NAME, *nested_groups(files, directory)]
    with suppress(FileNotFoundError, NotADirectoryError):
        if RESTORING_NAME in (names := files.list(directory)):
            ignored += [RESTORING_NAME, *_FOLDERS, *filter(_is_restored_file, names)]
    remedy = "to restore there, stop the broker, move its old data away, and repeat the command"
    check_empty(files, directory, ignored, remedy)


def _is_restored_file(name: str) -> bool:
    return (
        name == DIRECTORY_ID_NAME
        or segment_start(name) is not None
        or configuration_index(name) is not None
    )


def _begin(files: FileSystem, directory: str) -> None:
    """Mark the locked directory as being restored, or delete what an earlier attempt wrote."""
    check_unused(files, directory)
    names = files.list(directory)
    if RESTORING_NAME not in names:
        files.create(f"{directory}/{RESTORING_NAME}").close()
    for folder in (f"{directory}/{name}" for name in _FOLDERS):
        with suppress(FileNotFoundError):
            for name in files.list(folder):
                files.remove(f"{folder}/{name}")
            files.fsync_directory(folder)
    # The first segment is deleted last, because it keeps a member from starting with the rest.
    for name in reversed([name for name in names if _is_restored_file(name)]):
        files.remove(f"{directory}/{name}")
    files.fsync_directory(directory)


def _copy_log(
    files: FileSystem,
    backup: str,
    manifest: Manifest,
    directory: str,
    identity: Identity,
    new_entries: Sequence[tuple[int, bytes]],
    progress: ProgressReporter,
) -> End:
    progress.begin("restoring", manifest.end.position - manifest.start.position)
    segments = intact_segments(find_segments(files, backup, files.list(backup)))
    end = manifest.start
    for number, segment in enumerate(segments):
        check_continues(segment, end)
        watermark = Watermark(2 * number, end.position, end.index, end.term)
        with closing(create_segment(files, directory, identity, end, watermark)) as new_file:
            if not number and end.index:
                mark_start(files, new_file.path, end)
            end = _copy_entries(files, segment, new_file, progress)
            if segment is segments[-1]:
                if end != manifest.end:
                    raise BadBackup(
                        f"corrupt backup {backup}: the log ends at {end}, but the manifest says "
                        f"{manifest.end}"
                    )
                term = new_term(manifest)
                for kind, payload in new_entries:
                    end = _append(new_file, segment.start, end, term, kind, payload)
                _write_watermark(new_file, watermark.seq + 2, end)
        if segment is not segments[-1]:
            mark_successor(files, new_file.path, encode_successor(end))
    return end


def _copy_entries(
    files: FileSystem, segment: ScannedSegment, new_file: File, progress: ProgressReporter
) -> End:
    end = segment.header.before
    with closing(files.open(segment.path)) as file:
        for walk_result, view, offset, bad in walk_segment(file, segment.start, end):
            if bad is not None:
                raise BadBackup(f"{segment.path}, byte {bad.at}: {bad.reason}")
            new_file.pwrite(view[: walk_result.at], offset)
            progress.advance(walk_result.at)
            end = walk_result.end
    return end


def _append(new_file: File, start: int, end: End, term: int, kind: int, payload: bytes) -> End:
    head, crc, after = encode_entry(end, term, kind, payload)
    new_file.pwrite(head + crc + payload, HEADER_BLOCK_BYTES + end.position - start)
    return after


def _write_watermark(new_file: File, seq: int, end: End) -> None:
    for slot_seq in (seq, seq + 1):
        watermark = Watermark(slot_seq, end.position, end.index, end.term)
        new_file.pwrite(encode_watermark(watermark), watermark_offset(slot_seq))
    new_file.fdatasync()
