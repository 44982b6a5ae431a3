"""Describes each consumer of a group, and detects differences between their subscriptions.

Consumers of different kinds can meet in a group, usually during a deployment. Those with the
highest `Consumer.precedence` are *active*: they divide the queues, and their heartbeats describe
the group. Pop consumers also receive nothing from a topic that push consumers read.

All consumers in a group must subscribe to the same topics with the same expressions, because they
share the queues and the broker filters according to the latest heartbeat. Otherwise, the group
loses messages. Subscriptions differ briefly during any deployment that changes them, so a
difference is reported only after it has lasted for `REPORT_DELAY_MS`. Different tags lose nothing
if every consumer returns the others' messages (see `PopQueues.group_tags`). Neither do different
topics if every consumer uses a proxy, which pops from all queues for each of them.

This module does no I/O. Its only state is the `Subscriptions` of each `ConsumerGroup`.

See also: docs/decisions/worker-consumers.md.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Final, Self

from attrs import define, field, frozen

from dledger_py.broker.state.names import is_retry_topic, retry_topic_name
from dledger_py.remoting.commands.heartbeats import (
    SQL_EXPRESSION,
    TAG_EXPRESSION,
    ConsumerData,
    ConsumeType,
    MessageModel,
)

REPORT_DELAY_MS: Final = 60_000
"""How long a difference must persist before it is reported.

This is two heartbeat intervals, which is enough time to replace a consumer.
"""

TOPIC_BYTES: Final = 200  # Memory per topic and expression, excluding their characters.

NOT_SUBSCRIBED: Final = ""
"""The placeholder expression for a consumer that does not subscribe to the topic."""

TopicFilters = Mapping[str, str]
"""A consumer's normalised expression for each topic."""

TopicTag = tuple[str, str]
"""(topic, tag). The tag `*` stands for all."""


