"""Names the broker groups that keep expired transactions. This module does no I/O."""

from collections.abc import Sequence

from dledger_py.admin.records import MemberState
from dledger_py.admin.requests.membership import by_group, leader_among
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.remoting.commands.transactions import EXPIRED_COUNT_KEY


def expired_transaction_findings(members: Sequence[MemberState]) -> list[Finding]:
    """Return only notes, because nothing is lost, and a rollout must be able to continue."""
    leaders = filter(None, map(leader_among, by_group(members).values()))
    return [
        Finding(
            severity=Severity.NOTE,
            about="group",
            text=f"{leader.broker_name} keeps {count:,} expired transaction{'s' * (count != 1)} "
            "undelivered; run dledger admin expiredTransactions, and then resumeTransaction or "
            "discardTransactions",
            broker_name=leader.broker_name,
        )
        for leader in leaders
        if (count := leader.index(EXPIRED_COUNT_KEY))
    ]
