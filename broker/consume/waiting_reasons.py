"""Explains why the differences between a group's consumers can make queues or consumers wait.

The leader publishes these sentences in its statistics, and `dledger health` prints them.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from dledger_py.broker.clients.active_consumers import POPS_FIRST, first_kinds
from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.clients.filter_terms import ALL, describe_term, is_tag
from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.consume.own_subscriptions import may_differ
from dledger_py.broker.context import BrokerContext
from dledger_py.values.tag_filters import tag_filter_advice

REASONS_MAX: Final = 50
REASONS_PER_GROUP_MAX: Final = 5
ITEMS_MAX: Final = 5
ITEM_LENGTH_MAX: Final = 100
"""These limits keep the statistics small, and prevent one group from hiding the others."""


def waiting_reasons(broker: BrokerContext) -> list[str]:
    """Return one sentence for each difference. Only the leader returns any."""
    groups = broker.client_table.consumer_groups() if broker.leadership.leads else ()
    reasons = (
        f"consumer group {group.name} {reason}"
        for group in groups
        if may_differ(broker, group.name)
        for reason in islice(_reasons(broker, group), REASONS_PER_GROUP_MAX)
    )
    return list(islice(reasons, REASONS_MAX))


def _reasons(broker: BrokerContext, group: ConsumerGroup) -> Iterator[str]:
    for topic, expression in sorted(group.consumer_subscriptions.suspicious_filters()):
        yield (
            f"has the tag filter {_quoted([expression])} for topic {topic}, so a queue waits at "
            f"each message that it was probably meant to select. {tag_filter_advice(expression)}. "
            "If the tags really look like this, end the filter with '||'"
        )
    for topic, kind in sorted(first_kinds(broker.state, group).items()):
        kinds = ["push consumers", "workers and pop consumers"]
        active, waiting = reversed(kinds) if kind == POPS_FIRST else kinds
        yield (
            f"has two kinds of consumer for topic {topic}, so its {waiting} receive nothing until "
            f"its {active} have stopped"
        )
    if reason := _topics_reason(group):
        yield reason
    consumers = group.consumer_subscriptions.clustering()
    topics = sorted({topic for consumer in consumers for topic in consumer.filters})
    yield from filter(None, (_filters_reason(broker, group, topic) for topic in topics))


def _topics_reason(group: ConsumerGroup) -> str | None:
    """Describe the topics of the consumers that divide queues, if they differ."""
    consumers = group.consumer_subscriptions.clustering()
    lists = {", ".join(sorted(c.filters)) for c in consumers if c.filters and not c.pops}
    if len(lists) < 2:
        return None
    return (
        f"has consumers with different topics ({_quoted(lists)}), so retries and queues can wait "
        "at a consumer without their topic; finish the deployment, or give each service its own "
        "group"
    )


def _filters_reason(broker: BrokerContext, group: ConsumerGroup, topic: str) -> str | None:
    """Describe the filters for a topic, if any of its consumers must wait for another one."""
    subscriptions = group.consumer_subscriptions
    in_force = broker.tags_in_force.terms(group.name, topic)
    consumers = [consumer for consumer in subscriptions.clustering() if topic in consumer.filters]
    if not any(
        not (consumer.returns_other_tags and is_tag(term))
        for consumer in consumers
        if ALL not in consumer.terms(topic)
        for term in in_force - consumer.terms(topic)
    ):
        return None
    if subscriptions.differ_in(topic):
        filters = _quoted(consumer.filters[topic] for consumer in consumers)
        return (
            f"has different filters for topic {topic} ({filters}), so a queue waits at each "
            "message that only another consumer wants; finish the deployment, or give each filter "
            "its own group"
        )
    absent = _quoted(map(describe_term, in_force - subscriptions.terms(topic)))
    return (
        f"has recently had a consumer for {absent} in topic {topic}, so a queue waits at such a "
        f"message for up to {IN_FORCE_MS // 60_000} minutes, in case that consumer is restarting"
    )


def _quoted(items: Iterable[str]) -> str:
    distinct = sorted(set(items))
    shown = [
        repr(item if len(item) <= ITEM_LENGTH_MAX else f"{item[:ITEM_LENGTH_MAX]}...")
        for item in distinct[:ITEMS_MAX]
    ]
    return " and ".join(shown) + " and others" * (len(distinct) > ITEMS_MAX)
