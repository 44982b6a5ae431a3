"""Formats a message body as JSON, text or bytes, with bounded time and output size."""

import codecs
from typing import Final

import msgspec
from attrs import frozen

from dledger_py.admin.messages.task_calls import task_call
from dledger_py.client import Message
from dledger_py.console.formats import size, visible
from dledger_py.remoting.wire.compression import CompressionError, decompress_start
from dledger_py.remoting.wire.message import COMPRESSED

VIEWS: Final = ("auto", "json", "text", "bytes")

TEXT_BYTES_MAX: Final = 64 * 1024
DUMP_BYTES_MAX: Final = 4 * 1024
EXCERPT_BYTES_MAX: Final = 120
JSON_DEPTH_MAX: Final = 32  # The size of the indented output grows with the nesting depth.


@frozen
class Body:
    """A message body, formatted for a page."""

    view: str
    text: str
    remarks: tuple[str, ...]


def format_body(message: Message, view: str) -> Body:
    """Format the body in one of `VIEWS`, falling back to text or bytes if it is not JSON."""
    remarks = []
    start = _body_prefix(message, TEXT_BYTES_MAX + 1)
    if start is None:
        start, view = message.stored_body, "bytes"
        remarks.append(
            "The body is shown as stored, because it is corrupt or because its format needs the "
            "compression extra (dledger-py[compression])."
        )
    if view in ("auto", "json"):
        json_text = _indent_json(start)
        if json_text is not None:
            return Body("json", visible(json_text), ())
        if view == "json":
            remarks.append("The body is not JSON, or is too large or too deeply nested to format.")
        view = "text" if _is_text(start) else "bytes"
    limit = TEXT_BYTES_MAX if view == "text" else DUMP_BYTES_MAX
    if len(start) > limit:
        remarks.append(
            f"Only the first {size(limit)} are shown. Download the body to see all of it."
        )
    if view == "text":
        return Body(view, visible(start[:limit].decode(errors="replace")), tuple(remarks))
    return Body(view, _dump(start[:limit]), tuple(remarks))


def excerpt(message: Message) -> str:
    """Return a one-line excerpt of the body, for use in a list."""
    if call := task_call(message):
        return visible(call)
    start = _body_prefix(message, EXCERPT_BYTES_MAX + 1)
    if start is None or not _is_text(start):
        return f"({size(len(message.stored_body))} of binary data)"
    text = visible(" ".join(start[:EXCERPT_BYTES_MAX].decode(errors="ignore").split()))
    return text + "…" if len(start) > EXCERPT_BYTES_MAX else text or "(blank)"


def preview(start: str) -> str:
    """Return a job's preview of its body, for use in a list."""
    if "\0" in start or "\N{REPLACEMENT CHARACTER}" in start:
        return "(binary data)"
    return visible(start.strip()) or "(blank)"


def _body_prefix(message: Message, count: int) -> bytes | None:
    if not message.sys_flag & COMPRESSED:
        return message.stored_body[:count]
    try:
        return decompress_start(message.stored_body, message.sys_flag, count)
    except CompressionError:
        return None


def _is_text(start: bytes) -> bool:
    try:
        return "\0" not in codecs.getincrementaldecoder("utf-8")().decode(start)
    except UnicodeDecodeError:
        return False


def _indent_json(body: bytes) -> str | None:
    """Return the body as indented JSON, or None if it cannot be formatted.

    Numbers, escapes and duplicate keys are preserved exactly.
    """
    if len(body) > TEXT_BYTES_MAX:
        return None
    try:
        level = [msgspec.json.decode(body)]
        for _ in range(JSON_DEPTH_MAX):
            children = (
                item.values() if isinstance(item, dict) else item
                for item in level
                if isinstance(item, dict | list)
            )
            level = [value for values in children for value in values]
        text = "" if level else msgspec.json.format(body).decode()
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
    return text if 0 < len(text) <= 4 * TEXT_BYTES_MAX else None


def _dump(content: bytes) -> str:
    lines = []
    for offset in range(0, len(content), 16):
        row = content[offset : offset + 16]
        letters = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in row)
        lines.append(f"{offset:04x}  {row.hex(' '):<47}  {letters}")
    return "\n".join(lines)
