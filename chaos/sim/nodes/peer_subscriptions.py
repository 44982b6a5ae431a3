"""Notices a subscription that one broker group could not report to the other before it stopped.

The other group may then treat the consumer group as new, which is an exception to "No silent skips"
in docs/reference/guarantees.md.
"""

from collections import defaultdict
from collections.abc import Callable
from math import inf

import trio
from attrs import define, field

from chaos.checkers.delivery_events import TakenForNew
from chaos.sim.nodes.members import FIRST_GROUP, SECOND_GROUP, Member

_Subscription = tuple[str, str]
"""A consumer group and a topic."""


@define(eq=False)
class PeerSubscriptions:
    """Observes when each of the two broker groups records and reports its subscriptions."""

    leader_of: Callable[[str], Member | None]
    record: Callable[[TakenForNew], None]
    _recorded_s: defaultdict[str, dict[_Subscription, float]] = field(
        factory=lambda: defaultdict(dict)
    )
    _reported_s: dict[str, float] = field(factory=dict)
    """When each broker group last knew that the other one had all its changes."""

    def observe(self, member: Member) -> None:
        """Look at a member that may have applied entries."""
        if member.broker is None or not member.leads:
            return
        own, now_s = member.config.broker_name, trio.current_time()
        other = SECOND_GROUP if own == FIRST_GROUP else FIRST_GROUP
        if member.broker.parts.peer_reporter.current.has_reported_to(other):
            self._reported_s[own] = now_s
        current, known = member.broker.context.state.subscribers.by_pair, self._recorded_s[own]
        if len(current) == len(known):
            return
        self._recorded_s[own] = {pair: known.get(pair, now_s) for pair in current}
        for group, topic in current:
            if (group, topic) not in known and self._stopped_before_report(other, (group, topic)):
                self.record(TakenForNew(group=group, broker=own, at_s=now_s))

    def _stopped_before_report(self, broker: str, subscription: _Subscription) -> bool:
        recorded_s = self._recorded_s[broker].get(subscription)
        return (
            recorded_s is not None
            and self._reported_s.get(broker, -inf) <= recorded_s
            and self.leader_of(broker) is None
        )
