"""Reports the chores that keep crashing on members and name servers. This module does no I/O."""

from collections.abc import Sequence
from typing import Final

from attrs import evolve

from dledger_py.admin.records import MemberState, NameServerState
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.remoting.commands.tasks import TaskState, failing_chores_in

CHORE_SUBJECT: Final = "chore"
"""The subject of these findings. They do not forbid a restart, which may be the remedy."""


def chore_findings(
    name_servers: Sequence[NameServerState], members: Sequence[MemberState]
) -> list[Finding]:
    """Return one finding for each failing chore."""
    findings = [
        evolve(
            _finding(chore, f"{member.node} of {member.broker_name}", member.address),
            broker_name=member.broker_name,
            node=member.node,
        )
        for member in members
        for chore in failing_chores_in(member.runtime)
    ]
    return findings + [
        _finding(chore, f"name server {server.address}", server.address)
        for server in name_servers
        for chore in failing_chores_in(server.settings)
    ]


def _finding(chore: TaskState, server: str, address: str) -> Finding:
    return Finding(
        severity=Severity.DEGRADED,
        about=CHORE_SUBJECT,
        text=f"the task {chore.path!r} keeps crashing on {server}, most recently with "
        f"{chore.last_error}; find the cause under actor.crashed in that server's log, and "
        "restart the server if the crashes continue",
        address=address,
    )
