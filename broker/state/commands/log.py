"""Commands that affect the whole log: trimming it, and raising its feature level."""

from attrs import frozen

from dledger_py.broker.state.commands.pops import trim_pops
from dledger_py.broker.state.effects import DropEntries, Effect, TrimQueues
from dledger_py.broker.state.errors import UnknownLevel
from dledger_py.broker.state.feature_level import FIRST, HIGHEST
from dledger_py.broker.state.replies import Done
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

QueueStart = tuple[str, int, int]
"""(topic, queue id, first offset that is retained)."""


@frozen(kw_only=True)
class TrimLog:
    """Delete the log entries up to `index`. The deleted entries end at `position`.

    `queues` lists the new first offset of each queue, as determined by the leader. A long list is
    split across several commands. Only the last command has a nonzero `index`.
    """

    stamped_ms: int
    index: int
    position: int
    queues: tuple[QueueStart, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects: list[Effect] = []
        if trimmed_queues := tables.queues.trim(self.queues):
            effects.append(TrimQueues(trimmed_queues))
            effects += trim_pops(tables, trimmed_queues)
        if self.index > 0:
            tables.declined_puts.trim(self.position)
            effects.append(DropEntries(self.index))
        return Applied(Done(changed=bool(effects)), effects)


@frozen(kw_only=True)
class RaiseFeatureLevel:
    """Switch to this feature level for all later entries. Every member must support the level."""

    stamped_ms: int
    level: int

    def apply(self, tables: Tables, position: int) -> Applied:
        if not FIRST <= self.level <= HIGHEST:
            raise UnknownLevel(self.level)
        if tables.feature_level.has(self.level):
            return Applied(Done(changed=False))
        tables.feature_level.number = self.level
        tables.moves.compact_recalls()
        return Applied(Done(changed=True))
