"""Parses hand-edited JSON and reports errors with line numbers. This module does no I/O.

Comments, trailing commas and unquoted keys are accepted, because they are unambiguous. A key that
appears twice in an object is rejected, because either value could be the intended one.
"""

import json
import re
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

SHOWN_MAX: Final = 60
"""The maximum number of characters of a key or value that an error message quotes."""

_TOKEN: Final = re.compile(
    r"""(?P<comment>//[^\n]*|\#[^\n]*|/\*(?:.*?\*/)?)
    |(?P<string>"(?:[^"\\\n]|\\[^\n])*+"?)
    |(?P<word>[\w.%|+-]+)
    |(?P<space>[ \t\r\n]+)
    |.""",
    re.VERBOSE | re.DOTALL,
)

_ADVICE: Final = (
    (r"['\u2018-\u201f]", 'JSON allows only straight double quotes (")'),
    (r"(True|False|None|TRUE|FALSE|NULL)\b", "write true, false or null in lower case"),
    (r"/\*", "this comment is not closed; add */"),
    (r"[A-Za-z]", "strings must be in double quotes"),
)
"""Pairs of (pattern, advice). The pattern is matched against the text at the error position."""

_GROUPED_NUMBER: Final = re.compile(r'\d,(0|"\d{3}"\s*)\Z')
"""Matches `5,000` up to the error. In an object, `_standardise` has quoted `000` as a key."""


class InvalidJson(ValueError):
    """Raised when the text is not valid JSON. The message gives the location and a fix."""


class JsonObject(dict[str, Any]):
    """A JSON object that records the line number of each key."""

    lines: dict[str, int]


def parse_json(text: str, *, parse_float: Callable[[str], Any] = float) -> Any:
    """Parse the text, returning objects as `JsonObject`.

    *parse_float* receives the text of each number that is not an integer.

    **Raises** InvalidJson if the text is invalid.
    """
    if not text.strip():
        raise InvalidJson("the file is empty")
    standard_json, key_lines = _standardise(text)

    def make_object(pairs: Sequence[tuple[str, Any]]) -> JsonObject:
        json_object = JsonObject(pairs)
        json_object.lines = {}
        for (key, _value), line in zip(pairs, key_lines.popleft(), strict=True):
            if key in json_object.lines:
                raise InvalidJson(
                    f"line {line}: duplicate key {key[:SHOWN_MAX]!r} (first defined on line "
                    f"{json_object.lines[key]}); remove or rename one of them"
                )
            json_object.lines[key] = line
        return json_object

    try:
        return json.loads(standard_json, object_pairs_hook=make_object, parse_float=parse_float)
    except InvalidJson:
        raise
    except json.JSONDecodeError as error:
        raise InvalidJson(_explain(error)) from error
    except RecursionError as error:
        raise InvalidJson("the JSON is nested too deeply") from error
    except ValueError as error:  # Python limits the number of digits in an integer.
        raise InvalidJson("the JSON contains a number that is too long") from error


def _standardise(text: str) -> tuple[str, deque[list[int]]]:
    """Convert the text to standard JSON without changing its line numbers.

    Also return the line numbers of each object's keys. Objects are ordered by their closing brace.
    """
    parts: list[str] = []
    closed_objects: deque[list[int]] = deque()
    open_brackets: list[list[int] | None] = []  # None represents an array.
    line, previous, trailing_comma = 1, "", None
    for match in _TOKEN.finditer(text):
        token, kind = match[0], match.lastgroup
        if token == "/*":
            return "".join(parts) + text[match.start() :], closed_objects
        if kind in ("comment", "space"):
            line += token.count("\n")
            parts.append(token if kind == "space" else re.sub(r"[^\n]", " ", token))
            continue
        keys = open_brackets[-1] if open_brackets else None
        if kind and keys is not None and previous in ("{", ","):
            keys.append(line)
            token = token if kind == "string" else f'"{token}"'
        elif token in ("{", "["):
            open_brackets.append([] if token == "{" else None)
        elif token in ("}", "]") and open_brackets:
            if open_brackets.pop() is not None:
                closed_objects.append(keys or [])
            if trailing_comma is not None:
                parts[trailing_comma] = " "
        trailing_comma = len(parts) if token == "," and previous not in ("{", "[") else None
        parts.append(token)
        previous = token
    return "".join(parts), closed_objects


def _explain(error: json.JSONDecodeError) -> str:
    rest = error.doc[error.pos :]
    location = f"line {error.lineno}, column {error.colno}"
    if not rest.strip():
        advice = "the file is truncated, or a closing bracket is missing"
    elif _GROUPED_NUMBER.search(error.doc, max(0, error.pos - SHOWN_MAX), error.pos):
        advice = "write the number without a comma"
    elif error.msg == "Extra data":
        advice = "the document has already ended here; check for an extra closing bracket"
    elif error.msg.startswith("Expecting ','") and rest[0] in '"{':
        advice = "a comma is missing before this point"
    elif error.msg.startswith("Invalid control character"):
        advice = "a closing quote is missing, or a string contains a line break"
    else:
        matching_advice = (advice for start, advice in _ADVICE if re.match(start, rest))
        advice = next(matching_advice, "this is not valid JSON")
    excerpt = rest.partition("\n")[0].strip(" \t")[:SHOWN_MAX]
    # A file that has no object or array is some other file, which may consist of a secret.
    is_quotable = excerpt and re.search(r"(?m)^\s*[{\[]", error.doc)
    found_text = f", found {excerpt!r}" if is_quotable else ""
    return f"{location}: {error.msg.removesuffix(' at')}{found_text}; {advice}"
