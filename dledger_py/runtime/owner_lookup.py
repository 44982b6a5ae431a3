"""Finds the process that listens on a port or has locked a file.

Read from /proc. The result is None where that does not exist or shows nothing: processes of other
users hide their descriptors, and those of other containers are not visible.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

COMMAND_SHOWN_MAX: Final = 120  # enough for the name of a configuration file
LISTENING: Final = "0A"  # TCP_LISTEN in /proc/net/tcp


def holder_of(port: int) -> str | None:
    """The process that listens on a port, as "pid 123 (python -m broker)"; None if it cannot be
    seen."""
    inode = _listening_inode(port)
    if inode is None:
        return None
    for directory in Path("/proc").glob("[0-9]*"):
        if f"socket:[{inode}]" in _open_files(directory):
            return _described(directory)
    return None


def holder_of_lock(path: Path) -> str | None:
    """The process that has locked a file with flock, described in the same way."""
    try:
        inode = str(path.stat().st_ino)
        lines = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return None
    for line in lines:  # "1: FLOCK  ADVISORY  WRITE 4711 fe:00:131 0 EOF"
        words = line.split()
        if len(words) > 5 and words[1] == "FLOCK" and words[5].rpartition(":")[2] == inode:
            return _described(Path("/proc") / words[4])
    return None


def _described(process: Path) -> str | None:
    try:
        command = (process / "cmdline").read_bytes().replace(b"\0", b" ")
    except OSError:  # it has ended, or belongs to another container
        return None
    return f"pid {process.name} ({command.decode(errors='replace').strip()[:COMMAND_SHOWN_MAX]})"


def _open_files(process: Path) -> Iterator[str]:
    """What the descriptors of a process point to, as far as they can be read."""
    try:
        for link in (process / "fd").iterdir():
            with suppress(FileNotFoundError):
                yield os.readlink(link)
    except OSError:  # the process has ended, or belongs to another user
        return


def _listening_inode(port: int) -> str | None:
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            lines = Path(table).read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            words = line.split()
            local, state, inode = words[1], words[3], words[9]
            if state == LISTENING and int(local.rpartition(":")[2], 16) == port:
                return inode
    return None
