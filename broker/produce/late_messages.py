"""Keeps a message readable if it arrives after a resize has taken its topic's queues away.

A resize waits for everything that is on its way to a topic. An operator can still revive a dead
letter or an expired transaction afterwards, and neither can move to another broker group. Consumers
visit only the groups in which their topic has a read queue, even for pop retries, so the group gets
one back. It gets no write queue, so no key moves.
"""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.topics import TopicConfig


def read_queue_for(broker: BrokerContext, topic: TopicConfig) -> RecordResize | None:
    """Return the command that must precede a late message, or None if it needs none."""
    row = broker.state.resizes.by_topic.get(topic.name)
    if row is None or topic.queues:
        return None
    return RecordResize(stamped_ms=broker.now_ms(), row=row, read_queues=1, listed_queues=0)
