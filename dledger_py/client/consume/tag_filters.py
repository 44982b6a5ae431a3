"""Recognizes tag filters that probably do not mean what their author intended.

Only `||` has a meaning in a tag filter, and everything between is compared literally. A consumer
with the filter `paid,shipped` receives nothing, while its offset moves past all messages. Such tags
are legal, so this is a reason to warn and not to refuse.
"""

import re
from typing import Final

SHOWN_MAX: Final = 200
"""Characters of a filter that are examined and shown; a filter may have 32,767."""

_SQL: Final = re.compile(r"[=<>]|\s(?:is\s+(?:not\s+)?null|between\s|like\s|in\s*\()", re.I)
_AND: Final = re.compile(r"&|\sand\s", re.I)
_PATTERN: Final = re.compile(r"[*?]|^\s*(?:!|not\s)", re.I)
_SEPARATOR: Final = re.compile(r"\sor\s|[\s,;|\uff0c\uff1b\uff5c\u3001]", re.I)
_QUOTES: Final = "\"'`()[]{}\u2018\u2019\u201c\u201d"


def tag_filter_advice(expression: str) -> str | None:
    """What is suspicious about a tag filter and what to write instead; None if nothing is."""
    if expression == "*":
        return None
    text = expression[:SHOWN_MAX]
    if len(expression) > SHOWN_MAX:
        text = text.rstrip("|")
    tags = [tag.strip() for tag in text.split("||") if tag.strip()]
    if _SQL.search(text):
        return (
            "It looks like SQL92, but it is compared with the tag literally. Subscribe with an SQL"
            " expression (Sql(...) in Python), or separate tags with '||'"
        )
    if _AND.search(text):
        return "A message has only one tag. To select any of several tags, separate them with '||'"
    if any(map(_PATTERN.search, tags)):
        return (
            "Tags have no wildcards and no negation. List the tags, separated with '||', or write"
            " '*' alone for all messages"
        )
    words = [word.strip(_QUOTES) for tag in tags for word in _SEPARATOR.split(tag)]
    meant = [word for word in words if word]
    if meant and meant != tags:
        return f"Only '||' separates tags, and they are not quoted. Write {' || '.join(meant)!r}"
    return None
