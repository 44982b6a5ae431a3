"""Commands that close this broker group to producers, and retire it. They require feature level 8.

Invariant: Neither starting nor ending a retirement changes the queue list of an ordered topic that
another group has.
"""

from attrs import evolve, frozen

from dledger_py.broker.state.change_times import CLOSURE
from dledger_py.broker.state.closure import DRAINED_MAX
from dledger_py.broker.state.effects import ClosureChanged
from dledger_py.broker.state.feature_level import PEERS, VERSIONS
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.commands.queue_lists import declares_order


@frozen(kw_only=True)
class SetClosed:
    """Close the broker group to producers, or reopen it, which also ends a retirement."""

    stamped_ms: int
    is_closed: bool

    def apply(self, tables: Tables, position: int) -> Applied:
        closure = tables.closure
        if closure.is_closed == self.is_closed or not tables.feature_level.has(PEERS):
            return _unchanged(tables, self.stamped_ms)
        if closure.stage == Stage.RETIRED:
            return _declined("the broker group has been retired")
        if closure.stage != Stage.OPEN:  # These topics have gained their queues in the meantime.
            shared = (topic for topic in _ordered(tables) if tables.peers.hosts(topic.name))
            tables.topics.put([evolve(topic, write_queues=0) for topic in shared], self.stamped_ms)
        closure.restore((self.is_closed, Stage.OPEN, ()))
        return _changed(tables, self.stamped_ms)


@frozen(kw_only=True)
class AdvanceRetirement:
    """Move to the next stage of the retirement, or replace the drained topics of a sealed group."""

    stamped_ms: int
    stage: int
    drained: tuple[str, ...] = ()
    messages_total: int = 0
    """The group becomes retired only if it has stored exactly this many messages."""

    def apply(self, tables: Tables, position: int) -> Applied:
        closure = tables.closure
        drained = self.drained[:DRAINED_MAX] if self.stage >= Stage.SEALED else ()
        is_repeated = (self.stage, frozenset(drained)) == (closure.stage, closure.drained)
        is_passed = self.stage < closure.stage or closure.stage == Stage.RETIRED
        if is_repeated or is_passed or not tables.feature_level.has(PEERS):
            return _unchanged(tables, self.stamped_ms)
        if self.stage > closure.stage + 1:
            return _declined("the broker group has been reopened")
        if closure.stage == Stage.OPEN and (ordered := _ordered(tables)):
            return _declined(f"ordered topic {ordered[0].name!r} has queues in the broker group")
        if closure.stage == Stage.OPEN and tables.resizes.paused:
            return _declined(f"topic {min(tables.resizes.paused)!r} is being resized")
        if self.stage == Stage.RETIRED and self.messages_total != tables.queues.messages_total:
            return _declined("the broker group has stored messages since it was inspected")
        closure.restore((True, self.stage, drained))
        return _changed(tables, self.stamped_ms)


def _ordered(tables: Tables) -> list[TopicConfig]:
    """Return the ordered topics that are configured to have keys here, sorted by name."""
    listed = (topic for _, topic in sorted(tables.topics.by_name.items()) if topic.listed_queues)
    return [topic for topic in listed if declares_order(topic.order, dict(topic.attributes))]


def _changed(tables: Tables, stamped_ms: int) -> Applied:
    # Name servers keep the permissions that they have unless the data version changes.
    tables.topics.data_version = tables.topics.data_version.next(stamped_ms)
    _record_decision(tables, stamped_ms)
    return Applied(Done(changed=True), [ClosureChanged()])


def _unchanged(tables: Tables, stamped_ms: int) -> Applied:
    _record_decision(tables, stamped_ms)
    return Applied(Done(changed=False))


def _record_decision(tables: Tables, stamped_ms: int) -> None:
    """Give the closure a new version, so that no earlier request can overrule this one."""
    if tables.feature_level.has(VERSIONS):
        tables.record_change(CLOSURE, "", stamped_ms)


def _declined(detail: str) -> Applied:
    return Applied(Declined(reason=Reason.OUTDATED, detail=detail))
