"""Checkpoints the consume queue files, so that a member can resume from them after a crash.

    work = queues.checkpoint()                 on the event loop, when the snapshot is captured
    while create := work.next_file_creation_job():
        create()                               optional; creates new files in a worker thread
    while work.write_some(): ...               on the event loop; writes a few tails per call
    work.sync()                                in a worker thread; syncs files, then directories
    ... the caller makes its snapshot durable ...
    work.release()                             in a worker thread; removes obsolete files
    queues.end_checkpoint()                    on the event loop

A queue's *tail* consists of its buffered entries, which have not been written to a file yet.

Invariants: When `sync` returns, everything that the queues contained at the start of the checkpoint
is on disk. The files may also contain later index entries (*units*), which are overwritten in place
when the log is replayed. The caller writes its snapshot only after `sync`. The snapshot determines
how much of each file is valid. When a topic is deleted, its files are *set aside* (moved to a
separate directory) rather than removed, because a restart from the last snapshot needs them. A
failed sync raises `FailStop` and is never retried.

Only the event loop writes units, and the worker thread opens its own descriptors for syncing. The
worker may sync the files of a topic that is being deleted or re-created. This is harmless, because
syncing does not change their contents.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from attrs import define, field, frozen

from dledger_py.actors import FailStop
from dledger_py.broker import formats
from dledger_py.broker.formats import UNIT, UNIT_LOCATION, position_in_file, queue_file_name
from dledger_py.broker.store.queue_checksums import (
    CHECKSUMS_DIRECTORY,
    Checksums,
    ChecksumTable,
    decode_table,
    encode_table,
)
from dledger_py.broker.store.queue_files import (
    ASIDE_DIRECTORY,
    Key,
    QueueFiles,
    directory_name,
    remove,
    stop_on_os_error,
)
from dledger_py.ledger.errors import Reopen
from dledger_py.runtime import system

# Writing a tail takes 0.1 to 0.4 ms in a new directory, and far less in an existing one.
TAILS_PER_SLICE: Final = 2

FILE_CREATION_BATCH_SIZE: Final = 32  # Creating this many files takes about 5 ms.


class CannotResume(Exception):
    """Raised when the files do not match the snapshot. They must then be rebuilt."""


@frozen(kw_only=True)
class OffsetRange:
    """The offset range of a queue at the start of the checkpoint."""

    min_offset: int
    next_offset: int


@define(eq=False)
class QueueCheckpoint:
    """A checkpoint in progress, created by `ConsumeQueues.checkpoint`."""

    _files: QueueFiles
    _tails: list[tuple[str, int]]
    _flush_tail: Callable[[str, int], None]
    _new_files: list[tuple[str, int, int]]
    """The (topic, queue id, offset) of each tail that needs a new file."""
    _name: str | None
    """The name under which the checksums are saved, if they are."""
    _deleted_checksums: ChecksumTable = field(factory=dict, init=False)
    """The checksums of the topics that have been deleted since the checkpoint started."""
    _encoded_checksums: bytes = field(default=b"", init=False)
    _aside_paths: dict[str, list[Path]] = field(factory=dict, init=False)
    _unsynced: dict[Key, bool] = field(factory=dict, init=False)
    _synced: bool = field(default=False, init=False)
    _tails_written: bool = field(default=False, init=False)
    released: bool = field(default=False, init=False)
    """Whether `release` has been called. If so, a restart never uses an older checkpoint."""
    _set_aside_number_at_start: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._tails.reverse()  # The oldest tails are written first.
        self._set_aside_number_at_start = self._files.next_set_aside_number

    def next_file_creation_job(self) -> Callable[[], None] | None:
        """Return a function that creates the next batch of new files in a worker thread.

        Return None if there are no more files to create.
        """
        batch = self._new_files[:FILE_CREATION_BATCH_SIZE]
        del self._new_files[:FILE_CREATION_BATCH_SIZE]
        keys = [(topic, queue_id, queue_file_name(offset)) for topic, queue_id, offset in batch]
        return partial(self._files.create, keys) if keys else None

    def write_some(self, tails_max: int = TAILS_PER_SLICE) -> bool:
        """Write some tails to their files, and return whether any remain.

        Call this only on the event loop.

        **Blocks** while writing to the page cache. **Raises** `FailStop` if a write fails.
        """
        for _ in range(min(tails_max, len(self._tails))):
            self._flush_tail(*self._tails.pop())
        if not self._tails and not self._tails_written:
            self._tails_written = True
            self._files.create_set_aside_directory()
            # These files belong to topics that were set aside during the checkpoint.
            self._files.mark_unsynced(self._unsynced)
            self._unsynced = self._files.take_unsynced()
            self._encoded_checksums = encode_table(self._files.checksums | self._deleted_checksums)
        return bool(self._tails)

    def sync(self) -> None:
        """Make the files and their directory entries durable.

        Call this in any thread, after `write_some` has returned False.

        **Blocks** for one fdatasync per file written since the last checkpoint, and one fsync per
        directory that contains a new file.

        **Durability**: On return, everything that was indexed before the checkpoint started is
        durable.

        **Raises** `FailStop` if a sync fails.
        """
        assert self._tails_written, "the tails have not been written yet"
        self._sync_files()
        if self._name is not None:
            _save_checksums(self._files.checksums_directory / self._name, self._encoded_checksums)
        # Sync the root directory even if no file is new, because topics may have been removed. The
        # directory for set-aside topics already exists, so setting more topics aside later does not
        # require another sync of the root.
        root = self._files.directory
        _sync_directory(root.parent)
        _sync_directory(root)
        for aside_paths in list(self._aside_paths.values()):
            for aside_path in aside_paths:
                _sync_directory(aside_path.parent)
        _sync_directory(root / ASIDE_DIRECTORY)
        self._synced = True

    def release(self) -> None:
        """Remove older checksums, and the topics that were set aside before the checkpoint.

        Call this in any thread, once the snapshot for this checkpoint is durable and no older
        snapshot will be used.

        **Raises** `FailStop` if a directory cannot be removed.
        """
        assert self._synced
        for number, directory in _aside_directories(self._files.directory):
            if number < self._set_aside_number_at_start:
                remove(directory)
        remove_checksums(self._files, keep=self._name)
        self.released = True

    def record_set_aside(self, topic: str, aside_path: Path, unsynced: Mapping[Key, bool]) -> None:
        """Record a topic that is about to be set aside, along with its unsynced files.

        Call this only on the event loop.
        """
        # Create a new list, because the worker thread may be iterating over the old one.
        self._aside_paths[topic] = [*self._aside_paths.get(topic, ()), aside_path]
        if not self._tails_written:
            self._unsynced.update(unsynced)
            self._deleted_checksums.setdefault(topic, self._files.checksums.get(topic, {}))

    def requeue_if_unsynced(self) -> None:
        """Pass any unsynced files on to the next checkpoint.

        Call this only on the event loop, and only while `sync` is not running.
        """
        if self._synced:
            return
        self._files.mark_unsynced(
            {
                (topic, queue_id, name): is_new
                for (topic, queue_id, name), is_new in self._unsynced.items()
                # If a topic was set aside, only files created afterwards need a sync.
                if topic not in self._aside_paths
                or os.path.exists(f"{self._files.queue_directory(topic, queue_id)}/{name}")
            }
        )

    def _sync_files(self) -> None:
        new_directories: dict[tuple[str, str], None] = {}
        for (topic, queue_id, name), is_new in self._unsynced.items():
            self._sync(topic, f"{queue_id}/{name}", _sync_file)
            if is_new:
                new_directories[topic, str(queue_id)] = None
                new_directories[topic, ""] = None
        for topic, relative_path in new_directories:
            self._sync(topic, relative_path, _sync_directory)

    def _sync(self, topic: str, relative_path: str, sync: Callable[[Path], bool]) -> None:
        """Sync a file or directory of a topic, even if the topic has been set aside."""
        live_path = self._files.topic_directory(topic) / relative_path
        found = sync(live_path)
        # Read `_aside_paths` only after the first attempt. If that attempt failed because the
        # directory was moved, the new path has already been recorded.
        for aside_path in self._aside_paths.get(topic, ()):
            found = sync(aside_path / relative_path) or found
        if not found:
            raise FailStop(f"cannot sync consume queue {live_path}: no such file or directory")


def resume(
    files: QueueFiles,
    ranges: Mapping[tuple[str, int], OffsetRange],
    snapshot_position: int,
    name: str | None,
) -> None:
    """Restore the files to their state at a checkpoint.

    This function first checks the sizes of all files. It then restores topics deleted since the
    checkpoint, and removes files outside `ranges`. It can safely be rerun after a crash.

    **Raises** `CannotResume` if the files do not match the checkpoint.
    """
    saved_checksums = _load_checksums(files, name)
    topics: dict[str, dict[int, OffsetRange]] = {}
    for (topic, queue_id), offsets in ranges.items():
        topics.setdefault(topic, {})[queue_id] = offsets
    aside_directories = [
        directory
        for _number, directory in sorted(_aside_directories(files.directory), reverse=True)
    ]
    to_restore: list[tuple[Path, Path]] = []
    for topic, queues in topics.items():
        live_path = files.topic_directory(topic)
        error = _topic_error(live_path, queues, snapshot_position)
        if error is None:
            continue
        # A topic may have been deleted and re-created several times. Use the most recent version
        # whose messages all precede the snapshot.
        candidates = [aside / live_path.name for aside in aside_directories]
        aside_path = next(
            (path for path in candidates if _topic_error(path, queues, snapshot_position) is None),
            None,
        )
        if aside_path is None:
            raise CannotResume(error)
        to_restore.append((aside_path, live_path))
    for aside_path, live_path in to_restore:
        remove(live_path)
        with stop_on_os_error(f"cannot restore the consume queues from {aside_path}"):
            aside_path.rename(live_path)
    # The directory entries of the remaining files are already durable, so later checkpoints need to
    # sync directories only for new files.
    topics_by_directory = {directory_name(topic): topic for topic in topics}
    for directory in _list_directory(files.directory):
        if directory.name in topics_by_directory:
            _remove_unneeded_files(directory, topics[topics_by_directory[directory.name]])
        elif directory.name != CHECKSUMS_DIRECTORY:
            remove(directory)
    for (topic, queue_id), offsets in ranges.items():
        if offsets.min_offset < offsets.next_offset:
            _resume_checksums(files, topic, queue_id, offsets, saved_checksums)
    files.close()


def require_checksums(files: QueueFiles) -> None:
    """Durably mark the directory, so that its files are never used without checksums.

    **Raises** `FailStop` if that fails.
    """
    if files.checksums_directory.exists():
        return
    with stop_on_os_error(f"cannot create a directory in {files.directory}"):
        files.checksums_directory.mkdir(parents=True, exist_ok=True)
    _sync_directory(files.directory)


def remove_checksums(files: QueueFiles, *, keep: str | None = None) -> None:
    """Remove saved checksums, which makes their checkpoints unusable.

    **Raises** `FailStop` if that fails.
    """
    for path in _list_directory(files.checksums_directory):
        with stop_on_os_error(f"cannot remove {path}"):
            if path.name != keep:
                path.unlink()


def _save_checksums(path: Path, content: bytes) -> None:
    with stop_on_os_error(f"cannot write {path}"):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    _sync_file(path)
    _sync_directory(path.parent)


def _load_checksums(files: QueueFiles, name: str | None) -> ChecksumTable | None:
    """Return a checkpoint's checksums, or None if the files come from a release without any."""
    if name is None or not files.checksums_directory.exists():
        return None
    path = files.checksums_directory / name
    try:
        return decode_table(path.read_bytes())
    except (OSError, ValueError) as error:
        raise CannotResume(f"cannot use the consume queue checksums in {path}: {error}") from error


