"""Recognises tag filters that probably do not mean what their author intended.

`||` is the only operator in a tag filter, and everything else is compared literally. A consumer
with the filter `paid,shipped` would therefore skip every message, so the client rejects it. A tag
may legally contain a comma. A filter that ends with `||` is therefore taken literally. Every client
and broker ignores that ending, so it needs no support in the protocol.
"""

import re
from collections.abc import Iterable
from typing import Final

FILTER_CHARS_MAX: Final = 200
"""The maximum number of characters to display. A filter can have up to 32,767."""

_SQL: Final = re.compile(r"[=<>]|\s(?:is\s+(?:not\s+)?null|between\s|like\s|in\s*\()", re.I)
_AND: Final = re.compile(r"&|\sand\s", re.I)
_WILDCARD: Final = re.compile(r"\.?\*|\?")
_NEGATION: Final = re.compile(r"!|not\s", re.I)
_SEPARATOR: Final = re.compile(r"\sor\s|[\s,;|\uff0c\uff1b\uff5c\u3001]", re.I)
_QUOTES: Final = "\"'`()[]{}\u2018\u2019\u201c\u201d"


def check_tag_filter(expression: str) -> None:
    """Raise ValueError if a tag filter is probably a mistake."""
    if advice := tag_filter_advice(expression):
        shown = expression[:FILTER_CHARS_MAX]
        raise ValueError(
            f"the tag filter {shown!r} would probably skip the messages that you want. {advice}. "
            f"If the tags really look like this, end the filter with '||', as in {shown + ' ||'!r}"
        )


def literal_filter(tags: Iterable[str]) -> str:
    """Return the filter that selects exactly these tags, whatever characters they contain."""
    expression = " || ".join(tags)
    return f"{expression} ||" if tag_filter_advice(expression) else expression


def tag_filter_advice(expression: str) -> str | None:
    """Return advice on fixing a suspicious tag filter, or None if it looks correct."""
    if expression == "*" or expression.rstrip().endswith("||"):
        return None
    tags = [tag.strip() for tag in expression.split("||") if tag.strip()]
    if _SQL.search(expression):
        return (
            "The filter looks like SQL92, but is compared with the tag literally. Subscribe "
            "with an SQL expression (Sql(...) in Python), or separate tags with '||'"
        )
    if _AND.search(expression):
        return "A message has only one tag. To select any of several tags, separate them with '||'"
    if any(_WILDCARD.search(tag) or _NEGATION.match(tag) for tag in tags):
        return (
            "Tags have no wildcards and no negation. List the tags, separated with '||', or write"
            " '*' alone for all messages"
        )
    fixed_tags = [word for tag in tags for word in _words(tag)]
    if fixed_tags and fixed_tags != tags:
        fixed = " || ".join(fixed_tags)[:FILTER_CHARS_MAX]
        return f"Separate tags with '||', and do not quote them. Write {fixed!r}"
    return None


def intended_sql(expression: str) -> str | None:
    """Return an SQL92 filter for the messages that a suspicious filter was probably meant for.

    Return None if the filter looks correct. The result may be invalid.
    """
    if tag_filter_advice(expression) is None:
        return None
    if _SQL.search(expression):
        return expression
    tags: list[str] = []
    conditions: list[str] = []
    for tag in filter(None, map(str.strip, expression.split("||"))):
        if negation := _NEGATION.match(tag):
            conditions.append(f"TAGS <> {_quoted(tag[negation.end() :].strip())}")
            continue
        for word in _words(_AND.sub(" ", tag)):
            if len(parts := _WILDCARD.split(word)) == 1:
                tags.append(_quoted(word))
            else:
                conditions.append(
                    f"TAGS STARTSWITH {_quoted(parts[0])} AND TAGS ENDSWITH {_quoted(parts[-1])} "
                    f"AND TAGS CONTAINS {_quoted(max(parts, key=len))}"
                )
    if tags:
        conditions.append(f"TAGS IN ({', '.join(tags)})")
    return " OR ".join(conditions)


def _words(tag: str) -> list[str]:
    words = (word.strip(_QUOTES) for word in _SEPARATOR.split(tag))
    return [word for word in words if word]


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
