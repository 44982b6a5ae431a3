"""Merges the events of several members into one history. This module does no I/O."""

from collections.abc import Iterable
from operator import attrgetter

from dledger_py.remoting.commands.events import Event


def merged_events(events: Iterable[Event]) -> tuple[Event, ...]:
    """Return the events, oldest first.

    If several members reported the same leader change, only the earliest report is kept.
    """
    earliest_reports: dict[object, Event] = {}
    for event in sorted(events, key=attrgetter("at_ms")):
        is_leader_event = event.key.startswith("leader.")
        earliest_reports.setdefault(
            (event.broker_name, event.key, event.term) if is_leader_event else event, event
        )
    return tuple(earliest_reports.values())