def _resume_checksums(
    files: QueueFiles, topic: str, queue_id: int, offsets: OffsetRange, saved: ChecksumTable | None
) -> None:
    """Make a queue's checksums end exactly at the checkpoint. Saved ones may extend beyond it."""
    first, end = offsets.min_offset, offsets.next_offset
    of_topic = files.checksums.setdefault(topic, {})
    if saved is None:
        checksums = of_topic[queue_id] = Checksums(first, first, bytearray())
        while count := min(end - checksums.end, formats.UNITS_PER_FILE):
            checksums.append(files.read_unverified(topic, queue_id, checksums.end, count))
        return
    found = saved.get(topic, {}).get(queue_id)
    if found is None or first < found.first or found.end < end:
        raise CannotResume(f"the checksums do not cover queue {queue_id} of topic {topic!r}")
    of_topic[queue_id] = found
    found.trim(first)
    start, _stop = found.blocks_around(end - 1, end)
    try:
        units = files.read(topic, queue_id, start, end - start)
    except Reopen as error:
        raise CannotResume(str(error)) from error
    found.truncate(start)
    found.append(units)


def _remove_unneeded_files(directory: Path, queues: Mapping[int, OffsetRange]) -> None:
    """Remove the topic's files that lie outside the checkpointed offset ranges."""
    ranges_by_directory = {str(queue_id): offsets for queue_id, offsets in queues.items()}
    for queue in _list_directory(directory):
        if queue.name not in ranges_by_directory:
            remove(queue)
            continue
        expected_names = {name for name, _size in _expected_files(ranges_by_directory[queue.name])}
        with stop_on_os_error(f"cannot remove files from consume queue {queue}"):
            for name in os.listdir(queue):
                if name not in expected_names:
                    os.unlink(queue / name)


