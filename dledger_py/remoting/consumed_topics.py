"""Records the topic from which a consumer group received a retry or a dead letter.

That is normally the original topic in `RETRY_TOPIC`. If the group consumes a dead-letter topic,
`RETRY_TOPIC` must stay as it is for access control and for Apache's clients, so `CONSUMED_TOPIC`
names the dead-letter topic.
"""

from collections.abc import Mapping

from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record


def consumed_topic(properties: Mapping[str, str]) -> str:
    """Return the topic that the group of a retry or dead letter consumed, or an empty string."""
    topic = properties.get(props.CONSUMED_TOPIC, "")
    return topic if topic.startswith(DEAD_LETTER_PREFIX) else properties.get(props.RETRY_TOPIC, "")


def set_consumed_topic(properties: dict[str, str], stored_topic: str) -> None:
    """Update the *properties* for a retry or dead letter of a message in *stored_topic*."""
    topic = stored_topic.partition("+")[2] or stored_topic  # See `pop_retry_topic_name`.
    if topic.startswith(DEAD_LETTER_PREFIX):
        properties[props.CONSUMED_TOPIC] = topic
    elif not topic.startswith(RETRY_PREFIX):  # A forwarded message may have inherited it.
        properties.pop(props.CONSUMED_TOPIC, None)


def failed_pops(record: Record) -> int:
    """Return how many attempts a stored message has used for the group that pops it.

    The count in a dead letter belongs to the consumers that gave up on it.
    """
    return 0 if record.topic.startswith(DEAD_LETTER_PREFIX) else max(0, record.reconsume_times)
