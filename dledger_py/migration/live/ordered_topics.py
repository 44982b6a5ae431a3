"""Finds the topics whose set of writable queues must not change while producers are running.

Producers choose the queue of an ordered message by hashing its key over all writable queues. If the
set changes, later messages for a key go to another queue and can overtake the earlier ones.
"""

from collections.abc import Collection

from attrs import frozen

from dledger_py.admin.broker_groups.backlog import read_backlog
from dledger_py.admin.queues.ordering import declared_reason, reports_order
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.migration.live.cluster_view import ClusterView


@frozen
class Ordering:
    """The reason why a topic is treated as ordered."""

    reason: str
    is_certain: bool = True


async def find_ordered(view: ClusterView, topics: Collection[str]) -> dict[str, Ordering]:
    """Return those of the source's `topics` that are ordered or might be."""
    source = view.source
    candidates = [topic for topic in topics if topic not in view.migration.unordered]
    groups = sorted({group for topic in candidates for group in source.subscribers_of(topic)})
    responses = await map_concurrently(
        groups,
        lambda group: reports_order(source.admin, source.address, group, source.consumers[group]),
    )
    orderly = dict(zip(groups, responses, strict=True))
    stopped = await _stopped_readers(view, candidates)
    ordered = {}
    for topic in candidates:
        subscribers = source.subscribers_of(topic)
        if reason := _declared_reason(view, topic):
            ordered[topic] = Ordering(reason)
        elif certain := [group for group in subscribers if orderly[group]]:
            ordered[topic] = Ordering(f"consumer group {certain[0]} consumes it in order")
        elif silent := [group for group in subscribers if orderly[group] is None]:
            ordered[topic] = Ordering(
                f"consumer group {silent[0]} does not report whether it consumes in order; if "
                f"order does not matter, pass --unordered {topic}",
                is_certain=False,
            )
        elif topic in stopped:
            ordered[topic] = Ordering(
                f"consumer group {stopped[topic]} has a backlog and is not running, so it may "
                f"consume in order; if order does not matter, pass --unordered {topic}",
                is_certain=False,
            )
    return ordered


async def _stopped_readers(view: ClusterView, topics: Collection[str]) -> dict[str, str]:
    """Return a consumer group for each topic in which a group without consumers has a backlog."""
    source = view.source
    stopped = {
        topic: groups
        for topic in topics
        if (groups := set(source.readers_of(topic)).difference(source.subscribers_of(topic)))
    }
    backlog = await read_backlog(source, stopped, view.migration.abandoned)
    return {lag.topic: lag.group for lag in backlog.remainders if lag.group in stopped[lag.topic]}


def _declared_reason(view: ClusterView, topic: str) -> str | None:
    source = view.source
    if topic in view.migration.ordered:
        return "it was named with --ordered"
    if any(topic in entries for entries in view.order_entries.values()):
        return "it has an orderTopicConf entry"
    for broker_group in (source, view.target):
        config = broker_group.topics.get(topic)
        if config is not None and (reason := declared_reason(config, broker_group.name)):
            return reason
    for group in source.readers_of(topic):
        if group in source.groups and source.groups[group].consume_message_orderly:
            return f"consumer group {group} has consumeMessageOrderly set"
    return None
