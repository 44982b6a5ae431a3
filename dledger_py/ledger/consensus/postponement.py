"""Decides when a follower may postpone applying committed entries. This module does no I/O.

While a follower receives small appends and no request waits for its state, it applies the entries
in groups, which halves their cost. The driver also ends a group after `POSTPONED_TICKS_MAX` ticks,
when the role changes, and before the state is read.
"""

from collections.abc import Callable
from typing import Final

from attrs import define, field

POSTPONED_ENTRIES_MAX: Final = 8
POSTPONED_TICKS_MAX: Final = 3
POSTPONED_APPEND_BYTES_MAX: Final = 16 << 10


@define(eq=False)
class Postponement:
    """Whether committed entries are being held back."""

    _is_state_awaited: Callable[[], bool]
    is_active: bool = field(default=False, init=False)

    def review(self, is_from_leader: bool, append_bytes: int, unapplied_entries: int) -> None:
        """Start, continue or end the postponement, because an append has arrived."""
        self.is_active = (
            is_from_leader
            and 0 < append_bytes <= POSTPONED_APPEND_BYTES_MAX
            and unapplied_entries < POSTPONED_ENTRIES_MAX
            and not self._is_state_awaited()
        )

    def end(self) -> None:
        self.is_active = False
