"""Keeps the elections and outages that the console has seen.

Members hold their events only in memory, and the leader alone reports an outage. Its restart would
therefore remove the outages of the other members from the timeline.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from attrs import define, field

from dledger_py.admin import Event, MemberState
from dledger_py.admin.broker_groups.members import merged_events

KEY_PREFIXES: Final = ("leader.", "member.", "site.")
EVENTS_MAX: Final = 1_000  # This is the limit for each broker group.

BREAK_MS_MIN: Final = 30_000
"""After this long without an update, the console may have missed events."""


@define(eq=False)
class Timeline:
    """The events of one broker group, oldest first."""

    events: tuple[Event, ...] = field(default=(), init=False)
    complete_since_ms: int = field(default=0, init=False)
    """When a former leader last started without the console watching. Its reports are lost."""
    _updated_ms: float = field(default=-inf, init=False)

    def update(
        self, events: Iterable[Event], members: Iterable[MemberState], now_ms: float
    ) -> None:
        """Add the events that the members report now."""
        wanted = (event for event in events if event.key.startswith(KEY_PREFIXES))
        self.events = merged_events((*self.events, *wanted))[-EVENTS_MAX:]
        if now_ms - self._updated_ms >= BREAK_MS_MIN:
            starts_ms = (self._start_after_leading(member) for member in members)
            if (started_ms := max(starts_ms, default=0)) > self._updated_ms:
                self.complete_since_ms = started_ms
        self._updated_ms = now_ms

    def _start_after_leading(self, member: MemberState) -> int:
        """Return when a member started, or 0 unless it is known to have been the leader before."""
        started_ms = member.index("bootTimestamp") or 0
        has_led = any(
            (event.key, event.subject) == ("leader.elected", member.node)
            and event.at_ms < started_ms
            for event in self.events
        )
        return started_ms if has_led else 0
