"""The purpose of each queue in a pop retry topic. The topic has one queue until it needs more."""

from typing import Final

from dledger_py.broker.produce.message_types import PRIORITY, topic_type
from dledger_py.broker.state import names
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.remoting.commands.attribute_names import PRIORITY_LOWEST

ORDINARY: Final = 0
"""The queue of all other retries."""

SUSPECTS: Final = 1
"""The queue of the messages that may have killed their consumers (see `suspects`)."""

FIRST_PRIORITY: Final = 2
"""The queue of the retries with priority 0. The higher priorities follow it."""

QUEUES_MAX: Final = 1_024
"""The priorities beyond this number of queues share the last one."""


def retry_queue_count(original: TopicConfig | None) -> int:
    """Return how many queues the retries of a topic can need."""
    if original is None or topic_type(original) != PRIORITY:
        return FIRST_PRIORITY
    return min(FIRST_PRIORITY + max(1, original.queues), QUEUES_MAX)


def shown_priority(topics: Topics, topic: str, queue_id: int) -> int | None:
    """Return the application's number for the level of a queue, or None if it is not a level."""
    if (owner := names.split_pop_retry_topic(topic)) is not None:
        topic, queue_id = owner[1], queue_id - FIRST_PRIORITY
    config = topics.get(topic)
    if config is None or topic_type(config) != PRIORITY or queue_id < 0:
        return None
    return queue_id + int(dict(config.attributes).get(PRIORITY_LOWEST, 0))
