"""Checks what a pull or a pop names: its group, its queue, and its filter by tags or by SQL92.

Source: docs/development/protocol/consuming.md; FilterAPI.java, FilterFactory.java.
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
from dledger_py.broker.filters.errors import FilterError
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
"""The hashes of tags, or an expression; None for all messages."""

_REMEMBERED_MAX: Final = 1024  # characters; an expression may have millions


def consuming_group(state: ReplicatedState, name: str) -> GroupConfig | None:
    """The group's settings; None if it has yet to be created. **Raises** the refusal."""
    group = state.groups.get(name)
    if group is None:
        error = names.group_name_error(name)
        if error is not None:
            raise GroupNotFound(name, error)
    elif not group.consume_enable:
        raise NotPermitted(f"the group {name} is not allowed to consume")
    return group


def check_readable(state: ReplicatedState, name: str, queue_id: int | None, *, verb: str) -> None:
    """**Raises** the refusal unless this queue of the topic may be read; None means any queue."""
    topic = state.topics.get(name)
    if topic is None:
        raise TopicNotFound(name)
    if not topic.readable:
        raise NotPermitted(f"the topic[{name}] {verb} message is forbidden")
    if queue_id is not None and not 0 <= queue_id < topic.read_queues:
        raise QueueNotFound(name, queue_id, topic.read_queues)


def filter_of(expression_type: str | None, expression: str | None) -> MessageFilter:
    """The filter that a subscription describes. **Raises** the refusal, which says what is wrong
    with it."""
    if expression_type == SQL_EXPRESSION:
        try:
            return compile_sql(expression or "")
        except FilterError as error:
            raise ExpressionUnreadable(str(error)) from error
    if len(expression or "") > _REMEMBERED_MAX:
        return _codes_of(expression_type, expression)
    return _codes(expression_type, expression)


def is_by_tag(expression_type: str | None) -> bool:
    """Whether it is a tag filter, which clients apply to the messages once more."""
    return expression_type in (None, "", TAG_EXPRESSION)


def _codes_of(expression_type: str | None, expression: str | None) -> frozenset[int] | None:
    """The hashes of the tags; None for all messages.

    Computed here from the text, as Go's own hashes differ from Java's for tags outside ASCII.
    """
    if not is_by_tag(expression_type):
        raise ExpressionUnreadable(f"expressions are of type TAG or SQL92, not {expression_type}")
    if expression in (None, "", "*"):
        return None
    codes = frozenset(tag_subscription("", expression).code_set)
    if not codes:
        raise SubscriptionUnreadable(expression or "")
    return codes


_codes = lru_cache(maxsize=4096)(_codes_of)  # each pull of each queue needs it
