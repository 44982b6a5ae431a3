"""Decides which of a group's consumers receive messages, and which divide queues together.

Pulls and pops share a group's offsets, but neither sees what the other has in flight. If both push
and pop consumers subscribe to a topic, the kind that was there first therefore keeps the topic, and
the other kind waits. Members and broker groups can see the consumers arrive in different orders, so
the leader records its decision with the tags in force, and a recorded decision takes precedence.

This module does no I/O.

See also: docs/decisions/worker-consumers.md.
"""

from collections.abc import Collection
from typing import Final

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.clients.subscriptions import Consumer, ConsumerKind
from dledger_py.broker.state.feature_level import FILTERS_IN_FORCE
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.broker.state.tables import Tables

POPS_FIRST: Final = "||first pop"
PUSH_FIRST: Final = "||first push"
"""The entries in the table of tags that record the decision. With both, the pops keep the topic."""


def first_kinds(state: Tables, group: ConsumerGroup) -> dict[str, str]:
    """Return `POPS_FIRST` or `PUSH_FIRST` for each topic that both kinds subscribe to."""
    if not group.consumer_subscriptions.has_both_kinds:
        return {}
    arrivals: dict[str, list[str]] = {}
    for consumer in group.consumer_subscriptions.clustering():
        for topic in consumer.filters if consumer.pops else _pulled_topics(state, group, consumer):
            arrivals.setdefault(topic, []).append(POPS_FIRST if consumer.pops else PUSH_FIRST)
    return {
        topic: _first_kind(state, state.group_tags.of(group.name, topic), kinds[0])
        for topic, kinds in arrivals.items()
        if len(set(kinds)) > 1
    }


def _first_kind(state: Tables, recorded: Collection[str], seen_first: str) -> str:
    if not state.feature_level.has(FILTERS_IN_FORCE):
        return PUSH_FIRST  # Members that run release 0.11 always prefer the push consumers.
    return next((kind for kind in (POPS_FIRST, PUSH_FIRST) if kind in recorded), seen_first)


def waiting_push_consumers(state: Tables, group: ConsumerGroup) -> list[Consumer]:
    """Return the push consumers that get no queues, because pop consumers have one of their topics.

    A client divides all of its topics by one list of consumers, so it cannot wait for only some.
    """
    popped = {topic for topic, kind in first_kinds(state, group).items() if kind == POPS_FIRST}
    consumers = group.consumer_subscriptions.clustering() if popped else ()
    return [c for c in consumers if not popped.isdisjoint(_pulled_topics(state, group, c))]


def pushed_topics(state: Tables, group: ConsumerGroup | None) -> set[str]:
    """Return the topics that a group's active push consumers pull, along with its retry topic."""
    if group is None:
        return set()
    waiting = waiting_push_consumers(state, group)
    return {
        topic
        for consumer in group.consumer_subscriptions.clustering()
        if consumer not in waiting
        for topic in _pulled_topics(state, group, consumer)
    }


def retried_topics(state: Tables, name: str, group: ConsumerGroup | None) -> set[str]:
    """Return the topics whose retries a group may have, even if their consumers are away."""
    consumers = group.consumer_subscriptions.clustering() if group else ()
    subscribed = {topic for topic in state.subscribed_topics(name) if not is_retry_topic(topic)}
    return subscribed.union(*(consumer.filters for consumer in consumers))


def sharing_ids(state: Tables, group: ConsumerGroup, asker: Consumer | None) -> list[str]:
    """Return the sorted ids of the consumers with which `asker` divides the queues.

    These are the active consumers that are linked to it by common topics. The list is empty if the
    asker has to wait. An unknown asker, such as a tool, gets all active consumers.
    """
    subscriptions, waiting = group.consumer_subscriptions, waiting_push_consumers(state, group)
    if asker in waiting:
        return []
    consumers = [consumer for consumer in subscriptions.distinct if consumer not in waiting]
    precedence = max(consumer.precedence for consumer in consumers)
    active = [consumer for consumer in consumers if consumer.precedence == precedence]
    if asker is not None and asker.filters and asker in active:
        active = _linked_to(asker, active)
    return subscriptions.ids_of(active)


def _linked_to(asker: Consumer, consumers: Collection[Consumer]) -> list[Consumer]:
    """Return the consumers that share a topic with `asker`, directly or through other consumers.

    All consumers of a topic must get the same list, and the request for it names no topic.
    """
    topics = set(asker.filters)
    while True:
        linked = [c for c in consumers if not c.filters or not topics.isdisjoint(c.filters)]
        reached = topics.union(*(consumer.filters for consumer in linked))
        if reached == topics:
            return linked
        topics = reached


def _pulled_topics(state: Tables, group: ConsumerGroup, consumer: Consumer) -> list[str]:
    """Return the topics for which a consumer is a push consumer that pulls."""
    if consumer.kind is not ConsumerKind.PUSH or not consumer.reads_retries:
        return []
    modes = state.request_modes
    return [topic for topic in consumer.filters if not modes.is_pop(topic, group.name)]
