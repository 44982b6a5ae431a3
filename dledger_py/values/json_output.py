"""Formats the JSON that commands print, so that it is readable and safe to show in a terminal."""

import json
import re
from typing import Final

_NOT_PLAIN_ASCII: Final = re.compile(r"[^\n -~]+")
"""These characters occur only in strings, where JSON allows an escape for any character."""


def json_text(document: object, *, indent: int | None = None) -> str:
    """Return JSON in which only the characters that are not printable are escaped.

    Besides those that JSON requires, these are DEL, the C1 and bidirectional controls, and
    everything else that `str.isprintable` rejects. The escapes decode to the original text.
    """
    text = json.dumps(document, indent=indent, ensure_ascii=False)
    return text if text.isprintable() else _NOT_PLAIN_ASCII.sub(_escaped, text)


def _escaped(match: re.Match[str]) -> str:
    if match[0].isprintable():
        return match[0]
    return "".join(
        character if character.isprintable() else json.dumps(character)[1:-1]
        for character in match[0]
    )
