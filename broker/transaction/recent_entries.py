"""Keeps the newest entries with half messages in the leader's memory.

A verdict usually arrives within milliseconds of its half message. Reading the record from the log
would then cost more than everything else that the leader does for the verdict.

Invariants: Only applied entries are kept. Their bytes never change, so the copies stay valid when
the leader changes.
"""

from bisect import bisect_right
from typing import Final

from attrs import define, field

BYTES_MAX: Final = 2 * 1024 * 1024
"""The limit on the total size, which is enough for the entries of several replication rounds."""

ENTRIES_MAX: Final = 256
"""The limit on the number of entries, which keeps the removal of the oldest one cheap."""


@define(eq=False)
class RecentEntries:
    """The payloads of some applied entries, in log order."""

    _positions: list[int] = field(factory=list, init=False)
    _payloads: list[bytes] = field(factory=list, init=False)
    _bytes: int = field(default=0, init=False)

    def add(self, position: int, payload: bytes | memoryview) -> None:
        """Keep the payload at this log position, and drop the oldest ones that no longer fit."""
        if len(payload) > BYTES_MAX:
            return
        self._positions.append(position)
        self._payloads.append(bytes(payload))
        self._bytes += len(payload)
        while self._bytes > BYTES_MAX or len(self._positions) > ENTRIES_MAX:
            del self._positions[0]
            self._bytes -= len(self._payloads.pop(0))

    def read(self, position: int, size: int) -> bytes | None:
        """Return these bytes of the log, or None if they are not within a kept payload."""
        index = bisect_right(self._positions, position) - 1
        if index < 0:
            return None
        offset = position - self._positions[index]
        data = self._payloads[index][offset : offset + size]
        return data if len(data) == size else None
