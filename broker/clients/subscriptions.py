"""Describes each consumer of a group, and detects differences between their subscriptions.

Consumers of different kinds, topics and filters can meet in a group, usually during a deployment.
The heartbeats of those with the highest `Consumer.precedence` describe the group. The module
`active_consumers` decides which of them receive messages, and `tags_in_force` decides which
messages they must leave to each other.

This module does no I/O. Its only state is the `Subscriptions` of each `ConsumerGroup`.

See also: docs/decisions/worker-consumers.md.
"""

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Final, Self

from attrs import define, field, frozen

from dledger_py.broker.clients.filter_terms import intended_terms, tags_of, terms_of
from dledger_py.broker.state.names import is_retry_topic, retry_topic_name
from dledger_py.remoting.commands.heartbeats import (
    SQL_EXPRESSION,
    TAG_EXPRESSION,
    ConsumerData,
    ConsumeType,
    MessageModel,
)
from dledger_py.remoting.commands.job_owners import JobOwner, refusal
from dledger_py.values.tag_filters import literal_filter

TOPIC_BYTES: Final = 200  # Memory per topic and expression, excluding their characters.

NOT_SUBSCRIBED: Final = ""
"""The placeholder expression for a consumer that does not subscribe to the topic."""

TopicFilters = Mapping[str, str]
"""A consumer's normalised expression for each topic."""

TopicTag = tuple[str, str]
"""(topic, term), where `filter_terms` defines the terms."""


class ConsumerKind(Enum):
    """How a consumer receives its messages."""

    PUSH = auto()
    """It pulls from its share of the queues. Java's pops instead if the request mode says so."""
    PULL = auto()
    """It pulls from its share of the queues, or from queues that it chooses without subscribing."""
    POP = auto()
    """It pops from all queues."""
    GRPC = auto()
    """A proxy pops from all queues for it."""


@frozen(kw_only=True)
class Consumer:
    """What a consumer's latest heartbeat says about it."""

    kind: ConsumerKind
    is_broadcasting: bool
    """Whether it keeps its own offsets, and so receives no messages on behalf of the group."""
    filters: TopicFilters
    """It omits retry topics, which clients add by themselves."""
    sql_topics: frozenset[str]
    """The topics whose filters are SQL92 expressions."""
    reads_retries: bool
    """Whether it lists the group's retry topic, as push consumers do."""
    returns_other_tags: bool
    """Whether it leaves the messages with other consumers' tags, instead of skipping them."""
    job_owner: JobOwner | None = None
    """The consumer's application, if the group is that of a periodic job."""
    job_since_ms: int = 0
    """When the consumer subscribed to that job, by its own clock."""

    @classmethod
    def of(cls, data: ConsumerData, *, is_proxied: bool) -> Self:
        """Describe the sender of a heartbeat."""
        kind = ConsumerKind.GRPC if is_proxied else _KINDS[data.consume_type]
        subscriptions = data.subscription_data_set
        retry_topic = retry_topic_name(data.group_name)
        job = next((item for item in subscriptions if item.job_owner), None)
        return cls(
            kind=kind,
            is_broadcasting=data.message_model is MessageModel.BROADCASTING,
            filters={
                item.topic: normalise_expression(item.expression_type, item.sub_string)
                for item in subscriptions
                if not is_retry_topic(item.topic)
            },
            sql_topics=frozenset(
                item.topic for item in subscriptions if item.expression_type == SQL_EXPRESSION
            ),
            reads_retries=any(item.topic == retry_topic for item in subscriptions),
            returns_other_tags=bool(data.returns_other_tags),
            job_owner=job.job_owner if job else None,
            job_since_ms=job.sub_version if job else 0,
        )

    def terms(self, topic: str) -> frozenset[str]:
        """Return the terms of the filter for a topic. There are none without a subscription."""
        if topic not in self.filters:
            return frozenset()
        return terms_of(self.filters[topic], is_sql=topic in self.sql_topics)

    @property
    def pops(self) -> bool:
        return self.kind in (ConsumerKind.POP, ConsumerKind.GRPC)

    @property
    def precedence(self) -> int:
        """Consumers that pull rank above those that pop, and broadcasting consumers rank last."""
        if self.is_broadcasting:
            return 0
        return 1 if self.pops else 2

    @property
    def size(self) -> int:
        """The approximate memory used by the filters and the job's owner, in bytes."""
        size = sum(TOPIC_BYTES + len(topic) + len(text) for topic, text in self.filters.items())
        if owner := self.job_owner:
            size += sum(TOPIC_BYTES + len(name) for name in (owner.name, *owner.groups))
        return size