class ConsumerKind(Enum):
    """How a consumer receives its messages."""

    PUSH = auto()
    """It pulls from its share of the queues. Java's pops instead if the request mode says so."""
    PULL = auto()
    """It pulls from queues that it may choose, so its subscriptions need not match the group's."""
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
    """It omits retry topics, which clients add by themselves, and is empty for a pull consumer."""
    reads_retries: bool
    """Whether it lists the group's retry topic, as push consumers do."""
    returns_other_tags: bool
    """Whether it leaves the messages with other consumers' tags, instead of skipping them."""

    @classmethod
    def of(cls, data: ConsumerData, *, is_proxied: bool) -> Self:
        """Describe the sender of a heartbeat."""
        kind = ConsumerKind.GRPC if is_proxied else _KINDS[data.consume_type]
        subscriptions = data.subscription_data_set
        retry_topic = retry_topic_name(data.group_name)
        return cls(
            kind=kind,
            is_broadcasting=data.message_model is MessageModel.BROADCASTING,
            filters={
                item.topic: normalise_expression(item.expression_type, item.sub_string)
                for item in subscriptions
                if kind is not ConsumerKind.PULL and not is_retry_topic(item.topic)
            },
            reads_retries=any(item.topic == retry_topic for item in subscriptions),
            returns_other_tags=bool(data.returns_other_tags),
        )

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
        """The approximate memory used by the filters, in bytes."""
        return sum(TOPIC_BYTES + len(topic) + len(text) for topic, text in self.filters.items())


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
    has_waiting_pops: bool = False
    """Whether the group has pop consumers that are not active. Every pop reads this."""
    _consumers: dict[str, Consumer] = field(factory=dict)
    """The consumers by client id. Equal consumers share one object."""
    _distinct: list[Consumer] = field(factory=list)
    """Each of those objects once. There are usually only one or two."""
    _highest_precedence: int = 0
    _differ_since_ms: int | None = None
    _reported: bool = False

    def record(self, client_id: str, consumer: Consumer, now_ms: int) -> bool:
        """Record a consumer's heartbeat, and return whether it differs from its previous one."""
        if self._consumers.get(client_id) == consumer:
            return False
        if consumer in self._distinct:
            consumer = self._distinct[self._distinct.index(consumer)]
        else:
            self._reported = False  # No earlier report has covered such a consumer.
        self._consumers[client_id] = consumer
        self._summarise()
        if self._differ_since_ms is None and self._has_differences():
            self._differ_since_ms = now_ms
        return True

    def growth(self, consumer: Consumer) -> int:
        """Return the most that `record` would add to `size`."""
        return 0 if consumer in self._distinct else consumer.size

    def leave(self, client_id: str) -> None:
        """Remove a consumer."""
        if self._consumers.pop(client_id, None) is not None:
            self._summarise()

    def _summarise(self) -> None:
        """Update everything that is derived from `_consumers`."""
        self._distinct = list({id(item): item for item in self._consumers.values()}.values())
        self.size = sum(consumer.size for consumer in self._distinct)
        self._highest_precedence = max((item.precedence for item in self._distinct), default=0)
        self.has_waiting_pops = any(c.pops and not self.is_active(c) for c in self._distinct)
        if not self._has_differences():
            self._differ_since_ms, self._reported = None, False

    # --- kinds of consumer -----------------------------------------------------------------------

    def is_active(self, consumer: Consumer) -> bool:
        """Check whether no consumer of the group has precedence over this one."""
        return consumer.precedence >= self._highest_precedence

    def active_ids(self) -> list[str]:
        """Return the sorted ids of the consumers that divide the queues."""
        return sorted(key for key, consumer in self._consumers.items() if self.is_active(consumer))

    def broadcasting_ids(self) -> set[str]:
        """Return the ids of the broadcasting consumers."""
        return {client_id for client_id, item in self._consumers.items() if item.is_broadcasting}

    @property
    def is_mixed(self) -> bool:
        """Whether the group has both broadcasting and clustering consumers."""
        return 0 < len(self.clustering()) < len(self._distinct)

    def clustering(self) -> list[Consumer]:
        """Return the distinct consumers that share the group's offsets."""
        return [consumer for consumer in self._distinct if not consumer.is_broadcasting]

    # --- filters ---------------------------------------------------------------------------------

    def has(self, topic: str, expression: str) -> bool:
        """Check whether an active consumer subscribes to a topic with a normalised expression."""
        active = filter(self.is_active, self._distinct)
        return any(consumer.filters.get(topic) == expression for consumer in active)

    def includes(self, topic: str) -> bool:
        """Check whether any clustering consumer subscribes to `topic`."""
        return any(topic in consumer.filters for consumer in self.clustering())

    def differing_expressions(self, topic: str) -> set[str]:
        """Return the clustering consumers' expressions for `topic`, unless all consumers agree."""
        if self._differ_since_ms is None:
            return set()
        return {item.filters[topic] for item in self.clustering() if topic in item.filters}

    def tags_to_record(self) -> set[TopicTag]:
        """Return all consumers' tags in the topics of those that return other tags."""
        consumers = self.clustering()
        topics = {topic for item in consumers if item.returns_other_tags for topic in item.filters}
        return {
            (topic, tag)
            for consumer in consumers
            for topic in topics & consumer.filters.keys()
            for tag in tags_of(consumer.filters[topic]) or ("*",)
        }

    # --- differences -----------------------------------------------------------------------------

    def should_report(self, now_ms: int) -> bool:
        """Check whether a difference has lasted long enough to be reported.

        This returns True only once for each difference.
        """
        since_ms = self._differ_since_ms
        if self._reported or since_ms is None or now_ms - since_ms < REPORT_DELAY_MS:
            return False
        self._reported = True
        return True

    def disagreements(self, group: str) -> tuple[Disagreement, ...]:
        """Return the topics whose different subscriptions can lose messages, sorted by name."""
        if not self._has_differences():
            return ()
        topics = sorted({topic for consumer in self._distinct for topic in consumer.filters})
        compared = filter(_is_compared, self._distinct)
        skips_tags = not all(consumer.returns_other_tags for consumer in compared)
        return tuple(
            Disagreement(group=group, topic=topic, expressions=expressions)
            for topic in topics
            if len(expressions := self._ids_by_expression(topic)) > 1
            and (skips_tags or NOT_SUBSCRIBED in expressions)
        )

    def _ids_by_expression(self, topic: str) -> dict[str, tuple[str, ...]]:
        clients: dict[str, list[str]] = {}
        for client_id, consumer in sorted(self._consumers.items()):
            if _is_compared(consumer):
                expression = consumer.filters.get(topic, NOT_SUBSCRIBED)
                clients.setdefault(expression, []).append(client_id)
        subscribers = (consumer for consumer in self._distinct if topic in consumer.filters)
        if all(consumer.kind is ConsumerKind.GRPC for consumer in subscribers):
            clients.pop(NOT_SUBSCRIBED, None)  # The subscribers share no queues with the others.
        return {expression: tuple(ids) for expression, ids in sorted(clients.items())}

    def _has_differences(self) -> bool:
        filters = [consumer.filters for consumer in self._distinct if _is_compared(consumer)]
        return any(other != filters[0] for other in filters[1:])


def _is_compared(consumer: Consumer) -> bool:
    return consumer.kind is not ConsumerKind.PULL


def normalise_expression(expression_type: str, expression: str) -> str:
    """Normalise an expression for comparison and display. Tags are sorted, and `*` means all."""
    if expression_type not in ("", TAG_EXPRESSION):
        kind = "" if expression_type == SQL_EXPRESSION else f"{expression_type}: "
        return f"{kind}{expression}"
    return " || ".join(sorted(tags_of(expression))) or "*"


def tags_of(expression: str) -> Iterable[str]:
    """Return the tags in a tag expression, or none if it matches all messages."""
    tags = {tag.strip() for tag in expression.split("||")} - {""}
    return () if "*" in tags else tags
