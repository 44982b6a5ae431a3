"""Determines how much memory this process may use, based on RAM, cgroups and rlimits."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final

ROOT: Final = Path("/")


@cache  # Every server in the process calls this.
def memory_bytes(root: Path = ROOT) -> int:
    """Return the machine's physical memory or this process's limit, whichever is smaller."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space != resource.RLIM_INFINITY:
        limits.append(address_space)
    for file in _limit_files(root):
        with suppress(OSError, ValueError):  # The file is missing or contains "max".
            limits.append(int(file.read_text()))
    return min(limits)


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the cgroup v1 and v2 files that may contain a memory limit for this process.

    These files cover the process's own cgroup (where systemd's `MemoryMax` applies) and all its
    ancestors. A container sees its own cgroup as the root.
    """
    top = root / "sys/fs/cgroup"
    yield top / "memory.max"
    yield top / "memory/memory.limit_in_bytes"
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        group = PurePosixPath(path.lstrip("/"))
        for cgroup in (group, *group.parents):
            if number == "0":
                yield top / cgroup / "memory.max"
            elif "memory" in controllers.split(","):
                yield top / "memory" / cgroup / "memory.limit_in_bytes"
