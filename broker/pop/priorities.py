"""Maps a queue to the priority that tools and metrics show for it."""

from dledger_py.broker.pop.retry_queues import FIRST_PRIORITY
from dledger_py.broker.produce.message_types import PRIORITY, topic_type
from dledger_py.broker.state import names
from dledger_py.broker.state.topics import Topics
from dledger_py.remoting.commands.attribute_names import PRIORITY_LOWEST


def shown_priority(topics: Topics, topic: str, queue_id: int) -> int | None:
    """Return the application's number for the level of a queue, or None if it is not a level."""
    if (owner := names.split_pop_retry_topic(topic)) is not None:
        topic, queue_id = owner[1], queue_id - FIRST_PRIORITY
    config = topics.get(topic)
    if config is None or topic_type(config) != PRIORITY or queue_id < 0:
        return None
    return queue_id + int(dict(config.attributes).get(PRIORITY_LOWEST, 0))