def _topic_error(
    directory: Path, queues: Mapping[int, OffsetRange], snapshot_position: int
) -> str | None:
    errors = (
        _queue_error(f"{directory}/{queue_id}", offsets, snapshot_position)
        for queue_id, offsets in queues.items()
        if offsets.min_offset < offsets.next_offset
    )
    return next((error for error in errors if error is not None), None)


def _queue_error(directory: str, offsets: OffsetRange, snapshot_position: int) -> str | None:
    """Return the reason why a queue's files do not match the checkpoint, or None.

    Log positions increase with offsets, so only the last unit's position is compared with
    `snapshot_position`.
    """
    last = offsets.next_offset - 1
    try:
        for name, size in _expected_files(offsets):
            actual_size = os.stat(f"{directory}/{name}").st_size
            if actual_size < size:
                return (
                    f"consume queue file {directory}/{name} has {actual_size} bytes, but the "
                    f"checkpoint requires {size}"
                )
        with open(f"{directory}/{queue_file_name(last)}", "rb", buffering=0) as file:
            unit = os.pread(file.fileno(), UNIT.size, position_in_file(last))
    except FileNotFoundError as error:
        return f"consume queue file {error.filename} is missing, but the checkpoint requires it"
    except OSError as error:
        raise FailStop(f"cannot read consume queue {directory}: {error}") from error
    position, size = UNIT_LOCATION.unpack(unit)
    if size <= 0:
        return f"consume queue {directory}: offset {last} was never written"
    if position >= snapshot_position:
        return (
            f"consume queue {directory}: offset {last} points to log position {position}, beyond "
            f"the snapshot's end at {snapshot_position}"
        )
    return None


