"""Decides whether a registration contains all topics or only those that have changed.

If the whole table were sent after each change, creating n topics would take O(n²) time. This
project's name servers therefore confirm in their response that they have the complete table, and
the next registration on that connection is partial. Apache's name servers never confirm this, so
they always receive the whole table. With `deleteTopicWithBrokerRegistration` enabled, they would
delete every topic missing from a partial registration.

A table that does not fit in one frame is sent in parts. All parts but the first are partial.

Invariant: a full registration is sent if the last full one is at least one period old. This ensures
that a name server recovers a lost route, no matter how often topics change.

A frame holds about 85,000 topics with short names. With `deleteTopicWithBrokerRegistration`, the
routes of a larger table are incomplete between its parts, and Apache's name server keeps only the
last part.
"""

import math
from collections.abc import Iterable

from attrs import define, evolve, field

from dledger_py.broker.state.config_tables import DataVersion
from dledger_py.broker.state.topics import Topics
from dledger_py.broker.wire_records import PAGE_ENTRIES, exceeds_frame, topic_table_on_wire
from dledger_py.remoting.commands.registrations import RegisterBody


@define(eq=False)
class TopicUpdates:
    """Tracks the unsent topic changes for one name server connection."""

    topics: Topics
    period_s: float
    _changed_topics: set[str] = field(factory=set, init=False)
    _full_due_s: float = field(default=-math.inf, init=False)
    _is_partial: bool = field(default=False, init=False)
    _unsent: list[str] = field(factory=list, init=False)
    """The topics that remain of a table that is sent in parts."""
    _registered: tuple[DataVersion, int] | None = field(default=None, init=False)
    """The data version and the term of the latest complete registration."""

    def changed(self, names: Iterable[str] | None) -> None:
        """Record that topics were created, updated or deleted. None forces a full registration."""
        if names is None:
            self._full_due_s, self._unsent, self._registered = -math.inf, [], None
        else:
            self._changed_topics.update(names)

    def next_body(self, term: int, now_s: float, placement_bytes: int = 0) -> RegisterBody:
        """Return the body of the next registration, with room for each topic's placement."""
        changed, self._changed_topics = sorted(self._changed_topics), set()
        is_due = now_s >= self._full_due_s or len(changed) > PAGE_ENTRIES
        self._is_partial = not (is_due or self._unsent)
        if is_due and not self._unsent:
            self._full_due_s = now_s + self.period_s
            topics = self.topics
            if exceeds_frame(topics, placement_bytes):
                self._unsent = list(topics.by_name)
                topics = self._select(self._next_part(), term)
            else:
                self._registered = topics.data_version, term
            return RegisterBody(topic_config_serialize_wrapper=topic_table_on_wire(topics, term))
        changed += self._next_part()
        table = topic_table_on_wire(self._select(changed, term), term)
        return RegisterBody(topic_config_serialize_wrapper=table, changed_topics=tuple(changed))

    def _next_part(self) -> list[str]:
        part, self._unsent = self._unsent[:PAGE_ENTRIES], self._unsent[PAGE_ENTRIES:]
        return part

    def _select(self, names: Iterable[str], term: int) -> Topics:
        """Return those of the topics that exist, with the data version to register."""
        version = self.topics.data_version
        if not self._unsent:
            self._registered = version, term
        elif self._registered != (version, term):
            # Name servers keep a topic's old settings unless each part has a different version.
            version = evolve(version, timestamp_ms=version.timestamp_ms - len(self._unsent))
        return Topics(
            version, {name: config for name in names if (config := self.topics.get(name))}
        )

    def responded(self, *, has_all_topics: bool) -> bool:
        """Record the name server's response.

        Return False if another registration must follow immediately, because a part remains or
        because the name server ignored a partial registration.
        """
        if not has_all_topics and self._is_partial:
            self.changed(None)
            return False
        if not has_all_topics:
            self._full_due_s = -math.inf
        return not self._unsent
