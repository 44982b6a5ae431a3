"""Decides whether an overdue call is merely waiting for a slow link. This module does no I/O.

A transfer *makes progress* when part of a frame arrives, or when the server reports that it has
received part of one (see `remoting.wire.progress`). Every call on the connection may be queued
behind that transfer, so its timeout counts from the last progress.

A connection delivers in order. Once the server has responded to a request that was sent after a
call became overdue, the link no longer explains that call's delay, and its timeout is extended for
the last time. A lost call therefore also ends on a connection that is always busy.
"""

from collections.abc import Container
from math import inf
from typing import Final

from attrs import define, field

from dledger_py.client.transport.pending_call import Timed

STALL_S_MAX: Final = 2.0
"""How long a transfer may stall before an overdue call times out."""


@define(eq=False)
class Transfers:
    """The progress of one connection."""

    progress_at: float = -inf
    answered_until: float = -inf
    """When the latest request that has received a response was sent."""
    _first_due: dict[int, float] = field(factory=dict)

    def extend(self, opaque: int, call: Timed) -> None:
        """Postpone an overdue call's timeout as far as the progress justifies."""
        first_due = self._first_due.setdefault(opaque, call.due)
        stall_s = min(first_due - call.sent_at, STALL_S_MAX)
        call.due = max(call.due, min(self.progress_at + stall_s, call.deadline))
        if self.answered_until > first_due:
            call.deadline = call.due

    def keep_only(self, pending: Container[int]) -> None:
        """Forget the calls that have ended."""
        self._first_due = {key: due for key, due in self._first_due.items() if key in pending}
