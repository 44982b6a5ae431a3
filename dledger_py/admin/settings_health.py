"""Reports the problems that members have with their broker group's settings. It does no I/O."""

from collections.abc import Sequence
from typing import Final

from dledger_py.admin.records import MemberState
from dledger_py.monitoring.health import Finding, Severity

_SEVERITIES: Final = {"settingsProblems": Severity.DEGRADED, "settingsNotes": Severity.NOTE}


def settings_findings(members: Sequence[MemberState]) -> list[Finding]:
    """Return what the members report, and the settings that a change of site would change."""
    return [
        Finding(
            severity=severity,
            about="settings",
            text=f"{member.node} of {member.broker_name}{text}",
            broker_name=member.broker_name,
            node=member.node,
            address=member.address,
        )
        for member in members
        for severity, text in _problems_of(member)
    ]


def _problems_of(member: MemberState) -> list[tuple[Severity, str]]:
    problems = [
        (severity, f": {text}")
        for key, severity in _SEVERITIES.items()
        for text in member.runtime.get(key, "").split(" | ")
        if text
    ]
    if (lag := member.standby_lag) and lag.different_settings:
        text = (
            f", a standby member, differs from its leader in {', '.join(lag.different_settings)}; "
            "use the same settings at both sites"
        )
        problems.append((Severity.NOTE, text))  # A rollout must be able to continue.
    return problems
