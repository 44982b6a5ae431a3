"""Reports the consumer groups whose consumers differ, and may therefore wait. It does no I/O."""

from collections.abc import Sequence

from dledger_py.admin.records import MemberState
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.remoting.commands.clients import WAITING_CONSUMERS_KEY


def waiting_consumers(members: Sequence[MemberState]) -> list[Finding]:
    """Return each reason that a leader reports once, even if several broker groups report it.

    They are notes, because one application's deployment must not stop a rollout of the brokers.
    """
    texts = (member.runtime.get(WAITING_CONSUMERS_KEY, "") for member in members)
    reasons = {reason for text in texts for reason in text.splitlines()}
    return [
        Finding(severity=Severity.NOTE, about="consumers", text=reason)
        for reason in sorted(reasons)
    ]
