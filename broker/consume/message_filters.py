"""Message filters: which messages a subscription asks for, by tags or by an SQL92 expression.

Source: docs/development/protocol/consuming.md; FilterAPI.java, FilterFactory.java.
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from functools import lru_cache
from typing import Final

from dledger_py.broker.errors import ExpressionUnreadable, SubscriptionUnreadable
from dledger_py.broker.filters.errors import FilterError
from dledger_py.broker.filters.sql import SqlFilter, compile_sql
from dledger_py.broker.formats import UNIT, UNIT_TAGS_CODE
from dledger_py.remoting.commands.heartbeats import (
    SQL_EXPRESSION,
    TAG_EXPRESSION,
    tag_subscription,
)

MessageFilter = frozenset[int] | SqlFilter | None
"""The hashes of tags, or an expression; None for all messages."""

_REMEMBERED_MAX: Final = 1024  # characters; an expression may have millions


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


def matching(units: bytes, codes: AbstractSet[int] | None) -> Sequence[int]:
    """The numbers of the units (from 0) that have one of the codes; `codes` None chooses all.

    A unit holds the 32-bit hash of its tag, sign-extended, or 0 without a tag. Two tags may have
    the same hash, so consumers compare the tag again.
    """
    if codes is None:
        return range(len(units) // UNIT.size)
    return [
        number for number, (code,) in enumerate(UNIT_TAGS_CODE.iter_unpack(units)) if code in codes
    ]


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
