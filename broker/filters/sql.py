"""Compiles SQL92 expressions into filters that match messages by their properties.

Invariants: Compiling raises no exception other than `FilterError`, and `LENGTH_MAX` bounds the
compile time. Matching never raises. The results for recently used expressions are cached, up to a
total of `CACHE_CHARACTERS_MAX` characters. Identical expressions therefore share a filter, and an
invalid expression is not parsed repeatedly. Only one thread may compile, but any thread may match.

Source: docs/internals/protocol/consuming.md, SqlFilter.java and ConsumerFilterManager.java.
"""

from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.filters.conditions import Evaluate, ExpressionBuilder, Properties
from dledger_py.broker.filters.grammar import FilterError, read

LENGTH_MAX: Final = 8_192  # In the worst case, parsing this many characters takes 0.1 s.
CACHE_CHARACTERS_MAX: Final = 512 * 1024  # A filter uses up to 100 bytes per character.
_ENTRY_OVERHEAD_CHARACTERS: Final = 64
"""A cache entry counts as this many characters in addition to its text."""

_TRANSFORMER: Final = ExpressionBuilder()


@frozen
class SqlFilter:
    """A compiled expression. Two filters are equal if they have the same text."""

    text: str
    _evaluate: Evaluate = field(eq=False, repr=False)

    def matches(self, properties: Properties) -> bool:
        """Check whether the expression is true, and not false or null, for these properties."""
        return self._evaluate(properties) is True


def compile_sql(text: str) -> SqlFilter:
    """Compile an expression into a filter.

    **Raises** `FilterError`, with the reason and the position, if the expression is invalid.

    **Blocks** for 0.1 s on the first call, while the parser is loaded.
    """
    if len(text) > LENGTH_MAX:  # This error is not cached.
        raise FilterError(
            f"the expression is too long ({len(text)} characters, at most {LENGTH_MAX} are "
            "allowed)",
            1,
            1,
        )
    result = _CACHE.get(text)
    if isinstance(result, FilterError):
        raise FilterError(result.reason, result.line, result.column)
    return result


@define(eq=False)
class _FilterCache:
    """An LRU cache of filters and errors, keyed by the text of the expression."""

    _results: dict[str, SqlFilter | FilterError] = field(factory=dict)
    _size: int = 0

    def get(self, text: str) -> SqlFilter | FilterError:
        result = self._results.pop(text, None)
        if result is None:
            result = _compile(text)
            self._size += len(text) + _ENTRY_OVERHEAD_CHARACTERS
        self._results[text] = result
        while self._size > CACHE_CHARACTERS_MAX:
            oldest = next(iter(self._results))
            del self._results[oldest]
            self._size -= len(oldest) + _ENTRY_OVERHEAD_CHARACTERS
        return result


_CACHE: Final = _FilterCache()


def _compile(text: str) -> SqlFilter | FilterError:
    if not text.strip():
        return FilterError("the expression is empty", 1, 1)
    try:
        return SqlFilter(text, read(text, _TRANSFORMER).evaluate)
    except FilterError as error:
        # Create a new error, because the original references the parser's exception and its
        # traceback.
        return FilterError(error.reason, error.line, error.column)
