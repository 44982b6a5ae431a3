"""Detects subscription differences between the consumers in a group.

All consumers in a group must subscribe to the same topics with the same expressions, because they
share the queues and the broker filters according to the latest heartbeat. Otherwise, the group
loses messages. Subscriptions differ briefly during any deployment that changes them, so a
difference is reported only after it has lasted for `REPORT_DELAY_MS`. Different tags lose nothing
if every consumer returns the others' messages (see `PopQueues.group_tags`). Neither do different
topics if every consumer uses a proxy, which pops from all queues for each of them.

This module does no I/O. Its only state is the `Subscriptions` of each `ConsumerGroup`.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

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


@frozen(kw_only=True)
class Disagreement:
    """A topic for which the consumers in one group have different subscriptions."""

    group: str
    topic: str
    expressions: Mapping[str, tuple[str, ...]]
    """The sorted client ids for each expression. `NOT_SUBSCRIBED` means no subscription."""


@define(eq=False)
class Subscriptions:
    """The subscriptions of each consumer in one group."""

    size: int = 0
    """The approximate memory used, in bytes."""
    _consumers: dict[str, TopicFilters] = field(factory=dict)
    _skipping: set[str] = field(factory=set)
    """The consumers that skip the messages with other consumers' tags."""
    _popping: set[str] = field(factory=set)
    """The pop consumers."""
    _reading_retries: set[str] = field(factory=set)
    """The consumers that list the group's retry topic, as push consumers do."""
    _broadcasting: set[str] = field(factory=set)
    """The broadcasting consumers, which take no messages on behalf of the group."""
    _proxied: set[str] = field(factory=set)
    """The gRPC consumers. The proxy pops for each of them from all queues."""
    _differ_since_ms: int | None = None
    _reported: bool = False

    def record(self, client_id: str, data: ConsumerData, now_ms: int, *, is_proxied: bool) -> None:
        """Record a consumer's subscriptions."""
        topic_filters = _topic_filters_of(data, is_proxied=is_proxied)
        if topic_filters is None:
            self.leave(client_id)
            return
        self._record_kind(client_id, data, is_proxied=is_proxied)
        if data.returns_other_tags:
            self._skipping.discard(client_id)
        else:
            self._reported &= bool(self._skipping)  # The first one makes different tags harmful.
            self._skipping.add(client_id)
        if self._consumers.get(client_id) == topic_filters:
            return
        # Consumers with equal subscriptions share one mapping, so the mappings can be compared by
        # identity.
        shared_filters = next(
            (other for other in self._consumers.values() if other == topic_filters), topic_filters
        )
        self._consumers[client_id] = shared_filters
        self._update_size()
        # Report again only if no other consumer has this set of subscriptions.
        if shared_filters is topic_filters:
            self._reported = False
        if not self._has_differences():
            self._differ_since_ms = None
        elif self._differ_since_ms is None:
            self._differ_since_ms = now_ms

    def _record_kind(self, client_id: str, data: ConsumerData, *, is_proxied: bool) -> None:
        self._forget_kind(client_id)
        if is_proxied:
            self._proxied.add(client_id)
        if data.message_model is MessageModel.BROADCASTING:
            self._broadcasting.add(client_id)
        if data.consume_type is ConsumeType.CONSUME_POP:
            self._popping.add(client_id)
        retries = retry_topic_name(data.group_name)
        if any(item.topic == retries for item in data.subscription_data_set):
            self._reading_retries.add(client_id)

    def _forget_kind(self, client_id: str) -> None:
        for consumers in (self._popping, self._reading_retries, self._broadcasting, self._proxied):
            consumers.discard(client_id)

    def growth(self, data: ConsumerData, *, is_proxied: bool) -> int:
        """Return the most that `record` would add to `size`."""
        topic_filters = _topic_filters_of(data, is_proxied=is_proxied)
        if topic_filters is None or topic_filters in self._consumers.values():
            return 0
        return _size_of(topic_filters)

    def leave(self, client_id: str) -> None:
        """Remove a consumer."""
        self._skipping.discard(client_id)
        self._forget_kind(client_id)
        if self._consumers.pop(client_id, None) is None:
            return
        self._update_size()
        if not self._has_differences():
            self._differ_since_ms = None
            self._reported = False

    def has(self, topic: str, expression: str) -> bool:
        """Check whether any consumer subscribes to `topic` with this normalised expression.

        Broadcasting consumers count only if there are no others.
        """
        consumers = self._clustering_filters() or self._consumers.values()
        return any(topic_filters.get(topic) == expression for topic_filters in consumers)

    def differing_expressions(self, topic: str) -> set[str]:
        """Return the clustering consumers' expressions for `topic`, unless all consumers agree."""
        if self._differ_since_ms is None:
            return set()
        return {filters[topic] for filters in self._clustering_filters() if topic in filters}

    def _clustering_filters(self) -> Collection[TopicFilters]:
        if not self._broadcasting:
            return self._consumers.values()
        client_ids = self._consumers.keys() - self._broadcasting
        return [self._consumers[client_id] for client_id in client_ids]

    def kept_tags(self) -> set[TopicTag]:
        """Return each (topic, tag) of the consumers that return other tags. `*` stands for all."""
        return set[TopicTag]().union(*self._tag_sets(self._consumers.keys() - self._skipping))

    def tags_to_record(self) -> set[TopicTag]:
        """Return `kept_tags`, and the tags that the other consumers have in the same topics."""
        kept = self.kept_tags()
        topics = {topic for topic, _tag in kept}
        others = self._tag_sets(self._skipping - self._broadcasting) if kept else ()
        return kept.union(tag for tags in others for tag in tags if tag[0] in topics)

    def superseded_ids(self, recorded: Iterable[TopicTag]) -> set[str]:
        """Return the consumers that return other tags, if the push consumers need all queues.

        A tag that only push consumers have would wait in every queue that none of them owns. They
        get all queues only if they skip nothing that the others want or have `recorded`.
        """
        if self._differ_since_ms is None:
            return set()
        kept = self.kept_tags()
        wanted = kept.union(recorded, *self._tag_sets(self._popping))
        topics = {topic for topic, _tag in kept}
        pushed = self._tag_sets(self._skipping - self._popping - self._broadcasting)
        have_more = (
            _covers(tags, wanted) and not _covers(kept, (tag for tag in tags if tag[0] in topics))
            for tags in pushed
        )
        return self._consumers.keys() - self._skipping if pushed and all(have_more) else set()

    def _tag_sets(self, client_ids: Iterable[str]) -> list[set[TopicTag]]:
        """Return the tags of each distinct subscription among these consumers."""
        distinct = {
            id(filters): filters for filters in map(self._consumers.__getitem__, client_ids)
        }
        return [
            {(topic, tag) for topic in filters for tag in tags_of(filters[topic]) or ("*",)}
            for filters in distinct.values()
        ]

    def includes(self, topic: str) -> bool:
        """Check whether any clustering consumer subscribes to `topic`."""
        return any(topic in topic_filters for topic_filters in self._clustering_filters())

    @property
    def reads_retries(self) -> bool:
        """Whether any consumer lists the group's retry topic."""
        return bool(self._reading_retries)

    def popped_topics(self) -> set[str]:
        """Return the topics of the pop consumers."""
        return self._topics_of(self._popping)

    def pushed_topics(self) -> set[str]:
        """Return the topics of the push consumers that read the group's retry topic."""
        return self._topics_of(self.push_ids())

    def push_ids(self) -> set[str]:
        """Return the push consumers that read the group's retry topic."""
        return self._reading_retries - self._popping

    def _topics_of(self, client_ids: Iterable[str]) -> set[str]:
        return {topic for client_id in client_ids for topic in self._consumers[client_id]}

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
        topics = sorted(
            {topic for topic_filters in self._consumers.values() for topic in topic_filters}
        )
        return tuple(
            disagreement
            for topic in topics
            if (disagreement := self._disagreement(group, topic)) is not None
        )

    def _disagreement(self, group: str, topic: str) -> Disagreement | None:
        clients: dict[str, list[str]] = {}
        for client_id, topic_filters in sorted(self._consumers.items()):
            clients.setdefault(topic_filters.get(topic, NOT_SUBSCRIBED), []).append(client_id)
        if self._proxied.issuperset(self._consumers.keys() - clients.get(NOT_SUBSCRIBED, ())):
            clients.pop(NOT_SUBSCRIBED, None)  # The subscribers share no queues with the others.
        if len(clients) < 2 or not (self._skipping or NOT_SUBSCRIBED in clients):
            return None
        return Disagreement(
            group=group,
            topic=topic,
            expressions={expression: tuple(ids) for expression, ids in sorted(clients.items())},
        )

    def _update_size(self) -> None:
        tables = {id(mapping): mapping for mapping in self._consumers.values()}
        self.size = sum(map(_size_of, tables.values()))

    def _has_differences(self) -> bool:
        filters = iter(self._consumers.values())
        first = next(filters, None)
        return any(topic_filters is not first for topic_filters in filters)


def _covers(tags: Collection[TopicTag], others: Iterable[TopicTag]) -> bool:
    return all((topic, tag) in tags or (topic, "*") in tags for topic, tag in others)


def _size_of(topic_filters: TopicFilters) -> int:
    return sum(
        TOPIC_BYTES + len(topic) + len(expression) for topic, expression in topic_filters.items()
    )


def _topic_filters_of(data: ConsumerData, *, is_proxied: bool) -> TopicFilters | None:
    """Return a consumer's subscriptions, or None if the consumer chooses its own queues.

    The subscriptions of such a consumer do not have to match the rest of its group. A gRPC simple
    consumer has the same type, but the proxy pops for it. Retry topics are omitted, because clients
    add them automatically.
    """
    if data.consume_type is ConsumeType.CONSUME_ACTIVELY and not is_proxied:
        return None
    return {
        item.topic: normalise_expression(item.expression_type, item.sub_string)
        for item in data.subscription_data_set
        if not is_retry_topic(item.topic)
    }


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
