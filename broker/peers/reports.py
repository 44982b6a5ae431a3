"""Builds the reports that a leader sends to one peer. This module does no I/O.

The first reports on a connection cover all topics, in the order of their names. Later ones contain
only the topics that have changed.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from attrs import define, evolve, field

from dledger_py.broker.state.change_times import GROUP, TOPIC
from dledger_py.broker.state.positions import subscription_times
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import PERM_WRITE, TopicConfig
from dledger_py.broker.wire_records import topic_on_wire
from dledger_py.remoting.commands.peers import PlannedTopic, ReportedTopic, Stage, TopicReport

ROWS_MAX: Final = 2_000
"""A report ends once it has this many topics and subscriptions. Its log entry is then below 300 kB.
"""
PLANS_MAX: Final = 100  # The receiver commits one entry for each plan before it responds.


@define(eq=False)
class Reports:
    """Tracks what one peer has not yet been told on the current connection."""

    _state: Tables
    _peer: str
    _is_shared: Callable[[str], bool]
    _changed: set[str] = field(factory=set, init=False)
    _next_name: str | None = field(default="", init=False)
    """Where the pass over all topics continues, or None if it is finished."""

    @property
    def is_due(self) -> bool:
        """Whether there is something to report."""
        return self._next_name is not None or bool(self._changed)

    def changed(self, topics: Iterable[str]) -> None:
        """Record that these topics, or their subscribers, have changed."""
        self._changed.update(filter(self._is_shared, topics))

    def next_report(self, now_ms: int) -> TopicReport:
        """Return the next report, and consider it sent."""
        first = self._next_name
        if first is None:
            candidates = iter(sorted(self._changed))
        else:
            all_names = filter(self._is_shared, self._state.topics.names())
            candidates = iter(sorted(name for name in all_names if name >= first))
        topics, planned, deleted = self._fill(candidates)
        self._changed.difference_update(topics, deleted)
        if first is not None:
            self._next_name = next(candidates, None)
        return TopicReport(
            now_ms=now_ms,
            is_last=not self.is_due,
            topics=topics,
            planned=tuple(planned),
            deleted=tuple(deleted),
            complete_from=first,
            complete_before=self._next_name or "",
            is_retiring=self._state.closure.stage != Stage.OPEN,
        )

    def _fill(
        self, candidates: Iterator[str]
    ) -> tuple[dict[str, ReportedTopic], list[PlannedTopic], list[str]]:
        """Consume as many names as fit in one report."""
        topics, planned, deleted, rows = {}, [], [], 0
        for name in candidates:
            rows += 1
            if (config := self._state.topics.get(name)) is None:
                deleted.append(name)
            else:
                topics[name] = topic = self._reported(config)
                rows += len(topic.subscribed_ms or ()) + len(topic.groups_changed_ms or ())
                rows += sum(map(len, (topic.tags_until_ms or {}).values()))
                if plan := self._planned(config):
                    planned.append(plan)
            if rows >= ROWS_MAX or len(planned) >= PLANS_MAX:
                break
        return topics, planned, deleted

    def _reported(self, config: TopicConfig) -> ReportedTopic:
        state = self._state
        is_hosted_there = config.name in state.peers.topics.get(self._peer, ())
        subscribed_ms = subscription_times(state, config.name) if is_hosted_there else None
        groups_changed_ms = {
            group: changed_ms
            for group in subscribed_ms or ()
            if (changed_ms := state.change_times.get(GROUP, group))
        }
        tags_until_ms = {
            group: dict(tags)
            for group in subscribed_ms or ()
            if (tags := state.group_tags.of(group, config.name))
        }
        return ReportedTopic(
            write_queues=state.closure.listed_queues(config),
            subscribed_ms=subscribed_ms,
            groups_changed_ms=groups_changed_ms or None,
            tags_until_ms=tags_until_ms or None,
            changed_ms=state.change_times.get(TOPIC, config.name),
        )

    def _planned(self, config: TopicConfig) -> PlannedTopic | None:
        plan = self._state.peers.plans.get(config.name)
        if plan is None or self._peer not in plan.peers:
            return None
        if row := self._state.peers.topics.get(self._peer, {}).get(config.name):
            count, perm = row.write_queues, config.perm | PERM_WRITE  # It had these queues before.
            config = evolve(config, read_queues=count, write_queues=count, perm=perm)
        return PlannedTopic(
            config=topic_on_wire(config),
            since_ms=plan.since_ms,
            is_automatic=plan.is_automatic,
            peers=plan.peers,
        )
