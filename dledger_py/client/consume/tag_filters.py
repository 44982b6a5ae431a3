"""Recognises tag filters that probably do not mean what their author intended.

`||` is the only operator in a tag filter, and everything else is compared literally. A consumer
with the filter `paid,shipped` therefore skips every message. A tag may legally contain a comma, so
the client logs a warning instead of rejecting the filter.
"""

import re
from typing import Final

FILTER_CHARS_MAX: Final = 200
"""The maximum number of filter characters to examine and display.

A filter can have up to 32,767 characters.
"""

_SQL: Final = re.compile(r"[=<>]|\s(?:is\s+(?:not\s+)?null|between\s|like\s|in\s*\()", re.I)
_AND: Final = re.compile(r"&|\sand\s", re.I)
_PATTERN: Final = re.compile(r"[*?]|^\s*(?:!|not\s)", re.I)
_SEPARATOR: Final = re.compile(r"\sor\s|[\s,;|\uff0c\uff1b\uff5c\u3001]", re.I)
_QUOTES: Final = "\"'`()[]{}\u2018\u2019\u201c\u201d"


def tag_filter_advice(expression: str) -> str | None:
    """Return advice on fixing a suspicious tag filter, or None if it looks correct."""
    if expression == "*":
        return None
    text = expression[:FILTER_CHARS_MAX]
    if len(expression) > FILTER_CHARS_MAX:
        text = text.rstrip("|")
    tags = [tag.strip() for tag in text.split("||") if tag.strip()]
    if _SQL.search(text):
        return (
            "The filter looks like SQL92, but is compared with the tag literally. Subscribe "
            "with an SQL expression (Sql(...) in Python), or separate tags with '||'"
        )
    if _AND.search(text):
        return "A message has only one tag. To select any of several tags, separate them with '||'"
    if any(map(_PATTERN.search, tags)):
        return (
            "Tags have no wildcards and no negation. List the tags, separated with '||', or write"
            " '*' alone for all messages"
        )
    words = [word.strip(_QUOTES) for tag in tags for word in _SEPARATOR.split(tag)]
    fixed_tags = [word for word in words if word]
    if fixed_tags and fixed_tags != tags:
        return f"Separate tags with '||', and do not quote them. Write {' || '.join(fixed_tags)!r}"
    return None
