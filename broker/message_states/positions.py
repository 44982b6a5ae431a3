"""Finds the topics that a consumer group reads, and how far it has got in their queues."""

from dledger_py.broker.clients.client_table import has_unsubscribed
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states import lite_progress
from dledger_py.broker.state import names
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.remoting.commands.heartbeats import MessageModel


def pull_offsets(broker: BrokerContext, group_queue: GroupQueue) -> tuple[int, int]:
    """Return the offsets of a queue's first unfinished and first undelivered message.

    The second applies only if the table of pops does not hold the queue.
    """
    group, topic, queue_id = group_queue
    first = broker.queues.min_offset(topic, queue_id)
    end = broker.state.queues.next_offset(topic, queue_id)
    offset = min(max(broker.state.offsets.get(*group_queue) or 0, first), end)
    online_group = broker.client_table.consumer_group(group)
    pulled = online_group.pulled.get((topic, queue_id), 0) if online_group else 0
    for offsets in broker.client_table.pulled_elsewhere.values():
        pulled = max(pulled, offsets.get(group_queue, 0))
    return offset, min(max(pulled, offset), end)


def is_unread(broker: BrokerContext, topic: str, queue_id: int) -> bool:
    """Check whether a queue is beyond its topic's read queues, so that no consumer reads it."""
    config = broker.state.topics.get(topic)
    return config is not None and queue_id >= config.read_queues and not names.is_retry_topic(topic)


def may_consume(broker: BrokerContext, group: str, topic: str) -> bool:
    """Check that a group is enabled and a topic is readable. Pop retries follow their topic."""
    settings = broker.state.groups.get(group)
    config = broker.state.topics.get(names.popped_topic(group, topic))
    return (settings is None or settings.consume_enable) and (config is None or config.readable)


def is_broadcasting(broker: BrokerContext, group: str) -> bool:
    """Check whether a group's consumers store their offsets themselves."""
    online_group = broker.client_table.consumer_group(group)
    return online_group is not None and online_group.message_model is MessageModel.BROADCASTING


def consumer_groups(broker: BrokerContext) -> list[str]:
    """Return the consumer groups that have a position, a connected consumer or a parent topic."""
    online_group = (group.name for group in broker.client_table.consumer_groups())
    bound = (name for groups in lite_progress.lite_groups(broker.state).values() for name in groups)
    subscribed = (group for group, _topic in broker.state.subscribers.by_pair)
    return list(dict.fromkeys((*broker.state.offsets.groups(), *subscribed, *online_group, *bound)))


def consumed_topics(broker: BrokerContext, group: str) -> list[str]:
    """Return the topics that a consumer group reads, including its retry topics."""
    state, online_group = broker.state, broker.client_table.consumer_group(group)
    if is_broadcasting(broker, group):
        return []
    if (parent := state.groups.options(group).lite_parent) in state.topics:
        return [parent]
    topics = [
        *state.subscribed_topics(group),
        *(online_group.subscriptions if online_group else ()),
    ]
    topics += [names.pop_retry_topic_name(group, topic) for topic in topics]
    return [
        topic
        for topic in dict.fromkeys((*topics, names.retry_topic_name(group)))
        if topic in state.topics and not has_unsubscribed(online_group, topic)
    ]
