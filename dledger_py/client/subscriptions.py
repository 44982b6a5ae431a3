"""Subscriptions: the topics that a consumer group reads, their filters, and where to start."""

from collections.abc import Iterable, Mapping, Sequence

from attrs import evolve, field, frozen

from dledger_py.client.arguments import PREFETCH_BYTES_MAX, From
from dledger_py.client.bodies import checked_text
from dledger_py.client.messages import checked_topic
from dledger_py.remoting.commands.heartbeats import (
    SQL_EXPRESSION,
    TAG_EXPRESSION,
    ConsumeFromWhere,
    ConsumerData,
    ConsumeType,
    MessageModel,
    SubscriptionData,
    tag_subscription,
)
from dledger_py.remoting.commands.job_owners import JobOwner
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.values.tag_filters import check_tag_filter

TOPICS_MAX = 999
"""The number of topics per consumer. Brokers allow one more, which is the retry topic."""

TAG_FILTER_CHARACTERS_MAX = 32_767
SQL_CHARACTERS_MAX = 8_192
"""Brokers reject longer filters."""


def _validate_expression(_sql: Sql, _attribute: object, expression: str) -> None:
    if not isinstance(expression, str) or not expression.strip():
        raise ValueError(
            f'Sql() expects a non-empty string such as "amount > 5", got {expression!r}'
        )
    _checked_filter("expression", expression, SQL_CHARACTERS_MAX)


def _checked_filter(name: str, text: str, length_max: int) -> str:
    if len(text) > length_max:
        raise ValueError(f"the {name} has {len(text)} characters, but the limit is {length_max}")
    return checked_text(name, text)


@frozen
class Sql:
    """A filter that selects messages with an SQL92 `expression` over their properties.

    For example: `Sql("amount > 5")`. See docs/guide/features/filters.md for the syntax.

    **Raises** ValueError if the expression is empty or not a string.
    """

    expression: str = field(validator=_validate_expression)


Selection = str | Sql
"""A message filter: a tag expression ("a || b", or "*" for all messages) or a `Sql` filter."""


@frozen(kw_only=True)
class Subscription:
    """A consumer group's subscription to one topic."""

    topic: str
    expression: str
    expression_type: str = TAG_EXPRESSION
    tags: frozenset[str]
    """The selected tags. The set is empty for "*" and for an SQL92 expression."""
    own_retries: str | None = None
    job_owner: JobOwner | None = None

    @property
    def selection(self) -> Selection:
        """The filter as the user originally specified it."""
        if self.expression_type == TAG_EXPRESSION:
            return self.expression
        return Sql(self.expression)

    def data(self, version: int = 0) -> SubscriptionData:
        """Return the subscription in its heartbeat format."""
        if self.expression_type == TAG_EXPRESSION:
            data = tag_subscription(self.topic, self.expression, version)
            return evolve(data, own_retries=self.own_retries, job_owner=self.job_owner)
        return SubscriptionData(
            topic=self.topic,
            sub_string=self.expression,
            sub_version=version,
            expression_type=self.expression_type,
            own_retries=self.own_retries,
        )

    def matches_tag(self, tag: str | None) -> bool:
        """Check whether a message with *tag* matches the subscription."""
        return not self.tags or tag in self.tags


@frozen(kw_only=True)
class ConsumeOptions:
    """The options of `Client.consumer`."""

    concurrency: int
    from_: From
    max_reconsume_times: int | None
    """The retry limit. If None, the group's setting on the broker applies (usually 16), except in
    ordered mode, where retries are unlimited.
    """

    ordered: bool | None = False
    """Whether each queue is read by one consumer, one message at a time. None means that it is not,
    and that a FIFO topic is refused.
    """

    broadcast: bool = False
    """Whether every consumer reads all messages, without committing offsets."""

    prefetch_bytes_max: int = PREFETCH_BYTES_MAX

    opened_at_s: float = 0
    """The Unix time at which the consumer was opened."""


def check_ordered(ordered: object) -> None:
    """Raise TypeError unless *ordered* is True, False or None."""
    if ordered is not None and not isinstance(ordered, bool):
        raise TypeError(f"ordered must be True, False or None, not {ordered!r}")


def retry_subscription(group: str) -> Subscription:
    """Return the subscription to the group's retry topic, which every consumer reads."""
    return Subscription(topic=RETRY_PREFIX + group, expression="*", tags=frozenset())


def parse_subscriptions(
    subscriptions: Mapping[str, Selection] | Sequence[str] | str,
) -> dict[str, Subscription]:
    """Validate and normalise the *subscriptions* argument of `Client.consumer`."""
    if not isinstance(subscriptions, Iterable):
        raise TypeError(
            "subscriptions must be a topic, a list of topics, or a mapping from topics to filters,"
            f" not {subscriptions!r}"
        )
    if isinstance(subscriptions, str):
        subscriptions = {subscriptions: "*"}
    elif not isinstance(subscriptions, Mapping):
        subscriptions = dict.fromkeys(subscriptions, "*")
    if not subscriptions:
        raise ValueError("subscriptions is empty; pass at least one topic")
    if len(subscriptions) > TOPICS_MAX:
        raise ValueError(
            f"a consumer can have at most {TOPICS_MAX} topics, got {len(subscriptions)}"
        )
    by_topic = {}
    for topic, selection in subscriptions.items():
        checked_topic(topic)
        if isinstance(selection, Sql):
            by_topic[topic] = Subscription(
                topic=topic,
                expression=selection.expression,
                expression_type=SQL_EXPRESSION,
                tags=frozenset(),
            )
        elif selection is not None and not isinstance(selection, str):
            raise TypeError(
                f"invalid filter {selection!r} for topic {topic!r}; use '*', a tag expression "
                "such as 'paid || shipped', or Sql(...)"
            )
        else:
            subscription_data = tag_subscription(
                topic, _checked_filter("tag filter", selection or "*", TAG_FILTER_CHARACTERS_MAX)
            )
            if not subscription_data.tags_set and subscription_data.sub_string != "*":
                raise ValueError(
                    f"the tag filter {selection!r} has no tag; use '*' for all messages"
                )
            check_tag_filter(subscription_data.sub_string)
            by_topic[topic] = Subscription(
                topic=topic,
                expression=subscription_data.sub_string,
                tags=frozenset(subscription_data.tags_set),
            )
    return by_topic


def consumer_data(
    group: str, subscriptions: Mapping[str, Subscription], options: ConsumeOptions, version: int
) -> ConsumerData:
    """Return a consumer's registration in its heartbeat format."""
    start_positions = {
        "last": ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET,
        "first": ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET,
    }
    from_ = options.from_
    return ConsumerData(
        group_name=group,
        message_model=MessageModel.BROADCASTING if options.broadcast else MessageModel.CLUSTERING,
        consume_from_where=(
            start_positions[from_]
            if isinstance(from_, str)
            else ConsumeFromWhere.CONSUME_FROM_TIMESTAMP
        ),
        subscription_data_set=tuple(
            subscription.data(version) for subscription in subscriptions.values()
        ),
    )


def pop_consumer_data(
    group: str, subscriptions: Mapping[str, Subscription], version: int
) -> ConsumerData:
    """Return a pop consumer's registration in its heartbeat format."""
    return ConsumerData(
        group_name=group,
        consume_type=ConsumeType.CONSUME_POP,
        returns_other_tags=all(
            subscription.expression_type == TAG_EXPRESSION
            for subscription in subscriptions.values()
        ),
        subscription_data_set=tuple(
            subscription.data(version) for subscription in subscriptions.values()
        ),
    )
