"""Chooses between Linux system calls and their equivalents on other systems, such as macOS.

Each function checks whether the call exists, so a test on Linux can exercise the fallback by
removing the call. On Linux, a call that is missing from this Python build is made through the C
library (`linux_calls`).

Invariant: outside this module, only `dledger_py.cluster` and `supervisor` require Linux, and other
systems get an error. The modules that read /proc or /sys (`owner_lookup`, `interfaces`,
`machine_memory`) also work without these file systems.

See also: `docs/reference/testing.md` describes the differences for users.
"""

import errno
import os
import resource
import select
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dledger_py.runtime.pollers import Poller, SelectorPoller

IS_LINUX: Final = sys.platform == "linux" and os.access("/proc/self", os.F_OK)
"""Whether this is Linux with /proc mounted. Code that uses pidfds and memfds needs both."""

TCP_KEEPIDLE: Final[int | None] = getattr(socket, "TCP_KEEPIDLE", None)
TCP_INFO: Final[int | None] = getattr(socket, "TCP_INFO", None)
TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", None)
TCP_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)

UPTIME_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The monotonic clock that keeps running during system suspend. On macOS, it is CLOCK_MONOTONIC."""

SIOCGIFADDR: Final = 0x8915 if sys.platform == "linux" else 0xC0206921
"""The ioctl that returns an interface's IPv4 address. Its number differs on macOS and BSD."""

OPEN_MAX: Final = 10_240
"""The limit on open files that macOS accepts when its hard limit is "unlimited"."""


def open_poller() -> Poller:
    return select.epoll() if hasattr(select, "epoll") else SelectorPoller()


def boot_id() -> str:
    """Return an id that changes with each boot, or an empty string if the system has none."""
    with suppress(OSError), open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return file.read().strip()
    return ""


def sync_data(fd: int) -> None:
    """Flush a file's content and size to disk. On macOS, the data may stay in the drive's cache."""
    getattr(os, "fdatasync", os.fsync)(fd)


def drop_cached(fd: int) -> None:
    """Remove a file's clean pages from the page cache, if the system supports that."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def read_cached(fd: int, buffer: memoryview, offset: int) -> int:
    """Read from the page cache without waiting for the disk.

    **Raises** BlockingIOError if the data is not cached, or if the system or the file system does
    not support such reads.
    """
    try:
        if hasattr(os, "RWF_NOWAIT"):
            return os.preadv(fd, [buffer], offset, os.RWF_NOWAIT)
        if IS_LINUX:
            from dledger_py.runtime import linux_calls

            return linux_calls.read_nowait(fd, buffer, offset)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
            raise
    raise BlockingIOError(errno.EOPNOTSUPP, "nowait reads are not supported")


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. This requires Linux.

    **Raises** ProcessLookupError if the process does not exist, or another OSError if the kernel
    does not support pidfds.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    from dledger_py.runtime import linux_calls

    return linux_calls.pidfd_open(pid)


def signal_pidfd(pidfd: int, number: int) -> None:
    """Send a signal through a pidfd. **Raises** ProcessLookupError if the process has exited."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        from dledger_py.runtime import linux_calls

        linux_calls.pidfd_send_signal(pidfd, number)


def set_file_limit(hard_limit: int) -> int:
    """Set the soft limit on open files as close to the hard limit as possible, and return it."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, max(soft_limit, OPEN_MAX)):
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
        except ValueError, OSError:
            continue
        return limit
    return soft_limit


@contextmanager
def as_private_file(content: bytes) -> Iterator[str]:
    """Write `content` to a file that only the current user can read, and yield its path.

    On Linux, the file exists only in memory.
    """
    if (memfd := _open_memfd()) is not None:
        with open(memfd, "wb", buffering=0) as memory:
            memory.write(content)
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(content)
            yield file.name


def _open_memfd() -> int | None:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("private")
    if IS_LINUX:
        from dledger_py.runtime import linux_calls

        with suppress(OSError):
            return linux_calls.memfd_create("private")
    return None
