"""Decides whether a registration contains all topics or only those that have changed.

If the whole table were sent after each change, creating n topics would take O(n²) time. This
project's name servers therefore confirm in their response that they have the complete table, and
the next registration on that connection is partial. Apache's name servers and earlier releases
never confirm this, so they always receive the whole table. With `deleteTopicWithBrokerRegistration`
enabled, they would delete every topic missing from a partial registration.

Invariant: a full registration is sent if the last full one is at least one period old. This ensures
that a name server recovers a lost route, no matter how often topics change.

See also: `docs/decisions/partial-registrations.md`.
"""

import math
from collections.abc import Iterable

from attrs import define, field

from dledger_py.broker.state.topics import Topics
from dledger_py.broker.wire_records import topic_table_on_wire
from dledger_py.remoting.commands.registrations import RegisterBody


@define(eq=False)
class TopicUpdates:
    """Tracks the unsent topic changes for one name server connection."""

    topics: Topics
    period_s: float
    _changed_topics: set[str] = field(factory=set, init=False)
    _full_due_s: float = field(default=-math.inf, init=False)
    _is_partial: bool = field(default=False, init=False)

    def changed(self, names: Iterable[str] | None) -> None:
        """Record that topics were created, updated or deleted. None forces a full registration."""
        if names is None:
            self._full_due_s = -math.inf
        else:
            self._changed_topics.update(names)

    def next_body(self, term: int, now_s: float) -> RegisterBody:
        """Return the body of the next registration."""
        changed, self._changed_topics = tuple(sorted(self._changed_topics)), set()
        self._is_partial = now_s < self._full_due_s
        if not self._is_partial:
            self._full_due_s = now_s + self.period_s
            table = topic_table_on_wire(self.topics, term)
            return RegisterBody(topic_config_serialize_wrapper=table)
        existing = {name: config for name in changed if (config := self.topics.get(name))}
        table = topic_table_on_wire(Topics(self.topics.data_version, existing), term)
        return RegisterBody(topic_config_serialize_wrapper=table, changed_topics=changed)

    def responded(self, *, has_all_topics: bool) -> bool:
        """Record the name server's response.

        Return False if the name server ignored a partial registration. In that case, a full
        registration must follow immediately.
        """
        if not has_all_topics:
            self._full_due_s = -math.inf
        return has_all_topics or not self._is_partial
