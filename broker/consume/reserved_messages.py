"""Recognises the messages that a pull or a pop must neither receive nor skip.

A group has one offset per queue, so a consumer that skips a message does so for the whole group. A
message is *reserved* if the consumer does not want it, but another subscription in force does. The
queue then waits at that message until a consumer that wants it takes it.

See also: `clients.tags_in_force` decides what is in force, and docs/decisions/worker-consumers.md
explains the rule.
"""

from collections.abc import Collection, Set
from contextlib import suppress
from typing import Final

from attrs import frozen

from dledger_py.broker.clients.filter_terms import ALL, DIGEST_PREFIX, SQL_PREFIX, is_tag
from dledger_py.broker.filters.conditions import Properties
from dledger_py.broker.filters.grammar import FilterError
from dledger_py.broker.filters.sql import SqlFilter, compile_sql
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

RESERVED_RECHECK_MS: Final = 1_000
"""How often a request that waits at a reserved message checks whether it is still reserved."""


@frozen
class Reserved:
    """What one consumer wants, and what the rest of its group wants."""

    own: SqlFilter
    others: SqlFilter
    first_offset: int = 0
    """The group has finished the messages before this offset, so they are not reserved."""

    def includes(self, properties: Properties) -> bool:
        """Check whether the consumer must leave a message with these properties to the others."""
        return not self.own.matches(properties) and self.others.matches(properties)

    def includes_record(self, record: Record) -> bool:
        """Like `includes`, but for a stored message."""
        is_unfinished = record.queue_offset >= self.first_offset
        return is_unfinished and self.includes(props.decode(record.properties))

    @property
    def wanted_by_anyone(self) -> SqlFilter:
        """The filter that rejects only the messages that the consumer may skip."""
        return SqlFilter(
            f"{self.own.text} or {self.others.text}",
            lambda properties: self.own.matches(properties) or self.others.matches(properties),
        )


def reserved_by_filters(
    own_terms: Set[str], own_sql: SqlFilter | None, in_force: Set[str]
) -> Reserved | None:
    """Return the messages that other filters reserve, or None if they add nothing to `own_terms`.

    `own_sql` is the consumer's filter, unless it filters by tag.
    """
    if ALL in own_terms or not (other_terms := in_force - own_terms):
        return None
    return Reserved(own_sql or filter_of_terms(own_terms), filter_of_terms(other_terms))


def reserved_retries(other_topics: Collection[str], committed_offset: int) -> Reserved:
    """Return the push retries that belong to the topics of other consumers."""
    text = f"retries of {sorted(other_topics)}"
    others = SqlFilter(text, lambda properties: consumed_topic(properties) in other_topics)
    own = SqlFilter(f"not {text}", lambda properties: not others.matches(properties))
    return Reserved(own, others, committed_offset)


def filter_of_terms(terms: Set[str]) -> SqlFilter:
    """Return a filter for these terms. It compares the tags themselves, and not their hashes."""
    tags, expressions = frozenset(filter(is_tag, terms)), list[SqlFilter]()
    matches_all = ALL in tags or any(term.startswith(DIGEST_PREFIX) for term in terms)
    for term in terms:
        if term.startswith(SQL_PREFIX):
            with suppress(FilterError):  # A consumer with an invalid filter receives nothing.
                expressions.append(compile_sql(term.removeprefix(SQL_PREFIX)))

    def evaluate(properties: Properties) -> bool:
        if matches_all or properties.get(props.TAGS) in tags:
            return True
        return any(expression.matches(properties) for expression in expressions)

    return SqlFilter(repr(sorted(terms)), evaluate)