def _expected_files(offsets: OffsetRange) -> Iterator[tuple[str, int]]:
    """Yield the name and the minimum size, in bytes, of each file that a queue requires."""
    per_file = formats.UNITS_PER_FILE
    first = offsets.min_offset // per_file * per_file
    for file_start in range(first, offsets.next_offset, per_file):
        last = min(file_start + per_file, offsets.next_offset) - 1
        yield queue_file_name(file_start), position_in_file(last) + UNIT.size


def _sync_file(path: Path) -> bool:
    """Sync a file. Return False if it does not exist."""
    return _sync_with(system.sync_data, path, os.O_RDONLY)


def _sync_directory(path: Path) -> bool:
    """Sync the entries of a directory. Return False if it does not exist."""
    return _sync_with(os.fsync, path, os.O_RDONLY | os.O_DIRECTORY)


def _sync_with(sync: Callable[[int], None], path: Path, flags: int) -> bool:
    with stop_on_os_error(f"cannot sync consume queue {path}"):
        try:
            descriptor = os.open(path, flags | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)
    return True


def _aside_directories(directory: Path) -> list[tuple[int, Path]]:
    return [(int(path.name), path) for path in _list_directory(directory / ASIDE_DIRECTORY)]


def _list_directory(directory: Path) -> list[Path]:
    with stop_on_os_error(f"cannot list directory {directory}"), suppress(FileNotFoundError):
        return list(directory.iterdir())
    return []
