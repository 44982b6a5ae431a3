"""Manages a directory of dated backups, to which a timer adds one every day.

Invariants:
- The newest backup of a broker group is never deleted, however many later attempts have failed.
- Only a group's subdirectory within a dated directory is ever deleted.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dledger_py.cli.terminal.exits import fail
from dledger_py.values.sizes import format_size

if TYPE_CHECKING:
    from dledger_py.broker.settings.config import BrokerConfig

NAME_FORMAT: Final = "%Y-%m-%d-%H%M%SZ"
NAME_PATTERN: Final = "[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]-[0-9][0-9][0-9][0-9][0-9][0-9]Z"

FREE_SHARE_MIN: Final = 0.25
"""The share of the broker's own disk that a backup leaves free, so that a backlog can grow."""


def start_next(series: Path, machine: BrokerConfig, groups: Sequence[str], *, keep: int) -> Path:
    """Delete the oldest backups of `groups`, and return the directory for the next one.

    The deletion comes first, so that the series never needs room for more than `keep` backups.
    """
    series.mkdir(mode=0o700, parents=True, exist_ok=True)
    directories = sorted(series.glob(NAME_PATTERN), reverse=True)
    for group in groups:
        copies = [directory / group for directory in directories if (directory / group).exists()]
        for copy in copies[keep - 1 :]:
            # A copy that is only partly deleted must not look like a backup.
            copy.rename(copy.with_name(f"{group}.{machine.node}.unfinished"))
    for directory in directories:
        for unfinished in directory.glob(f"*.{machine.node}.unfinished"):
            shutil.rmtree(unfinished)
        with suppress(OSError):  # It still has a backup.
            directory.rmdir()
    _check_room(series, machine)
    return series / datetime.now(UTC).strftime(NAME_FORMAT)


def _check_room(series: Path, machine: BrokerConfig) -> None:
    """Exit if the backup would take disk space that the broker needs."""
    if series.stat().st_dev != machine.data_dir.stat().st_dev:
        return
    disk, size_bytes = shutil.disk_usage(series), _size_bytes(machine.data_dir)
    reserve_bytes = max(int(disk.total * FREE_SHARE_MIN), machine.disk_floor_bytes)
    if disk.free - size_bytes < reserve_bytes:
        fail(
            f"nothing was backed up, because {series} is on the broker's disk, and a copy of "
            f"{format_size(size_bytes)} would leave less than {format_size(reserve_bytes)} free; "
            f"mount another disk at {series}, or free some space"
        )


def _size_bytes(directory: Path) -> int:
    size_bytes = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # The broker has just deleted it.
            size_bytes += path.stat().st_size
    return size_bytes
