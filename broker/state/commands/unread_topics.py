"""Records which messages do not wait for a first reader. This requires feature level 10."""

from collections.abc import Iterable

from attrs import frozen

from dledger_py.broker.state.feature_level import UNREAD_TOPICS
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.broker.state.readers import readers_of
from dledger_py.broker.state.replies import Done
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class RecordBroadcasts:
    """Record that topics are read by consumers that keep their own offsets."""

    stamped_ms: int
    topics: tuple[str, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(UNREAD_TOPICS):
            return Applied(Done(changed=False))
        tables.unread_topics.broadcast.update(
            topic for topic in self.topics if topic in tables.topics
        )
        return Applied(Done(changed=True))


def release_without_readers(tables: Tables, topics: Iterable[str]) -> None:
    """Release the stored messages of those topics that have just lost their last reader.

    The operator has decided about these messages, but not about later ones.
    """
    if not tables.feature_level.has(UNREAD_TOPICS):
        return
    for topic in topics:
        if is_retry_topic(topic) or readers_of(tables, topic):
            continue
        if ends := tables.queues.ends(topic):
            tables.unread_topics.released[topic] = ends
