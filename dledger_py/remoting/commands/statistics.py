"""Response bodies of administrative requests: offsets, lag, connections and key-value tables.

See also: `json_bodies` encodes the maps that are keyed by queue.
"""

from collections.abc import Mapping

from attrs import Factory, frozen

from dledger_py.remoting.commands.gaps import Gaps, Range
from dledger_py.remoting.commands.heartbeats import (
    ConsumeFromWhere,
    ConsumeType,
    MessageModel,
    SubscriptionData,
)
from dledger_py.remoting.wire.schema import wire


@frozen(kw_only=True, order=True)
class MessageQueue:
    """Identifies a queue in a broker group."""

    topic: str
    broker_name: str
    queue_id: int


@frozen(kw_only=True)
class KeyValueTable:
    """A table of strings, such as a broker's runtime statistics or a namespace of settings."""

    table: Mapping[str, str] = Factory(dict)


@frozen(kw_only=True)
class QueueOffsets:
    """The offsets of one queue in `TopicStats`."""

    min_offset: int
    max_offset: int
    last_update_timestamp: int = 0  # store time of the last message in ms, or 0 if there is none
    gaps: tuple[Range, ...] | None = None  # Extension: the offsets left out after a loss, if any.
    priority: int | None = None  # Extension: as in `QueueProgress`.

    def count_from(self, offset: int) -> int:
        """Count the stored messages at or after an offset."""
        return Gaps(self.gaps or ()).count(max(offset, self.min_offset), self.max_offset)


@frozen(kw_only=True)
class TopicStats:
    """The response body of `GetTopicStats`."""

    offset_table: Mapping[MessageQueue, QueueOffsets] = Factory(dict)
    topic_put_tps: float = 0.0


@frozen(kw_only=True)
class QueueProgress:
    """A consumer group's progress in one queue of `ConsumeStats`."""

    broker_offset: int
    consumer_offset: int
    pull_offset: int = 0
    last_timestamp: int = 0  # store time of the last consumed message in ms
    priority: int | None = None  # Extension: the queue's priority, if the topic has priorities.
    gaps: tuple[Range, ...] | None = None  # Extension: as in `QueueOffsets`.
    finished: tuple[Range, ...] | None = None
    """Extension, sent on request: what pops have finished beyond the consumer offset."""

    def distance_to(self, offset: int) -> int:
        """Count the messages from the committed offset up to another. It is negative if lower."""
        gaps = Gaps(self.gaps or ())
        return gaps.rank(offset) - gaps.rank(self.consumer_offset)


@frozen(kw_only=True)
class ConsumeStats:
    """The response body of `GetConsumeStats`."""

    offset_table: Mapping[MessageQueue, QueueProgress] = Factory(dict)
    consume_tps: float = 0.0
    idle_topics: tuple[str, ...] | None = None
    """Extension: the topics that the group holds, although none of its consumers consumes them."""
    is_unread: bool | None = None
    """Extension: true if the group does not read the requested topic in this broker group."""


@frozen(kw_only=True)
class ClientConnection:
    """A connected client. `client_addr` has the form host:port."""

    client_id: str
    client_addr: str
    language: str
    version: int


@frozen(kw_only=True)
class ProducerConnections:
    """The response body of `GetProducerConnections`."""

    connection_set: tuple[ClientConnection, ...] = ()


@frozen(kw_only=True)
class ProducerInfo:
    """A connected producer, with its host:port address and the time of its last heartbeat."""

    client_id: str
    remote_address: str = wire("remoteIP")
    language: str
    version: int
    last_update_timestamp: int


@frozen(kw_only=True)
class ProducerTable:
    """The response body of `GetAllProducers`, keyed by producer group."""

    data: Mapping[str, tuple[ProducerInfo, ...]] = Factory(dict)


@frozen(kw_only=True)
class ConsumerConnections:
    """The response body of `GetConsumerConnections`."""

    connection_set: tuple[ClientConnection, ...] = ()
    consume_type: ConsumeType = ConsumeType.CONSUME_PASSIVELY
    message_model: MessageModel = MessageModel.CLUSTERING
    consume_from_where: ConsumeFromWhere = ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET
    subscription_table: Mapping[str, SubscriptionData] = Factory(dict)
    subscription_differences: Mapping[str, Mapping[str, tuple[str, ...]]] | None = None
    """The topics for which the group's consumers have different subscriptions.

    For each topic, client ids are grouped by filter expression. Consumers that do not subscribe to
    the topic are listed under an empty expression. This field is an extension to RocketMQ's
    protocol, and is omitted if there are no differences.
    """
    broadcasting_ids: tuple[str, ...] | None = None
    """Extension: the consumers that broadcast although `message_model` is `CLUSTERING`."""

    def broadcasters_of(self, topic: str) -> set[str]:
        """Return the ids of the broadcasting consumers that subscribe to a topic."""
        expressions = (self.subscription_differences or {}).get(topic, {})
        if topic.startswith("%RETRY%") or not (expressions or topic in self.subscription_table):
            return set()
        ids = set(self.broadcasting_ids or ())
        if self.message_model is MessageModel.BROADCASTING:
            ids = {client.client_id for client in self.connection_set}
        return ids.difference(expressions.get("", ()))


@frozen(kw_only=True)
class GroupList:
    """The response body of `QueryTopicGroups`."""

    group_list: tuple[str, ...] = ()
    subscribed_ms: Mapping[str, int] | None = None
    """When each group subscribed, or 0 if that is unknown. This is an extension to RocketMQ's
    protocol, like `now_ms`, which is the current time on the same clock.
    """
    now_ms: int | None = None
    in_order: Mapping[str, bool] | None = None
    """Extension: whether each running group holds a queue lock or an ordered pop in the topic."""


@frozen(kw_only=True)
class Sum:
    """The total over a period, and the average per second.

    `avgpt`, the average per call, is always 0 because calls are not counted.
    """

    sum: int
    tps: float
    avgpt: float = 0.0


@frozen(kw_only=True)
class StatisticReply:
    """The response body of `ViewStatistic`, covering the last minute, hour and day."""

    stats_minute: Sum
    stats_hour: Sum
    stats_day: Sum
