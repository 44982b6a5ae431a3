"""Refuses messages while the disk is nearly full, before a write fails and ends the process.

There are two limits in bytes, because a percentage of a large disk is a lot and of a small one
nothing:

    below `disk_floor_bytes`   the member refuses sends with a remark that says so; it still serves
                               reads, offsets and changes by operators, so that consumers catch up
    below half of it           the member also gives up leadership and does not stand for election

Each state ends by itself, at slightly more free space than it began with. A member whose disk is
full still stops at the failed write.
"""

from typing import Final

import structlog
from attrs import define, frozen

from dledger_py.broker.errors import DiskLow
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.ledger.ledger import Ledger
from dledger_py.storage import FileSystem

log = structlog.get_logger()

RELIEF_PERCENT: Final = 110  # of the floor, where sends are taken again, so that it does not flap


@frozen(kw_only=True)
class DiskStatistics:
    """The free space at the last check, and what follows from it."""

    free_bytes: int
    floor_bytes: int
    refusing: bool
    electable: bool


@define(eq=False)
class DiskMonitor:
    """Compares the free space with the limits when `look` is called."""

    settings: LiveSettings
    files: FileSystem
    ledger: Ledger
    _seen_bytes: int = 0
    refusing: bool = False
    _electable: bool = True

    @property
    def floor_bytes(self) -> int:
        """Free bytes below which sends are refused."""
        return self.settings.config.disk_floor_bytes

    def admit(self) -> None:
        """Raises: DiskLow while no message may be stored."""
        if self.refusing:
            raise DiskLow(self._seen_bytes, self.floor_bytes)

    def statistics(self) -> DiskStatistics:
        return DiskStatistics(
            free_bytes=self._seen_bytes,
            floor_bytes=self.floor_bytes,
            refusing=self.refusing,
            electable=self._electable,
        )

    def look(self) -> None:
        """Check the free space; called about once a second. Raises: OSError."""
        free = self._seen_bytes = self.files.free_bytes(str(self.settings.config.data_dir))
        floor_bytes = self.floor_bytes
        percent = RELIEF_PERCENT if self.refusing else 100
        refusing = free * 100 < floor_bytes * percent
        if refusing != self.refusing:
            self.refusing = refusing
            if refusing:
                log.warning("disk.ran_low", free_bytes=free, floor_bytes=floor_bytes)
            else:
                log.info("disk.recovered", free_bytes=free, floor_bytes=floor_bytes)
        electable = free >= (floor_bytes // 2 if self._electable else floor_bytes)
        if electable != self._electable:
            self._electable = electable
            self.ledger.set_electable(electable)
