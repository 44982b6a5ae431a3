"""Reads and writes the consume queue files, with a bounded cache of open files.

    <directory>/<topic>/<queue id>/<20-digit byte offset>        300,000 units of 20 bytes each
    <directory>/.dropped/<20-digit number>/<topic>/...           deleted since the last checkpoint
    <directory>/.checksums/...                                   see `queue_checksums`

Invariants: The unit for offset n is at byte 20 * n, so writing it twice is harmless. This module
never syncs files. `checkpoints` syncs the files that a restart needs, and everything else is
rebuilt from the log. The number of open files is bounded. All calls block, but writes go only to
the page cache. All methods except `create` must be called from the same thread. Errors are fatal,
because a broken or full disk also affects the log. A damaged file raises `Reopen`, after which all
files are rebuilt from the log.

See also: `consume_queues` holds the units that are still in memory.
"""

import os
import re
import shutil
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from attrs import define, field

from dledger_py.actors import FailStop
from dledger_py.broker.formats import UNIT, UNITS_PER_FILE, position_in_file, queue_file_name
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.store.queue_checksums import CHECKSUMS_DIRECTORY, Checksums, ChecksumTable
from dledger_py.ledger.errors import Reopen

DIRECTORY_NAME: Final = "consumequeue"
"""The name of the consume queues' directory within a data directory."""

OPEN_FILES_MAX: Final = 256
"""The maximum number of open queue files. A process can usually open 1024 files, and that allowance
is shared with sockets and log segments.
"""

# These characters are legal in Linux file names, but not on every system.
_FILE_NAME_TRANSLATION = str.maketrans("%|", "~,")
_VALID_TOPIC_NAME = re.compile(r"[$%|A-Za-z0-9_+-]{1,255}")

Key = tuple[str, int, str]
"""(topic, queue id, file name)."""

ASIDE_DIRECTORY: Final = ".dropped"  # A topic's directory name never starts with a dot.


