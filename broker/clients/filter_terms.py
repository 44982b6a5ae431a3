"""Splits a filter into *terms*, which can be in force for a consumer group one by one.

A term is a tag, `ALL`, or a whole SQL92 expression. The table of tags (`state.group_tags`) stores
them all. No tag contains `||`, so that sequence marks the other entries of the table.
"""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from dledger_py.values.tag_filters import intended_sql

ALL: Final = "*"
"""The term that matches every message."""

SQL_PREFIX: Final = "||sql "
DIGEST_PREFIX: Final = "||digest "
"""Only the digest of a very long expression is recorded. It is assumed to match every message."""

SQL_LENGTH_MAX: Final = 1_000  # This bounds the size of the table.


def terms_of(expression: str, *, is_sql: bool) -> frozenset[str]:
    """Return the terms of a filter. It matches a message if any of them does."""
    if not is_sql and intended_terms(expression):  # Clients take `*` literally in a list of tags.
        return frozenset(map(str.strip, expression.split("||"))) - {"", ALL}
    if not is_sql:
        return frozenset(tags_of(expression) or (ALL,))
    if len(expression) <= SQL_LENGTH_MAX:
        return frozenset((SQL_PREFIX + expression,))
    digest = blake2b(expression.encode(errors="replace"), digest_size=16).hexdigest()
    return frozenset((DIGEST_PREFIX + digest,))


@lru_cache(maxsize=1024)  # Every filtered pop calls this.
def intended_terms(expression: str) -> frozenset[str]:
    """Return the terms that a tag filter such as `paid,shipped` was probably meant to have.

    They are in force for its consumer, which therefore waits at their messages.
    """
    sql = intended_sql(expression)
    return frozenset() if sql is None else frozenset((SQL_PREFIX + sql,))


def tags_of(expression: str) -> Iterable[str]:
    """Return the tags in a tag expression, or none if it matches all messages."""
    tags = {tag.strip() for tag in expression.split("||")} - {""}
    return () if ALL in tags else tags


def is_tag(entry: str) -> bool:
    """Check whether an entry of the table is a tag or `ALL`."""
    return not entry.startswith("||")


def is_term(entry: str) -> bool:
    """Check whether an entry of the table belongs to a filter."""
    return is_tag(entry) or entry.startswith((SQL_PREFIX, DIGEST_PREFIX))


def describe_term(term: str) -> str:
    """Return a term in the form in which operators see it."""
    return (
        "a long SQL92 filter" if term.startswith(DIGEST_PREFIX) else term.removeprefix(SQL_PREFIX)
    )
