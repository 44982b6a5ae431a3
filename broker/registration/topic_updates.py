"""Decides which topics a registration carries: all of them, or only those that have changed.

Sending the whole table after each change would make the creation of n topics cost n² steps. A name
server of this project therefore says in its response that it holds the complete table, and the next
registration on that connection is partial. Apache's name servers and earlier releases never say so.
They always get the whole table, because with `deleteTopicWithBrokerRegistration` they would delete
every topic that a registration leaves out.

Invariant: a registration is complete if the last complete one is a period old, so a name server
that has lost a route gets it back however often topics change.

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
    """What one name server has not received yet over one connection."""

    topics: Topics
    period_s: float
    _changed: set[str] = field(factory=set, init=False)
    _complete_due_s: float = field(default=-math.inf, init=False)
    _is_partial: bool = field(default=False, init=False)

    def changed(self, names: Iterable[str] | None) -> None:
        """These topics were created, changed or deleted; None means that anything may differ."""
        if names is None:
            self._complete_due_s = -math.inf
        else:
            self._changed.update(names)

    def next_body(self, term: int, now_s: float) -> RegisterBody:
        """The body of the next registration."""
        changed, self._changed = tuple(sorted(self._changed)), set()
        self._is_partial = now_s < self._complete_due_s
        if not self._is_partial:
            self._complete_due_s = now_s + self.period_s
            table = topic_table_on_wire(self.topics, term)
            return RegisterBody(topic_config_serialize_wrapper=table)
        existing = {name: config for name in changed if (config := self.topics.get(name))}
        table = topic_table_on_wire(Topics(self.topics.data_version, existing), term)
        return RegisterBody(topic_config_serialize_wrapper=table, changed_topics=changed)

    def responded(self, *, has_all_topics: bool) -> bool:
        """Record the response. False if the name server has ignored a partial registration, so that
        a complete one has to follow immediately."""
        if not has_all_topics:
            self._complete_due_s = -math.inf
        return has_all_topics or not self._is_partial