@define(eq=False)
class QueueFiles:
    """The consume queue files under one directory."""

    directory: Path
    open_files_max: int = OPEN_FILES_MAX
    _descriptors: OrderedDict[Key, int] = field(factory=OrderedDict, init=False)
    _unsynced: IndexedDict[Key, bool] = field(factory=IndexedDict, init=False)
    """The files written since the last sync. The value is true if the file is new."""
    next_set_aside_number: int = field(default=0, init=False)
    """The sequence number for the next topic that is set aside. It is reset at startup."""
    checksums: ChecksumTable = field(factory=dict, init=False)
    """The checksums of the units that have been written."""
    is_damaged: bool = field(default=False, init=False)
    """Whether a read has found damage."""

    @property
    def open_files(self) -> int:
        """The number of open files."""
        return len(self._descriptors)

    @property
    def unsynced_files(self) -> int:
        """The number of files written since the last checkpoint."""
        return len(self._unsynced)

    def clear(self) -> None:
        """Remove all topics. **Raises** `FailStop` if the removal fails."""
        self.close()
        self._unsynced.clear()
        self.checksums, self.is_damaged = {}, False
        for path in self.directory.glob("*"):
            if path.name != CHECKSUMS_DIRECTORY:
                remove(path)

    def create(self, keys: Iterable[Key]) -> None:
        """Create empty files in advance, because creating a file may block on the disk.

        Any thread may call this. Errors are ignored, because `write` creates missing files and
        reports failures. If the topic has been deleted in the meantime, its files stay empty and
        are removed at the next startup.
        """
        for key in keys:
            with suppress(OSError):
                os.close(self._open_or_create(*key))

    def write(self, topic: str, queue_id: int, first_offset: int, units: bytes) -> None:
        """Write units, starting at `first_offset`. **Raises** `FailStop` if a write fails."""
        of_topic = self.checksums.setdefault(topic, {})
        if queue_id not in of_topic:
            of_topic[queue_id] = Checksums(first_offset, first_offset, bytearray())
        checksums = of_topic[queue_id]
        assert checksums.first <= first_offset <= checksums.end
        checksums.append(units[(checksums.end - first_offset) * UNIT.size :])
        for offset, part in _split_by_file(first_offset, units):
            name = queue_file_name(offset)
            try:
                key = (topic, queue_id, name)
                descriptor = self._descriptor(key)
                self._unsynced.setdefault(key, False)
                _write_all(descriptor, part, position_in_file(offset))
            except OSError as error:
                raise FailStop(
                    f"cannot write consume queue {self.queue_directory(topic, queue_id)}: {error}"
                ) from error

    def read(self, topic: str, queue_id: int, offset: int, count: int) -> bytes:
        """Read and verify `count` units that were written earlier.

        **Raises** `Reopen` if they are damaged, and `FailStop` if the read fails.
        """
        checksums = self.checksums[topic][queue_id]
        first, end = checksums.blocks_around(offset, offset + count)
        units = self.read_unverified(topic, queue_id, first, end - first)
        if not checksums.matches(first, units):
            raise self._damage(topic, queue_id, f"is corrupt between offsets {first} and {end}")
        return units[(offset - first) * UNIT.size : (offset + count - first) * UNIT.size]

    def read_unverified(self, topic: str, queue_id: int, offset: int, count: int) -> bytes:
        """Like `read`, but without comparing the checksums."""
        parts = []
        while count:
            file_units = min(count, UNITS_PER_FILE - offset % UNITS_PER_FILE)
            try:
                descriptor = self._descriptor((topic, queue_id, queue_file_name(offset)))
                part = os.pread(descriptor, file_units * UNIT.size, position_in_file(offset))
            except OSError as error:
                raise FailStop(
                    f"cannot read consume queue {self.queue_directory(topic, queue_id)}: {error}"
                ) from error
            if len(part) != file_units * UNIT.size:
                raise self._damage(
                    topic,
                    queue_id,
                    f"is truncated: read {len(part)} bytes at offset {offset}, expected "
                    f"{file_units * UNIT.size}",
                )
            parts.append(part)
            offset += file_units
            count -= file_units
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def remove_below(self, topic: str, queue_id: int, first_offset: int) -> None:
        """Remove a queue's files that contain only offsets below `first_offset`.

        **Raises** `FailStop` if a file cannot be removed.
        """
        directory = self.queue_directory(topic, queue_id)
        first_needed_name = queue_file_name(first_offset)
        if checksums := self.checksums.get(topic, {}).get(queue_id):
            checksums.trim(first_offset)
        failure = f"cannot remove files from consume queue {directory}"
        with stop_on_os_error(failure), suppress(FileNotFoundError):  # It may have no files yet.
            obsolete_names = [name for name in os.listdir(directory) if name < first_needed_name]
            for name in obsolete_names:
                descriptor = self._descriptors.pop((topic, queue_id, name), None)
                if descriptor is not None:
                    os.close(descriptor)
                self._unsynced.pop((topic, queue_id, name), None)
                os.unlink(f"{directory}/{name}")

    def delete(self, topic: str) -> None:
        """Remove a topic's files. **Raises** `FailStop` if the removal fails."""
        self.take_unsynced(topic)
        self._forget(topic)
        remove(self.topic_directory(topic))

    def create_set_aside_directory(self) -> None:
        """Create the directory for set-aside topics. **Raises** `FailStop` if that fails."""
        with stop_on_os_error(f"cannot create a directory in {self.directory}"):
            (self.directory / ASIDE_DIRECTORY).mkdir(parents=True, exist_ok=True)

    def next_aside(self, topic: str) -> Path:
        """Return the destination that the next call to `set_aside` would use for a topic."""
        return (
            self.directory
            / ASIDE_DIRECTORY
            / f"{self.next_set_aside_number:020d}"
            / directory_name(topic)
        )

    def set_aside(self, topic: str) -> None:
        """Move a topic's files to the directory for deleted topics.

        **Raises** `FailStop` if they cannot be moved.
        """
        self._forget(topic)
        aside_path = self.next_aside(topic)
        self.next_set_aside_number += 1
        failure = f"cannot move the consume queues of deleted topic {topic!r}"
        with stop_on_os_error(failure), suppress(FileNotFoundError):  # It may never have had files.
            aside_path.parent.mkdir(parents=True, exist_ok=True)
            self.topic_directory(topic).rename(aside_path)

    def take_unsynced(self, topic: str | None = None) -> dict[Key, bool]:
        """Return the unsynced files of one topic or of all topics, and mark them as synced."""
        if topic is None:
            files = dict(self._unsynced)
            self._unsynced.clear()
            return files
        return {key: self._unsynced.pop(key) for key in self._unsynced.keys_with(0, topic)}

    def mark_unsynced(self, files: Mapping[Key, bool]) -> None:
        """Mark these files as unsynced again, so that `take_unsynced` returns them."""
        for key, is_new in files.items():
            self._unsynced[key] = is_new or self._unsynced.get(key, False)

    @property
    def checksums_directory(self) -> Path:
        """The directory in which checkpoints save the checksums."""
        return self.directory / CHECKSUMS_DIRECTORY

    def topic_directory(self, topic: str) -> Path:
        """Return the directory of a topic."""
        return self.directory / directory_name(topic)

    def queue_directory(self, topic: str, queue_id: int) -> str:
        """Return the directory of a queue.

        The result is a string, because constructing a `Path` takes longer than opening a file.
        """
        return f"{self.directory}/{directory_name(topic)}/{queue_id}"

    def close(self) -> None:
        """Close all files."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def _descriptor(self, key: Key) -> int:
        descriptor = self._descriptors.get(key)
        if descriptor is not None:
            self._descriptors.move_to_end(key)
            return descriptor
        while len(self._descriptors) >= self.open_files_max:
            os.close(self._descriptors.popitem(last=False)[1])
        descriptor = self._descriptors[key] = self._open_or_create(*key)
        # The file was created just now, or by `create`.
        if not os.lseek(descriptor, 0, os.SEEK_END):
            self._unsynced[key] = True
        return descriptor

    def _open_or_create(self, topic: str, queue_id: int, name: str) -> int:
        directory = self.queue_directory(topic, queue_id)
        try:
            return os.open(f"{directory}/{name}", os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            os.makedirs(directory, exist_ok=True)
            return os.open(f"{directory}/{name}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)

    def _damage(self, topic: str, queue_id: int, problem: str) -> Reopen:
        self.is_damaged = True
        return Reopen(f"consume queue {self.queue_directory(topic, queue_id)} {problem}")

    def _forget(self, topic: str) -> None:
        self.checksums.pop(topic, None)
        for key in [key for key in self._descriptors if key[0] == topic]:
            os.close(self._descriptors.pop(key))


@contextmanager
def stop_on_os_error(failure: str) -> Iterator[None]:
    """Turn an OSError into `FailStop`, with a message that starts with `failure`."""
    try:
        yield
    except OSError as error:
        raise FailStop(f"{failure}: {error}") from error


def remove(directory: Path) -> None:
    """Remove a directory tree if it exists. **Raises** `FailStop` if the removal fails."""
    failure = f"cannot remove the consume queues in {directory}"
    with stop_on_os_error(failure), suppress(FileNotFoundError):
        shutil.rmtree(directory)


def directory_name(topic: str) -> str:
    """Return the name of a topic's directory.

    It has the same length as the topic name, so every valid topic name fits.
    """
    assert _VALID_TOPIC_NAME.fullmatch(topic), f"invalid file name for topic {topic!r}"
    return topic.translate(_FILE_NAME_TRANSLATION)


def _split_by_file(offset: int, units: bytes) -> list[tuple[int, bytes]]:
    """Split units at file boundaries into pairs of (offset of the first unit, units)."""
    start = (UNITS_PER_FILE - offset % UNITS_PER_FILE) * UNIT.size
    parts = [(offset, units[:start])]
    while start < len(units):
        size = UNITS_PER_FILE * UNIT.size
        parts.append((offset + start // UNIT.size, units[start : start + size]))
        start += size
    return parts


def _write_all(descriptor: int, data: bytes, position: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, position)
        view = view[written:]
        position += written
