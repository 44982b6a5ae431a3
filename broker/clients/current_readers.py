"""Returns the readers that `state.readers` defines, and those that are about to be recorded.

A heartbeat's subscription is missing from the replicated state while it waits for a leader or for
the other broker groups. It must hold messages in the meantime.
"""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import names
from dledger_py.broker.state.readers import first_unread_offsets, readers_of, topics_read_by


def current_readers(broker: BrokerContext, topic: str) -> list[str]:
    """Return the consumer groups that read a topic."""
    connected = broker.client_table.consumer_groups()
    subscribing = (group.name for group in connected if group.subscribes_to(topic))
    return list(dict.fromkeys((*readers_of(broker.state, topic), *subscribing)))


def awaited_offsets(broker: BrokerContext, topic: str) -> dict[int, int] | None:
    """Like `first_unread_offsets`, but also return None for the broker's own topics."""
    if (
        topic not in broker.state.topics
        or topic.startswith((names.RETRY_PREFIX, names.DEAD_LETTER_PREFIX))
        or broker.config.is_system_topic(topic)
    ):
        return None
    offsets = first_unread_offsets(broker.state, topic)
    return None if offsets is None or current_readers(broker, topic) else offsets


def current_topics(broker: BrokerContext, group: str) -> list[str]:
    """Return the existing topics that a consumer group reads."""
    topics = topics_read_by(broker.state, group)
    if online := broker.client_table.consumer_group(group):
        existing = filter(broker.state.topics.__contains__, online.subscriptions)
        topics += filter(online.subscribes_to, existing)
    return list(dict.fromkeys(topics))


def current_groups(broker: BrokerContext) -> list[str]:
    """Return the consumer groups that may read a topic: those that exist or are connected."""
    connected = (group.name for group in broker.client_table.consumer_groups())
    return list(dict.fromkeys((*broker.state.groups.names(), *connected)))
