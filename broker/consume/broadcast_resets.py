"""Removes the offsets that a reset has given to a group whose consumers keep their own.

A reset reaches its consumers through the group's offsets. Broadcasting consumers never move those,
so the offsets would make the topic keep every later message.

Invariant: Only a reset that created a group's first offsets in a topic is undone, so no clustering
consumer loses its position. A new leader does not know these resets, and leaves their offsets.
"""

from collections.abc import Callable
from typing import Final

from attrs import define, field

from dledger_py.broker.clients.client_table import ClientTable
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.commands.offsets import Unsubscribe
from dledger_py.broker.state.tables import Tables

RESETS_MAX: Final = 1_000  # The oldest is forgotten, because a reset can stay pending for ever.


@define(eq=False)
class BroadcastResets:
    """Remembers this leader's resets of groups that did not read the topic before."""

    _state: Tables
    _clients: ClientTable
    _proposer: Proposer
    _now_ms: Callable[[], int]
    _stamps_ms: dict[tuple[str, str], int] = field(factory=dict, init=False)
    """The time of each reset, by group and topic."""

    def reset_proposed(self, group: str, topic: str, stamped_ms: int) -> None:
        self._stamps_ms.pop((group, topic), None)
        if not (self._state.offsets.of_topic(group, topic) or self._has_subscribed(group, topic)):
            self._stamps_ms[group, topic] = stamped_ms
            if len(self._stamps_ms) > RESETS_MAX:
                del self._stamps_ms[next(iter(self._stamps_ms))]

    def reset_ended(self, group: str, topic: str, stamped_ms: int) -> None:
        """Unsubscribe a group whose broadcasting consumers have followed a reset in all queues."""
        if self._stamps_ms.get((group, topic)) != stamped_ms:
            return
        queue_ids = self._state.offsets.of_topic(group, topic)
        if any(self._state.resets.get(group, topic, queue_id) for queue_id in queue_ids):
            return
        del self._stamps_ms[group, topic]
        online = self._clients.consumer_group(group)
        only_broadcasts = online is not None and online.broadcasting_ids and not online.is_mixed
        if only_broadcasts and not self._has_subscribed(group, topic):
            self._proposer.propose(Unsubscribe(stamped_ms=self._now_ms(), group=group, topic=topic))

    def _has_subscribed(self, group: str, topic: str) -> bool:
        """Ignore a subscription without a time, which another broker group's reset can cause."""
        subscriber = self._state.subscribers.by_pair.get((group, topic))
        return subscriber is not None and subscriber.since_ms > 0
