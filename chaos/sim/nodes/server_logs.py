"""Reads the servers' logs as an operator would.

- W26: A server logs an error only if an injected fault explains it.

The reports of deleted messages become part of the applications' history.
"""

from collections.abc import Callable, Collection, Mapping
from traceback import format_exception
from typing import Any

import trio
from attrs import define, field

from chaos.checkers.delivery_events import Reported
from chaos.doubles.fault_injection import PowerCut
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.task_crashes import InjectedCrash, is_injected

_DISK_FAULTS = frozenset({"full disk", "shrinking disk", "write error", "sync error"})
_DAMAGE = frozenset({"corruption", "corruption while running"})

EXPLANATIONS: Mapping[str, frozenset[str]] = {
    "actor.stopped_the_process": _DISK_FAULTS,
    "log.corrupted": _DAMAGE,
    "archive.damage_found": frozenset(
        {
            "damaged chunk",
            "lost chunk",
            "ruined chunk",
            "chunk lost for good",
            "bucket errors",
            "bucket hangs",
        }
    ),
    "member.folder_unknown": frozenset({"empty"}),
    "registrar.name_taken": frozenset({"rebuilt site"}),
}
"""The kinds of fault that explain each error."""


@define(eq=False, kw_only=True)
class ServerLogs:
    """Receives every log event of a running server."""

    members: Collection[str]
    """The members whose reports concern the applications."""
    injected: Collection[str]
    """The kinds of fault that have occurred so far."""
    fail: Callable[[Violation], None]
    report: Callable[[Reported], None] = lambda _report: None
    _announced: dict[str, dict[tuple[str, str], int]] = field(factory=dict)
    """Each leader's latest announcements for which no report has followed, by topic and group."""

    def observe(self, source: str, level: str, event: Mapping[str, Any]) -> None:
        name = event.get("event", "")
        if level in ("error", "exception", "critical"):
            error = event.get("exc_info")
            if isinstance(error, BaseExceptionGroup) and error.split(PowerCut)[1] is None:
                return  # The disk has lost power, and the process is about to end.
            if is_injected(error) or InjectedCrash.__name__ in event.get("reason", ""):
                return
            if EXPLANATIONS.get(name, frozenset()).isdisjoint(self.injected):
                stack = format_exception(error) if isinstance(error, BaseException) else []
                text = f"W26: {source} logged an unexpected error: {dict(event)}\n{''.join(stack)}"
                self.fail(Violation(text))
        elif source not in self.members:
            return
        elif name == "retention.deleting_unread":
            announced = self._announced.setdefault(source, {})
            announced[event["topic"], event["group"]] = event["count_max"]
        elif name == "retention.deleted_unread":
            self._announced.get(source, {}).pop((event["topic"], event["subject"]), None)
            self._report(event["subject"], event["count"])
        elif name == "broker.role_changed":
            self.interrupted(source)

    def interrupted(self, member: str) -> None:
        """Count a leader's announcements as reports, because it cannot report their outcome."""
        for (_topic, group), count in self._announced.pop(member, {}).items():
            self._report(group, count)

    def _report(self, group: str, count: int) -> None:
        self.report(Reported(group=group, count=count, at_s=trio.current_time()))
