"""Checkpoints of the consume queues: the files that a start after a crash continues from.

    work = queues.checkpoint()                 on the loop, together with the snapshot's capture
    while create := work.creation(): create()  optional; `create` in a worker thread: new files
    while work.write_some(): ...               on the loop, in slices: tails go to the files
    work.sync()                                in a worker thread: files, then folders
    ... the caller makes its snapshot durable ...
    work.release()                             in a worker thread: remove files that no start needs
    queues.end_checkpoint()                    on the loop

Invariants: when `sync` returns, everything that the queues held when the checkpoint began is on the
disk. Later units may be there too, and are overwritten in place when they are applied again. The
caller's snapshot, which exists only after `sync`, says how far the files can be trusted. The files
of topics that were deleted since the last snapshot are set aside, since a start from that snapshot
has these topics. A failed sync is `FailStop`, never tried again.

Only the loop writes; the thread opens the files that it syncs. It may sync files of a topic that
is being deleted or created again: this is harmless, since syncing changes nothing.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from attrs import define, field, frozen

from dledger_py.actors import FailStop
from dledger_py.broker import formats
from dledger_py.broker.formats import UNIT, UNIT_PLACE, place_in_file, queue_file_name
from dledger_py.broker.store.queue_files import ASIDE, Key, QueueFiles, folder_name, remove
from dledger_py.runtime import system

TAILS_PER_SLICE: Final = 2  # 0.1 to 0.4 ms each where folders are new, far less where not

FILES_PER_CREATION: Final = 32  # some 5 ms


class CannotResume(Exception):
    """Refused: the files do not match the snapshot. They are unchanged."""


@frozen(kw_only=True)
class Reached:
    """How far one queue reached when the checkpoint began."""

    min_offset: int
    next_offset: int


@define(eq=False)
class QueueCheckpoint:
    """One checkpoint, made by `ConsumeQueues.checkpoint`."""

    _files: QueueFiles
    _tails: list[tuple[str, int]]
    _flush_tail: Callable[[str, int], None]
    _new: list[tuple[str, int, int]]
    """(topic, queue id, offset) of tails that begin a file."""
    _moved: dict[str, list[Path]] = field(factory=dict, init=False)
    _unsynced: dict[Key, bool] = field(factory=dict, init=False)
    _synced: bool = field(default=False, init=False)
    _written: bool = field(default=False, init=False)
    released: bool = field(default=False, init=False)
    """Whether this is the oldest checkpoint that a start may use."""
    _aside_before: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._tails.reverse()  # the oldest are written first
        self._aside_before = self._files.aside_number

    def creation(self) -> Callable[[], None] | None:
        """Work for a thread: creating some of the new files. None if all were handed out."""
        some = self._new[:FILES_PER_CREATION]
        del self._new[:FILES_PER_CREATION]
        keys = [(topic, queue_id, queue_file_name(offset)) for topic, queue_id, offset in some]
        return partial(self._files.create, keys) if keys else None

    def write_some(self, tails_max: int = TAILS_PER_SLICE) -> bool:
        """Write some of the tails to the files. Returns whether there are more. Loop only.

        **Blocks**: for writes into the page cache. **Raises** `FailStop`.
        """
        for _ in range(min(tails_max, len(self._tails))):
            self._flush_tail(*self._tails.pop())
        if not self._tails and not self._written:
            self._written = True
            self._files.prepare_aside()
            self._files.give_back_unsynced(self._unsynced)  # those of topics set aside meanwhile
            self._unsynced = self._files.take_unsynced()
        return bool(self._tails)

    def sync(self) -> None:
        """Make the files and their names durable. Any thread, after `write_some` returned False.

        **Blocks**: for one fdatasync per file written since the last checkpoint, one fsync per
        folder with a new one. **Durability**: what was indexed when the checkpoint began.
        **Raises** `FailStop`.
        """
        assert self._written, "tails are not written yet"
        self._sync_each()
        # Also if no file is new: topics may have been removed. The folder for topics set aside
        # exists by now, so the directory need not be synced again for those set aside later.
        root = self._files.directory
        _sync_folder(root.parent)
        _sync_folder(root)
        for places in list(self._moved.values()):
            for place in places:
                _sync_folder(place.parent)
        _sync_folder(root / ASIDE)
        self._synced = True

    def release(self) -> None:
        """Remove topics that were set aside before this checkpoint began. Any thread.

        Call it when the snapshot of this checkpoint is durable and no older one will be used.
        **Raises** `FailStop`.
        """
        assert self._synced
        for number, folder in _asides(self._files.directory):
            if number < self._aside_before:
                remove(folder)
        self.released = True

    def moves(self, topic: str, place: Path, unsynced: Mapping[Key, bool]) -> None:
        """Note that a topic is about to be set aside, with these unsynced files. Loop only."""
        # A new list: the thread may be iterating over the old one.
        self._moved[topic] = [*self._moved.get(topic, ()), place]
        if not self._written:
            self._unsynced.update(unsynced)

    def give_up_unless_synced(self) -> None:
        """Leave unsynced files to the next checkpoint. Loop only, while no `sync` runs."""
        if self._synced:
            return
        self._files.give_back_unsynced(
            {
                (topic, queue_id, name): new
                for (topic, queue_id, name), new in self._unsynced.items()
                # Of a topic that was set aside, only files created afterwards matter.
                if topic not in self._moved
                or os.path.exists(f"{self._files.folder(topic, queue_id)}/{name}")
            }
        )

    def _sync_each(self) -> None:
        new_folders: dict[tuple[str, str], None] = {}
        for (topic, queue_id, name), new in self._unsynced.items():
            self._sync(topic, f"{queue_id}/{name}", _sync_file)
            if new:
                new_folders[topic, str(queue_id)] = None
                new_folders[topic, ""] = None
        for topic, within in new_folders:
            self._sync(topic, within, _sync_folder)

    def _sync(self, topic: str, within: str, sync: Callable[[Path], bool]) -> None:
        """Sync a file or folder of a topic, also if the topic was set aside."""
        live = self._files.topic_folder(topic) / within
        found = sync(live)
        # Read after the first attempt: a topic is in `_moved` before its folder moves.
        for place in self._moved.get(topic, ()):
            found = sync(place / within) or found
        if not found:
            raise FailStop(f"consume queue {live}: it is gone")


def resume(files: QueueFiles, reached: Mapping[tuple[str, int], Reached], below: int) -> None:
    """Restore the files of a checkpoint, or raise `CannotResume`.

    It checks all files first; then it puts back topics that were deleted since, and removes files
    that no queue of `reached` needs. After a crash in between, it can run again.
    """
    topics: dict[str, dict[int, Reached]] = {}
    for (topic, queue_id), of_queue in reached.items():
        topics.setdefault(topic, {})[queue_id] = of_queue
    asides = [folder for _number, folder in sorted(_asides(files.directory), reverse=True)]
    back: list[tuple[Path, Path]] = []
    for topic, queues in topics.items():
        live = files.topic_folder(topic)
        error = _topic_error(live, queues, below)
        if error is None:
            continue
        # A topic may have been deleted and created several times: the snapshot has the youngest
        # one whose messages are older than the snapshot.
        places = [folder / live.name for folder in asides]
        place = next((p for p in places if _topic_error(p, queues, below) is None), None)
        if place is None:
            raise CannotResume(error)
        back.append((place, live))
    for place, live in back:
        remove(live)
        try:
            place.rename(live)
        except OSError as error:
            raise FailStop(f"putting consume queues {place} back: {error}") from error
    # The names of all remaining files are synced: later, only those of new files must be.
    known = {folder_name(topic): topic for topic in topics}
    for folder in _listed(files.directory):
        if folder.name in known:
            _tidy(folder, topics[known[folder.name]])
        else:
            remove(folder)


def _tidy(folder: Path, queues: Mapping[int, Reached]) -> None:
    """Remove files of a topic that lie behind the checkpoint, or before the queue begins."""
    known = {str(queue_id): of_queue for queue_id, of_queue in queues.items()}
    for queue in _listed(folder):
        if queue.name not in known:
            remove(queue)
            continue
        expected = {name for name, _size in _expected_files(known[queue.name])}
        try:
            for name in os.listdir(queue):
                if name not in expected:
                    os.unlink(queue / name)
        except OSError as error:
            raise FailStop(f"removing from consume queue {queue}: {error}") from error


def _topic_error(folder: Path, queues: Mapping[int, Reached], below: int) -> str | None:
    errors = (
        _queue_error(f"{folder}/{queue_id}", of_queue, below)
        for queue_id, of_queue in queues.items()
        if of_queue.min_offset < of_queue.next_offset
    )
    return next((error for error in errors if error is not None), None)


def _queue_error(folder: str, reached: Reached, below: int) -> str | None:
    """Why these files do not match the checkpoint, or None.

    Positions ascend with offsets: if the last one lies below the snapshot's, all of them do.
    """
    last = reached.next_offset - 1
    try:
        for name, size in _expected_files(reached):
            found = os.stat(f"{folder}/{name}").st_size
            if found < size:
                return f"consume queue {folder}/{name}: {found} bytes, the checkpoint had {size}"
        with open(f"{folder}/{queue_file_name(last)}", "rb", buffering=0) as file:
            unit = os.pread(file.fileno(), UNIT.size, place_in_file(last))
    except FileNotFoundError as error:
        return f"consume queue {error.filename}: the checkpoint had it, now it is gone"
    except OSError as error:
        raise FailStop(f"reading consume queue {folder}: {error}") from error
    position, size = UNIT_PLACE.unpack(unit)
    if size <= 0:
        return f"consume queue {folder}: offset {last} was never written"
    if position >= below:
        return f"consume queue {folder}: offset {last} is at {position}, not below {below}"
    return None


def _expected_files(reached: Reached) -> Iterator[tuple[str, int]]:
    """The files of a queue, each with its minimum size in bytes."""
    per_file = formats.UNITS_PER_FILE
    first = reached.min_offset // per_file * per_file
    for begin in range(first, reached.next_offset, per_file):
        last = min(begin + per_file, reached.next_offset) - 1
        yield queue_file_name(begin), place_in_file(last) + UNIT.size


def _sync_file(path: Path) -> bool:
    """Sync a file; False if it does not exist."""
    return _sync_with(system.sync_data, path, os.O_RDONLY)


def _sync_folder(path: Path) -> bool:
    """Sync the names in a folder; False if it does not exist."""
    return _sync_with(os.fsync, path, os.O_RDONLY | os.O_DIRECTORY)


def _sync_with(sync: Callable[[int], None], path: Path, flags: int) -> bool:
    try:
        descriptor = os.open(path, flags | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    except OSError as error:
        raise FailStop(f"syncing consume queue {path}: {error}") from error
    try:
        sync(descriptor)
    except OSError as error:
        raise FailStop(f"syncing consume queue {path}: {error}") from error
    finally:
        os.close(descriptor)
    return True


def _asides(directory: Path) -> list[tuple[int, Path]]:
    return [(int(folder.name), folder) for folder in _listed(directory / ASIDE)]


def _listed(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except FileNotFoundError:
        return []
    except OSError as error:
        raise FailStop(f"reading folder {directory}: {error}") from error