_KINDS: Final = {
    ConsumeType.CONSUME_PASSIVELY: ConsumerKind.PUSH,
    ConsumeType.CONSUME_ACTIVELY: ConsumerKind.PULL,
    ConsumeType.CONSUME_POP: ConsumerKind.POP,
}


@frozen(kw_only=True)
class Disagreement:
    """A topic for which the consumers in one group have different subscriptions."""

    group: str
    topic: str
    expressions: Mapping[str, tuple[str, ...]]
    """The sorted client ids for each expression. `NOT_SUBSCRIBED` means no subscription."""


@define(eq=False)
class Subscriptions:
    """The consumers of one group, with their subscriptions."""

    size: int = 0
    """The approximate memory used, in bytes."""
    distinct: list[Consumer] = field(factory=list)
    """Each different consumer once, in the order of arrival. There are usually only one or two."""
    has_both_kinds: bool = False
    """Whether some clustering consumers pop and others do not. Every pop reads this."""
    has_suspicious_filter: bool = False
    """Whether a clustering consumer has `suspicious_filters`. Every pull reads this."""
    are_alike: bool = True
    """Whether all consumers were equal at the latest heartbeat. Every pull reads this.

    A departure does not change it, because the group keeps that consumer's subscriptions until the
    next heartbeat.
    """
    _consumers: dict[str, Consumer] = field(factory=dict)
    """The consumers by client id. Equal consumers share one object."""
    _highest_precedence: int = 0

    def record(self, client_id: str, consumer: Consumer) -> bool:
        """Record a consumer's heartbeat, and return whether it differs from its previous one."""
        if has_changed := self._consumers.get(client_id) != consumer:
            if consumer in self.distinct:
                consumer = self.distinct[self.distinct.index(consumer)]
            self._consumers[client_id] = consumer
            self._summarise()
        self.are_alike = len(self.distinct) == 1
        return has_changed

    def job_error(self, group: str, consumer: Consumer) -> str:
        """Return why a worker must not run a periodic job, or an empty string if it may.

        The application that subscribed first keeps the job. The order of the heartbeats would not
        do, because they arrive in any order after a member has restarted.
        """
        if consumer.job_owner is None:
            return ""
        for other in self.distinct:
            is_earlier = other.job_since_ms <= consumer.job_since_ms
            if (
                is_earlier
                and other.job_owner
                and not other.job_owner.is_same_as(consumer.job_owner)
            ):
                return refusal(group, other.job_owner)
        return ""

    def growth(self, consumer: Consumer) -> int:
        """Return the most that `record` would add to `size`."""
        return 0 if consumer in self.distinct else consumer.size

    def leave(self, client_id: str) -> None:
        """Remove a consumer."""
        if self._consumers.pop(client_id, None) is not None:
            self._summarise()

    def _summarise(self) -> None:
        """Update everything that is derived from `_consumers`."""
        self.distinct = list({id(item): item for item in self._consumers.values()}.values())
        self.size = sum(consumer.size for consumer in self.distinct)
        self._highest_precedence = max((item.precedence for item in self.distinct), default=0)
        self.has_both_kinds = len({consumer.pops for consumer in self.clustering()}) > 1
        self.has_suspicious_filter = bool(self.suspicious_filters())

    def suspicious_filters(self) -> set[tuple[str, str]]:
        """Return the topic and expression of each tag filter that is probably a mistake."""
        return {
            (topic, expression)
            for consumer in self.clustering()
            for topic, expression in consumer.filters.items()
            if topic not in consumer.sql_topics and intended_terms(expression)
        }

    def of(self, client_id: str) -> Consumer | None:
        """Return the consumer with this id, if there is one."""
        return self._consumers.get(client_id)

    def ids_of(self, consumers: Collection[Consumer]) -> list[str]:
        """Return the sorted ids of the clients that these elements of `distinct` describe."""
        objects = set(map(id, consumers))
        return sorted(key for key, consumer in self._consumers.items() if id(consumer) in objects)

    # --- kinds of consumer -----------------------------------------------------------------------

    def describes_group(self, consumer: Consumer) -> bool:
        """Check whether no consumer of the group has precedence over this one."""
        return consumer.precedence >= self._highest_precedence

    def broadcasting_ids(self) -> set[str]:
        """Return the ids of the broadcasting consumers."""
        return {client_id for client_id, item in self._consumers.items() if item.is_broadcasting}

    @property
    def is_mixed(self) -> bool:
        """Whether the group has both broadcasting and clustering consumers."""
        return 0 < len(self.clustering()) < len(self.distinct)

    def clustering(self) -> list[Consumer]:
        """Return the distinct consumers that share the group's offsets."""
        return [consumer for consumer in self.distinct if not consumer.is_broadcasting]

    # --- filters ---------------------------------------------------------------------------------

    def has(self, topic: str, expression: str) -> bool:
        """Check whether a consumer that describes the group has this normalised expression."""
        consumers = filter(self.describes_group, self.distinct)
        return any(consumer.filters.get(topic) == expression for consumer in consumers)

    def includes(self, topic: str) -> bool:
        """Check whether any clustering consumer subscribes to `topic`."""
        return any(topic in consumer.filters for consumer in self.clustering())

    def terms(self, topic: str) -> frozenset[str]:
        """Return the terms of all clustering consumers' filters for a topic."""
        return frozenset().union(*(consumer.terms(topic) for consumer in self.clustering()))

    def differ_in(self, topic: str) -> bool:
        """Check whether the clustering consumers of a topic have different filters for it."""
        if self.are_alike:
            return False
        return len({c.filters[topic] for c in self.clustering() if topic in c.filters}) > 1

    def tags_to_record(self) -> set[TopicTag]:
        """Return the terms that must outlast their subscribers.

        A group whose consumers agree records nothing, so that it can restart with another filter
        without a delay. The exception is consumers that return other tags, because they need not
        wait.
        """
        consumers = self.clustering()
        return {
            (topic, term)
            for topic in {topic for consumer in consumers for topic in consumer.filters}
            if self.differ_in(topic)
            or any(c.returns_other_tags and topic in c.filters for c in consumers)
            for term in self.terms(topic)
        }

    # --- differences -----------------------------------------------------------------------------

    def disagreements(self, group: str) -> tuple[Disagreement, ...]:
        """Return the topics whose different subscriptions can make queues wait, sorted by name."""
        if self.are_alike:
            return ()
        consumers = [consumer for consumer in self.clustering() if consumer.filters]
        topics = sorted({topic for consumer in consumers for topic in consumer.filters})
        may_wait = not all(consumer.returns_other_tags for consumer in consumers)
        return tuple(
            Disagreement(group=group, topic=topic, expressions=expressions)
            for topic in topics
            if may_wait and len(expressions := self._ids_by_expression(topic, consumers)) > 1
        )

    def _ids_by_expression(
        self, topic: str, consumers: Collection[Consumer]
    ) -> dict[str, tuple[str, ...]]:
        by_expression: dict[str, list[Consumer]] = {}
        for consumer in consumers:
            if topic in consumer.filters or not consumer.pops:  # Pops share no queues or retries.
                expression = consumer.filters.get(topic, NOT_SUBSCRIBED)
                by_expression.setdefault(expression, []).append(consumer)
        if all(consumer.pops for consumer in consumers if topic in consumer.filters):
            by_expression.pop(NOT_SUBSCRIBED, None)
        return {text: tuple(self.ids_of(found)) for text, found in sorted(by_expression.items())}


def normalise_expression(expression_type: str, expression: str) -> str:
    """Normalise an expression for comparison and display. Tags are sorted, and `*` means all."""
    if expression_type not in ("", TAG_EXPRESSION):
        kind = "" if expression_type == SQL_EXPRESSION else f"{expression_type}: "
        return f"{kind}{expression}"
    if intended_terms(expression):
        return expression
    return literal_filter(sorted(tags_of(expression))) or "*"
