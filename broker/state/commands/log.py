"""Commands that affect the whole log: trimming it, and raising its feature level."""

from collections.abc import Iterable
from typing import Final

from attrs import frozen

from dledger_py.broker.state.commands.pops import trim_pops
from dledger_py.broker.state.effects import (
    DropEntries,
    Effect,
    GapsEnabled,
    PeersEnabled,
    TopicsChanged,
    TrimQueues,
)
from dledger_py.broker.state.errors import UnknownLevel
from dledger_py.broker.state.feature_level import (
    ADOPTION,
    ARCHIVE,
    FIRST,
    GAPS,
    HIGHEST,
    PEERS,
    TOPIC_GUARDS,
)
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.retention_rules import rule_sources, without_ignored_rules
from dledger_py.broker.state.rule_changes import ALL_TOPICS
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

QueueStart = tuple[str, int, int]
"""(topic, queue id, first offset that is retained)."""

_RULE_CHANGED: Final = Declined(
    reason=Reason.OUTDATED, detail="a retention rule has changed since the deletion was planned"
)


@frozen(kw_only=True)
class TrimLog:
    """Delete the log entries up to `index`. The deleted entries end at `position`.

    `queues` lists the new first offset of each queue, as determined by the leader. A long list is
    split across several commands. Only the last command has a nonzero `index`.

    The command is declined once a topic has been given a rule, because it was planned without one.
    """

    stamped_ms: int
    index: int
    position: int
    queues: tuple[QueueStart, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        return Applied(_RULE_CHANGED) if tables.archive.rules_version else self.trim(tables)

    def trim(self, tables: Tables) -> Applied:
        """Trim without checking the rules."""
        effects: list[Effect] = []
        if trimmed_queues := tables.queues.trim(self.queues):
            effects.append(TrimQueues(trimmed_queues))
            effects += trim_pops(tables, [start[:2] for start in trimmed_queues])
        if self.index > 0:
            tables.declined_puts.trim(tables.log_losses.position_of(self.position))
            effects.append(DropEntries(self.index))
        return Applied(Done(changed=bool(effects)), effects)


def outdated_rules(tables: Tables, rules_version: int, topics: Iterable[str]) -> Declined | None:
    """Decline a deletion in these topics if it was planned under other rules.

    Below feature level 7, a change in any topic counts. See `Archive.rules_version`.
    """
    if rules_version == tables.archive.rules_version:
        return None
    if not tables.feature_level.has(TOPIC_GUARDS):
        return _RULE_CHANGED
    sources = (source for topic in set(topics) for source in rule_sources(tables, topic))
    version_of = tables.archive.rule_changes.version_of
    return _RULE_CHANGED if any(version_of(source) > rules_version for source in sources) else None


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
        effects: list[Effect] = []
        if not tables.feature_level.has(ARCHIVE) and self.level >= ARCHIVE:
            cleared = tables.topics.put(without_ignored_rules(tables.topics), self.stamped_ms)
            effects += [TopicsChanged(tuple(sorted(cleared)))] if cleared else []
        if not tables.feature_level.has(GAPS) and self.level >= GAPS:
            effects.append(GapsEnabled())
        if not tables.feature_level.has(TOPIC_GUARDS) and self.level >= TOPIC_GUARDS:
            tables.archive.rule_changes.put(tables.archive.rules_version, ALL_TOPICS)
        if not tables.feature_level.has(PEERS) and self.level >= PEERS:
            effects.append(PeersEnabled())
        if _is_new(tables) and self.level >= ADOPTION:
            tables.adoption.founded_ms, tables.adoption.is_pending = self.stamped_ms, True
        tables.feature_level.number = self.level
        tables.moves.compact_recalls()
        return Applied(Done(changed=True), effects)


def _is_new(tables: Tables) -> bool:
    """Check whether a group is being founded. Its log may start with a loss, which raises it."""
    level, has_had_topics = tables.feature_level.number, tables.topics.data_version.timestamp_ms > 0
    starts_with_loss = level == GAPS and tables.queues.lowest_new_offset > 0 and not has_had_topics
    return level == FIRST or starts_with_loss
