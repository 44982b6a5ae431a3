"""Decides which tags a consumer group must not skip, and records them in the log.

SQL92 filters are recorded like tags (see `filter_terms`), and so is the kind of consumer that had a
topic first (see `active_consumers`).

The leader writes when a tag gets its first subscriber, when it loses its last one, and when it has
expired. A group whose consumers stay connected causes no writes. Each change is reported to the
other broker groups, which may never see the subscriber.

See also: docs/decisions/worker-consumers.md.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import Final

from attrs import define, field

from dledger_py.broker.clients.active_consumers import first_kinds
from dledger_py.broker.clients.client_table import RECONNECT_GRACE_MS, ClientTable
from dledger_py.broker.clients.filter_terms import SQL_LENGTH_MAX, SQL_PREFIX, is_tag, is_term
from dledger_py.broker.clients.subscriptions import Consumer, TopicTag
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.tags import RecordTags
from dledger_py.broker.state.feature_level import FILTERS_IN_FORCE
from dledger_py.broker.state.group_tags import REMOVED, SUBSCRIBED, TagRow
from dledger_py.broker.state.tables import Tables
from dledger_py.limits import ReachedLimits

IN_FORCE_MS: Final = 300_000
"""How long a group's tags stay in force after their last subscriber was seen.

This is enough for a restart. A removed tag can make a queue wait for this long.
"""

EXTENSION_MS_MIN: Final = 10_000
"""A tag from another broker group is recorded again only if that extends it by this much."""

TAG_LENGTH_MAX: Final = 255  # Longer tags are not recorded, which bounds the size of the table.
ROWS_PER_ENTRY_MAX: Final = 200  # With maximum-length names, a full entry is below 1 MB.


@define(eq=False)
class TagsInForce:
    """Combines the recorded tags with those of the connected consumers."""

    _state: Tables
    _clients: ClientTable
    _proposer: Proposer
    _limits: ReachedLimits
    _now_ms: Callable[[], int]
    _leads: Callable[[], bool]
    _grace_end_ms: int = field(default=0, init=False)
    """No recorded tag expires before this time, so that consumers can reach a new leader."""

    def of(self, group: str, topic: str, now_ms: int) -> dict[str, int]:
        """Return until when each tag is in force. That time may have passed."""
        entries = self.entries(group, topic, now_ms)
        return {entry: until_ms for entry, until_ms in entries.items() if is_tag(entry)}

    def terms(self, group: str, topic: str, *, asker: Consumer | None = None) -> Set[str]:
        """Return the terms of all filters that are in force for a topic.

        If `asker` is the group's only consumer, its request replaces its heartbeat.
        """
        terms = self._recorded_terms(group, topic)
        consumers = self._clients.consumer_group(group)
        if consumers is None or (asker is not None and len(consumers.clients) == 1):
            return terms
        return terms | consumers.consumer_subscriptions.terms(topic)

    def _recorded_terms(self, group: str, topic: str) -> Set[str]:
        if not self._state.group_tags.of(group, topic):
            return frozenset()
        now_ms = self._now_ms()
        entries = self.entries(group, topic, now_ms)
        return {entry for entry, until in entries.items() if until > now_ms and is_term(entry)}

    def entries(self, group: str, topic: str, now_ms: int) -> dict[str, int]:
        """Like `of`, but include the entries that are not tags."""
        latest_ms = now_ms + IN_FORCE_MS
        tags = {
            tag: min(max(until_ms, self._grace_end_ms), latest_ms)
            for tag, until_ms in self._state.group_tags.of(group, topic).items()
        }
        consumers = self._clients.consumer_group(group)
        if consumers is not None and consumers.consumer_subscriptions.differ_in(topic):
            tags |= dict.fromkeys(sorted(consumers.consumer_subscriptions.terms(topic)), latest_ms)
        return tags

    def role_changed(self) -> None:
        """Start the grace period if this member has become the leader."""
        self._grace_end_ms = self._now_ms() + RECONNECT_GRACE_MS if self._leads() else 0

    def update(self, groups: Iterable[str]) -> None:
        """Record the tags of these groups that have gained or lost subscribers, or have expired."""
        self._propose(row for group in groups for row in self._changes(group))

    def update_all(self) -> None:
        """Call `update` for every group."""
        connected = (group.name for group in self._clients.consumer_groups())
        self.update(sorted({*connected, *self._state.group_tags.by_group}))

    def keep(self, group: str, topic: str, tags: Mapping[str, int]) -> None:
        """Record the tags of another broker group, which it has reported or a pop has carried."""
        now_ms = self._now_ms()
        known = self.entries(group, topic, now_ms)
        rows = (
            TagRow(group, topic, tag, min(until_ms, now_ms + IN_FORCE_MS))
            for tag, until_ms in tags.items()
            if until_ms > now_ms
        )
        self._propose(
            row for row in rows if row.until_ms >= known.get(row.tag, 0) + EXTENSION_MS_MIN
        )

    def _changes(self, group: str) -> Iterator[TagRow]:
        now_ms, recorded = self._now_ms(), self._state.group_tags
        subscribed = self._subscribed(group)
        for topic, tag in sorted(subscribed):
            if recorded.of(group, topic).get(tag) != SUBSCRIBED:
                yield TagRow(group, topic, tag, SUBSCRIBED)
        for row in recorded.rows_of(group):
            if (row.topic, row.tag) in subscribed:
                continue
            if row.until_ms == SUBSCRIBED:
                yield row._replace(until_ms=now_ms + IN_FORCE_MS)
            elif max(row.until_ms, self._grace_end_ms) <= now_ms:
                yield row._replace(until_ms=REMOVED)

    def _subscribed(self, group: str) -> set[TopicTag]:
        """Return the entries that the connected consumers keep in force."""
        if (consumers := self._clients.consumer_group(group)) is None:
            return set()
        entries = consumers.consumer_subscriptions.tags_to_record()
        if self._state.feature_level.has(FILTERS_IN_FORCE):
            return entries | first_kinds(self._state, consumers).items()
        return {(topic, entry) for topic, entry in entries if is_tag(entry)}

    def _propose(self, rows: Iterator[TagRow]) -> None:
        if not self._leads():
            return
        fitting = list(filter(self._fits, rows))

        def on_recorded(_reply: object) -> None:
            self._proposer.report_again(sorted({row.topic for row in fitting}))
            self.update(sorted({row.group for row in fitting}))  # Consumers may have come or gone.

        for start in range(0, len(fitting), ROWS_PER_ENTRY_MAX):
            end = start + ROWS_PER_ENTRY_MAX
            command = RecordTags(stamped_ms=self._now_ms(), rows=tuple(fitting[start:end]))
            if end < len(fitting):
                self._proposer.propose(command)
            else:  # `update_all` repeats a failed write.
                self._proposer.submit(encode_command(command), on_recorded, lambda _error: None)

    def _fits(self, row: TagRow) -> bool:
        length_max = TAG_LENGTH_MAX if is_tag(row.tag) else len(SQL_PREFIX) + SQL_LENGTH_MAX
        is_short = len(row.tag) <= length_max and len(row.topic) <= TAG_LENGTH_MAX
        if is_short and self._state.group_tags.has_room(row):
            return True
        self._limits.record("group_tags", f"group {row.group}")
        return False
