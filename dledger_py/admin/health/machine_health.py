"""Health checks for machines that run a process for each of several broker groups."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dledger_py.admin.records import MemberState
from dledger_py.client.errors import ClientError
from dledger_py.monitoring.health import Finding, Severity

if TYPE_CHECKING:
    from dledger_py.admin import Admin


def differing_group_counts(members: Sequence[MemberState]) -> list[Finding]:
    """Return a note for each broker group whose members have different values of `group_count`."""
    counts: dict[str, dict[str, str]] = {}
    for member in members:
        if count := member.runtime.get("groupCount"):
            counts.setdefault(member.broker_name, {})[member.node] = count
    texts = (
        ", ".join(f"{node}: {count}" for node, count in sorted(by_node.items()))
        for by_node in counts.values()
        if len(set(by_node.values())) > 1
    )
    return [
        Finding(
            severity=Severity.NOTE,
            about="settings",
            text=f"group_count differs between machines ({text}); raise it to the highest value",
        )
        for text in dict.fromkeys(texts)
    ]


async def survey_processes(
    admin: "Admin", addresses: Sequence[str]
) -> tuple[list[str], list[Finding]]:
    """Return the groups of which these processes are members, and a finding for each silent one."""
    groups, findings = [], []
    for address in addresses:
        try:
            (state,) = await admin.broker_status(broker_address=address)
        except ClientError as error:
            text = f"a process of this machine does not respond: {error}"
            findings.append(
                Finding(severity=Severity.UNAVAILABLE, about="member", text=text, address=address)
            )
        else:
            if state.table.get("raftLastIndex", "0") != "0":  # Otherwise it may be waiting.
                groups.append(state.table["brokerName"])
    return groups, findings
