"""Records that consumer groups have become idle, or are in use again. This requires level 9."""

from attrs import frozen

from dledger_py.broker.state.feature_level import IDLE_GROUPS
from dledger_py.broker.state.replies import Done
from dledger_py.broker.state.retention_rules import record_rule_change
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordGroupUse:
    """Record which groups have no consumer, and which have one. An idle group keeps its time."""

    stamped_ms: int
    idle: tuple[str, ...] = ()
    used: tuple[str, ...] = ()

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(IDLE_GROUPS):
            return Applied(Done(changed=False))
        for group in self.idle:
            if group in tables.groups:
                tables.idle_groups.since_ms.setdefault(group, self.stamped_ms)
        for group in self.used:
            end_idleness(tables, group)
        return Applied(Done(changed=True))


def end_idleness(tables: Tables, group: str) -> None:
    """Record that a group is in use, and invalidate the deletions that were planned without it."""
    if tables.idle_groups.since_ms.pop(group, None) is not None:
        for topic in sorted(tables.subscribed_topics(group)):
            record_rule_change(tables, topic)
