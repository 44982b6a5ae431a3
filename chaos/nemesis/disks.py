"""Small disks that a scenario can fill.

Each disk is a tmpfs mounted on a member's data directory, so it is a real file system with a real
size limit. Mounting requires privileges. Without them, `CannotMount` is raised with advice on how
to proceed.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from attrs import frozen

BALLAST_FILE: Final = "ballast"
BLOCK_BYTES: Final = 4096  # One page, which is the file system's allocation unit.

HINT: Final = (
    "run as root, or in a user namespace: unshare --user --map-root-user --mount make chaos "
    "SCENARIO=full-disk"
)


class CannotMount(Exception):
    """Raised when this process cannot mount or unmount a file system."""


@frozen
class SmallDisk:
    """The disk mounted at `directory`."""

    directory: Path

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.directory).free

    def fill_until(self, free_bytes: int) -> None:
        """Allocate space until at most `free_bytes` are free."""
        with (self.directory / BALLAST_FILE).open("ab") as ballast:
            excess_bytes = self.free_bytes - free_bytes
            if excess_bytes > 0:
                # This can fail because other processes also allocate space. `fill` allocates
                # whatever remains.
                with suppress(OSError):
                    os.posix_fallocate(ballast.fileno(), ballast.tell(), excess_bytes)

    def fill(self) -> None:
        """Allocate all free space."""
        self.fill_until(0)
        with (self.directory / BALLAST_FILE).open("ab", buffering=0) as ballast, suppress(OSError):
            while True:
                ballast.write(bytes(BLOCK_BYTES))

    def remove_ballast(self) -> None:
        """Free the space that `fill_until` and `fill` allocated."""
        (self.directory / BALLAST_FILE).unlink(missing_ok=True)


@contextmanager
def small_disks(*directories: Path, size_bytes: int) -> Iterator[dict[Path, SmallDisk]]:
    """Mount a disk on each directory for the duration of the block.

    **Raises** CannotMount if mounting or unmounting fails.
    """
    with ExitStack() as stack:
        yield {
            directory: stack.enter_context(_mounted(directory, size_bytes))
            for directory in directories
        }


@contextmanager
def _mounted(directory: Path, size_bytes: int) -> Iterator[SmallDisk]:
    directory.mkdir(parents=True, exist_ok=True)
    options = f"size={size_bytes},mode=700"
    _run("mount", "-t", "tmpfs", "-o", options, "dledger-chaos", str(directory))
    try:
        yield SmallDisk(directory)
    finally:
        _run("umount", str(directory))


def _run(*arguments: str) -> None:
    try:
        completed = subprocess.run(arguments, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise CannotMount(f"command {arguments[0]} not found; {HINT}") from error
    if completed.returncode != 0:
        raise CannotMount(f"{' '.join(arguments)}: {completed.stderr.strip()}; {HINT}")
