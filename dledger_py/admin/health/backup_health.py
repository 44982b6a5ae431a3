"""Reports the broker groups whose backups have stopped. This module does no I/O."""

from collections.abc import Sequence
from typing import Final

from dledger_py.admin.records import MemberState
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.values.durations import rounded_duration

BACKUP_AGE_MAX_S: Final = 2 * 24 * 60 * 60
"""A daily backup may fail once. The alert DledgerBackupsStopped has the same limit."""


def backup_age_s(members: Sequence[MemberState]) -> int | None:
    """Return the age of the newest backup that a member of the broker group reports."""
    ages = (member.index("backupAgeSeconds") for member in members)
    return min((age for age in ages if age is not None), default=None)


def backup_findings(members: Sequence[MemberState]) -> list[Finding]:
    """Return only a note, because service is not affected, and a rollout must continue."""
    name, age_s = members[0].broker_name, backup_age_s(members)
    if age_s is not None and age_s > BACKUP_AGE_MAX_S:
        problem = f"{name} has had no backup for {rounded_duration(age_s)}"
    elif age_s is None and any("backupAgeSeconds" in member.runtime for member in members):
        problem = f"no backup of {name} has succeeded yet"
    else:
        return []
    text = f"{problem}; check the job that runs `dledger machine backup`"
    return [Finding(severity=Severity.NOTE, about="backup", text=text, broker_name=name)]
