"""Rejects messages while the disk is nearly full, because a failed write would stop the process.

There are two thresholds. Both are expressed in bytes of free space, because a fixed percentage
would reserve too much on a large disk and too little on a small one.

- Below `disk_floor_bytes`, the member rejects sends with an explanatory remark. It still serves
  reads, offset commits and administrative changes, so that consumers can catch up.
- Below half that value, the member also gives up leadership and does not stand for election.

The member recovers automatically once the free space exceeds the threshold by a small margin. If
the disk fills up anyway, the member stops at the first failed write.

The monitor also measures how fast the disk has been filling, over at most the last hour.

A member's *capacity* is the space that the log and the archive may take on its disk: what they use,
plus what is free above twice the floor. Writing or deleting their files does not change it, so the
leader can compare a reported capacity with the current sizes (see `retention.unfinished`).
"""

import shutil
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import structlog
from attrs import define, field, frozen

from dledger_py.broker.errors import DiskLow
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state.archive import Archive
from dledger_py.ledger.ledger import Ledger
from dledger_py.storage import FileSystem

log = structlog.get_logger()

# To prevent flapping, sends resume only when free space reaches this percentage of the floor.
RECOVERY_PERCENT: Final = 110

SAMPLE_INTERVAL_S: Final = 10
SAMPLES_MAX: Final = 360  # One hour
SAMPLES_MIN: Final = 12  # A shorter trend mostly shows the files that a member creates at startup.

CAPACITY_CHECKS: Final = 15
"""The capacity is the highest of this many checks, which outlast the file of a dropped chunk."""


class Capacity(NamedTuple):
    """The space that the log and the archive may take on a member's disk."""

    size_bytes: int
    node: str


UNKNOWN_CAPACITY: Final = Capacity(1 << 62, "")


@frozen(kw_only=True)
class DiskStatistics:
    """The free space at the last check, and the resulting state of the member."""

    free_bytes: int
    floor_bytes: int
    low_on_space: bool
    electable: bool


def growth_per_s(free_bytes: Sequence[int]) -> float | None:
    """Return how fast the disk fills, in bytes per second, or None if there are too few samples.

    Retention frees whole segments, so the free space of a disk that is not filling still rises and
    falls. Comparing the lowest values of the two halves of the period ignores that.
    """
    if len(free_bytes) < SAMPLES_MIN:
        return None
    half = len(free_bytes) // 2
    decline = min(free_bytes[-2 * half : -half]) - min(free_bytes[-half:])
    return max(0, decline) / (half * SAMPLE_INTERVAL_S)


@define(eq=False)
class DiskMonitor:
    """Compares the free disk space with the thresholds whenever `check` is called."""

    settings: LiveSettings
    files: FileSystem
    ledger: Ledger
    archive: Archive
    other_capacities: Mapping[str, int] = field(factory=dict)
    """The capacities of the members that responded to the leader's last survey."""
    _capacities: deque[int] = field(factory=lambda: deque(maxlen=CAPACITY_CHECKS))
    _free_bytes: int = 0
    low_on_space: bool = False
    _electable: bool = True
    _checks: int = 0
    _samples: deque[int] = field(factory=lambda: deque(maxlen=SAMPLES_MAX))

    @property
    def floor_bytes(self) -> int:
        """The free space, in bytes, below which sends are rejected."""
        return self.settings.config.disk_floor_bytes

    def admit(self) -> None:
        """Check that messages may be stored. **Raises** `DiskLow` if the disk is nearly full."""
        if self.low_on_space:
            raise DiskLow(self._free_bytes, self.floor_bytes)

    def statistics(self) -> DiskStatistics:
        return DiskStatistics(
            free_bytes=self._free_bytes,
            floor_bytes=self.floor_bytes,
            low_on_space=self.low_on_space,
            electable=self._electable,
        )

    def growth_per_s(self) -> float | None:
        """Return how fast the disk fills, in bytes per second, or None if that is not known yet."""
        return growth_per_s(list(self._samples))

    def used_bytes(self) -> int:
        """Return the size of the log and of the archive's files."""
        return self.ledger.committed_position - self.ledger.first_position + self.archive.disk_bytes

    def capacity_bytes(self) -> int | None:
        """Return this member's capacity, or None if it has only just started."""
        return max(self._capacities) if len(self._capacities) == CAPACITY_CHECKS else None

    def smallest_capacity(self) -> Capacity:
        """Return the capacity of the member with the least room. Only the leader knows them all."""
        sizes = {**self.other_capacities, self.settings.config.node: self.capacity_bytes()}
        known = (Capacity(size, node) for node, size in sizes.items() if size is not None)
        return min(known, default=UNKNOWN_CAPACITY)

    def used_share(self) -> float:
        """Return the share of the smallest capacity that is in use, at most 1.

        With `group_count`, it includes the other groups, or many small ones would warn too late.
        """
        config, used_bytes, others_bytes = self.settings.config, self.used_bytes(), 0
        if config.group_count > 1:
            with suppress(OSError):
                rest_bytes = max(0, shutil.disk_usage(config.data_dir).used - used_bytes)
                others_bytes = min(rest_bytes, (config.group_count - 1) * used_bytes)
        capacity_bytes = self.smallest_capacity().size_bytes + others_bytes
        return min(1.0, (used_bytes + others_bytes) / max(1, capacity_bytes))

    def check(self) -> None:
        """Check the free space and update the state. Call this about once per second.

        **Raises** `OSError` if the free space cannot be determined.
        """
        free_bytes = self._free_bytes = self.files.free_bytes(str(self.settings.config.data_dir))
        if self._checks % SAMPLE_INTERVAL_S == 0:
            self._samples.append(free_bytes)
        self._checks += 1
        floor_bytes = self.floor_bytes
        self._capacities.append(self.used_bytes() + free_bytes - 2 * floor_bytes)
        percent = RECOVERY_PERCENT if self.low_on_space else 100
        low_on_space = free_bytes * 100 < floor_bytes * percent
        if low_on_space != self.low_on_space:
            self.low_on_space = low_on_space
            if low_on_space:
                log.warning("disk.ran_low", free_bytes=free_bytes, floor_bytes=floor_bytes)
            else:
                log.info("disk.recovered", free_bytes=free_bytes, floor_bytes=floor_bytes)
        electable = free_bytes >= (floor_bytes // 2 if self._electable else floor_bytes)
        if electable != self._electable:
            self._electable = electable
            self.ledger.set_electable(electable)
