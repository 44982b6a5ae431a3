"""Finds the process that listens on a port or has locked a file.

The information comes from /proc. The result is None if /proc does not exist or does not show the
process. The descriptors of other users' processes are hidden, and processes in other containers are
not visible at all.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

COMMAND_SHOWN_MAX: Final = 120  # Long enough to include the name of a configuration file.
LISTENING: Final = "0A"  # TCP_LISTEN in /proc/net/tcp


def port_owner(port: int) -> str | None:
    """Describe the process that listens on a port, or return None if it is not visible.

    The description has the form "pid 123 (python -m broker)".
    """
    inode = _listening_inode(port)
    if inode is None:
        return None
    for directory in Path("/proc").glob("[0-9]*"):
        if f"socket:[{inode}]" in _open_files(directory):
            return _describe_process(directory)
    return None


def lock_owner(path: Path) -> str | None:
    """Describe the process that holds an flock on the file, in the same form as `port_owner`."""
    try:
        inode = str(path.stat().st_ino)
        lines = Path("/proc/locks").read_text().splitlines()
    except OSError:
        return None
    for line in lines:  # "1: FLOCK  ADVISORY  WRITE 4711 fe:00:131 0 EOF"
        words = line.split()
        if len(words) > 5 and words[1] == "FLOCK" and words[5].rpartition(":")[2] == inode:
            return _describe_process(Path("/proc") / words[4])
    return None


def _describe_process(process: Path) -> str | None:
    try:
        command = (process / "cmdline").read_bytes().replace(b"\0", b" ")
    except OSError:  # The process has exited or is in another container.
        return None
    return f"pid {process.name} ({command.decode(errors='replace').strip()[:COMMAND_SHOWN_MAX]})"


def _open_files(process: Path) -> Iterator[str]:
    """Yield the targets of a process's descriptors, omitting any that cannot be read."""
    try:
        for link in (process / "fd").iterdir():
            with suppress(FileNotFoundError):
                yield os.readlink(link)
    except OSError:  # The process has exited or belongs to another user.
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
