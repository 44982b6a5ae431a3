"""Validates the consumer group, queue and filter (tags or SQL92) of a pull or pop request.

Source: docs/internals/protocol/consuming.md; FilterAPI.java, FilterFactory.java.
"""

from functools import lru_cache
from typing import Final

from dledger_py.broker.errors import (
    ExpressionUnreadable,
    GroupNotFound,
    NotPermitted,
    QueueNotFound,
    SubscriptionUnreadable,
    TopicNotFound,
)
from dledger_py.broker.filters.grammar import FilterError
from dledger_py.broker.filters.sql import SqlFilter, compile_sql
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.remoting.commands.heartbeats import (
    SQL_EXPRESSION,
    TAG_EXPRESSION,
    tag_subscription,
)

MessageFilter = frozenset[int] | SqlFilter | None
"""A set of tag hashes, an SQL92 expression, or None to match all messages."""

_CACHED_LENGTH_MAX: Final = 1024  # Longer expressions are not cached.


def consuming_group(state: ReplicatedState, name: str) -> GroupConfig | None:
    """Return a consumer group's settings, or None if it has not been created yet.

    **Raises** GroupNotFound if the name is invalid, and NotPermitted if the group may not consume.
    """
    group = state.groups.get(name)
    if group is None:
        error = names.group_name_error(name)
        if error is not None:
            raise GroupNotFound(name, error)
    elif not group.consume_enable:
        raise NotPermitted(f"consumer group {name!r} is not allowed to consume")
    return group


def check_readable(state: ReplicatedState, name: str, queue_id: int | None, *, verb: str) -> None:
    """Check that a queue is readable. A `queue_id` of None means any queue of the topic.

    **Raises** TopicNotFound or QueueNotFound if the topic or queue does not exist, and NotPermitted
    if the topic is not readable.
    """
    topic = state.topics.get(name)
    if topic is None:
        raise TopicNotFound(name)
    if not topic.readable:
        raise NotPermitted(f"the topic[{name}] {verb} message is forbidden")
    if queue_id is not None and not 0 <= queue_id < topic.read_queues:
        raise QueueNotFound(name, queue_id, topic.read_queues)


def filter_of(expression_type: str | None, expression: str | None) -> MessageFilter:
    """Return the filter that a subscription describes.

    **Raises** ExpressionUnreadable or SubscriptionUnreadable if the expression is invalid.
    """
    if expression_type == SQL_EXPRESSION:
        try:
            return compile_sql(expression or "")
        except FilterError as error:
            raise ExpressionUnreadable(str(error)) from error
    if len(expression or "") > _CACHED_LENGTH_MAX:
        return _tag_hashes(expression_type, expression)
    return _cached_tag_hashes(expression_type, expression)


def is_by_tag(expression_type: str | None) -> bool:
    """Check whether this is a tag filter. Clients also apply tag filters themselves."""
    return expression_type in (None, "", TAG_EXPRESSION)


def _tag_hashes(expression_type: str | None, expression: str | None) -> frozenset[int] | None:
    """Return the hashes of the tags in an expression, or None if it matches all messages.

    The broker computes the hashes itself, because the Go and Java clients hash non-ASCII tags
    differently.
    """
    if not is_by_tag(expression_type):
        raise ExpressionUnreadable(
            f"invalid expression type {expression_type!r} (expected TAG or SQL92)"
        )
    if expression in (None, "", "*"):
        return None
    codes = frozenset(tag_subscription("", expression).code_set)
    if not codes:
        raise SubscriptionUnreadable(expression or "")
    return codes


_cached_tag_hashes = lru_cache(maxsize=4096)(_tag_hashes)  # Every pull needs the hashes.
