"""Rejects messages while the disk is nearly full, because a failed write would stop the process.

There are two thresholds. Both are expressed in bytes of free space, because a fixed percentage
would reserve too much on a large disk and too little on a small one.

- Below `disk_floor_bytes`, the member rejects sends with an explanatory remark. It still serves
  reads, offset commits and administrative changes, so that consumers can catch up.
- Below half that value, the member also gives up leadership and does not stand for election.

The member recovers automatically once the free space exceeds the threshold by a small margin. If
the disk fills up anyway, the member stops at the first failed write.
"""

from typing import Final

import structlog
from attrs import define, frozen

from dledger_py.broker.errors import DiskLow
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.ledger.ledger import Ledger
from dledger_py.storage import FileSystem

log = structlog.get_logger()

# To prevent flapping, sends resume only when free space reaches this percentage of the floor.
RECOVERY_PERCENT: Final = 110


@frozen(kw_only=True)
class DiskStatistics:
    """The free space at the last check, and the resulting state of the member."""

    free_bytes: int
    floor_bytes: int
    low_on_space: bool
    electable: bool


@define(eq=False)
class DiskMonitor:
    """Compares the free disk space with the thresholds whenever `check` is called."""

    settings: LiveSettings
    files: FileSystem
    ledger: Ledger
    _free_bytes: int = 0
    low_on_space: bool = False
    _electable: bool = True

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

    def check(self) -> None:
        """Check the free space and update the state. Call this about once per second.

        **Raises** `OSError` if the free space cannot be determined.
        """
        free_bytes = self._free_bytes = self.files.free_bytes(str(self.settings.config.data_dir))
        floor_bytes = self.floor_bytes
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
