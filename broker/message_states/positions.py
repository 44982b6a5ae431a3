"""Finds how far a consumer group has got in a queue, and whether it can continue."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import names
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.readers import topics_read_by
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
    if online_group is not None and not online_group.consumer_subscriptions.clustering():
        return offset, offset  # Broadcasting puts no message in flight.
    pulled = broker.client_table.furthest_pulled(*group_queue) or 0
    return offset, min(max(pulled, offset), end)


def is_unread(broker: BrokerContext, topic: str, queue_id: int) -> bool:
    """Check whether a queue is beyond its topic's read queues, so that no consumer reads it."""
    config = broker.state.topics.get(topic)
    return config is not None and queue_id >= config.read_queues and not names.is_retry_topic(topic)


def is_blocked_by_any_key(broker: BrokerContext, group_queue: GroupQueue) -> bool:
    """Check whether one message group blocks a queue that is now popped in order as a whole."""
    if group_queue not in broker.queues_popped_whole:
        return False
    queue = broker.state.pops.get(group_queue)
    return queue is not None and queue.order.blocked_until_ms() > broker.now_ms()


def may_consume(broker: BrokerContext, group: str, topic: str) -> bool:
    """Check that a group is enabled and a topic is readable. Pop retries follow their topic."""
    settings = broker.state.groups.get(group)
    config = broker.state.topics.get(names.popped_topic(group, topic))
    return (settings is None or settings.consume_enable) and (config is None or config.readable)


def only_broadcasts(broker: BrokerContext, group: str, topic: str) -> bool:
    """Check whether a group's only offsets in a topic are those that its consumers store.

    A group that reads the topic may also have clustering consumers that are stopped.
    """
    online_group = broker.client_table.consumer_group(group)
    return (
        online_group is not None
        and online_group.message_model is MessageModel.BROADCASTING
        and topic not in topics_read_by(broker.state, group)
    )
