"""Simulates power cuts for the consume queue files, which are stored in a real directory.

These files are written with real system calls, so the simulation records what was synced for each
file and directory. At a power cut, each unsynced sector and directory entry is either kept or lost,
as on the simulated disk in `chaos.doubles.fault_injection`.

The model covers files that grow in place. A deleted file never reappears.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from attrs import define, field

from dledger_py.broker.store import checkpoints
from dledger_py.storage.formats import SECTOR_BYTES

ENTRY_LOSS_PROBABILITY = 0.1
"""The probability that an unsynced directory entry is lost.

The value is low so that most partially written files survive a crash and exercise the recovery
code.
"""


@define(eq=False)
class DataDirectories:
    """The data directories of all members, under a common root."""

    root: Path
    _durable_contents: dict[Path, bytes] = field(factory=dict)
    _durable_entries: dict[Path, frozenset[str]] = field(factory=dict)
    """The names that are durable in each directory."""

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Record every sync for the duration of the block."""
        sync_with = checkpoints._sync_with

        def record_sync(sync: Callable[[int], None], path: Path, flags: int) -> bool:
            exists = path.exists()
            if exists:
                self._record_sync(path)
            return exists

        checkpoints._sync_with = record_sync
        try:
            yield
        finally:
            checkpoints._sync_with = sync_with

    def _record_sync(self, path: Path) -> None:
        if path.is_dir():
            self._durable_entries[path] = frozenset(os.listdir(path))
        else:
            self._durable_contents[path] = path.read_bytes()

    def crash(self, folder: Path, random: Random) -> None:
        """Simulate a power cut on the machine that has this directory."""
        for path in sorted(folder.rglob("*")):
            if not path.exists():
                continue  # Its parent directory has already been lost.
            is_durable = path.name in self._durable_entries.get(path.parent, ())
            if not is_durable and random.random() < ENTRY_LOSS_PROBABILITY:
                self._lose(path)
            elif path.is_file():
                path.write_bytes(self._surviving_content(path, random))

    def empty(self, folder: Path) -> None:
        """Delete everything in the directory."""
        shutil.rmtree(folder, ignore_errors=True)
        for path in [path for path in self._durable_contents if folder in path.parents]:
            del self._durable_contents[path]
        for path in [path for path in self._durable_entries if path.is_relative_to(folder)]:
            del self._durable_entries[path]

    def _lose(self, path: Path) -> None:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()

    def _surviving_content(self, path: Path, random: Random) -> bytes:
        cached, disk = path.read_bytes(), self._durable_contents.get(path, b"")
        keep_probability = random.choice((0.0, 0.5, 0.5, 0.9, 1.0))
        # Journalling file systems are known to persist a file's size without its contents.
        size = len(cached) if random.random() < 0.8 else len(disk)
        result = bytearray(disk[:size].ljust(size, b"\0"))
        for start in range(0, size, SECTOR_BYTES):
            if random.random() < keep_probability:
                stop = min(size, start + SECTOR_BYTES)
                result[start:stop] = cached[start:stop]
        self._durable_contents[path] = bytes(result)
        return bytes(result)
