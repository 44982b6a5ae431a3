"""Keeps the text of a message from forging a log line, filling a log or controlling a terminal.

Message ids, reasons and the texts of exceptions can all be chosen by a message's sender.
"""

import logging
import re
from traceback import format_exception
from typing import Final

TEXT_LENGTH_MAX: Final = 2_000  # An error's text may quote a body of several megabytes.
TRACEBACK_LENGTH_MAX: Final = 30_000  # This is enough for about 150 frames.

_MARGIN: Final = "  | "
"""The start of each further line of a log entry, which no entry's first line has."""

_UNSAFE: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters except the tab, line separators, changes of direction, and surrogates."""


def escaping_logger(name: str) -> logging.Logger:
    """Return a logger whose arguments and tracebacks are shortened and escaped for all handlers."""
    logger = logging.getLogger(name)
    logger.addFilter(_escape_record)
    return logger


def escape(text: str) -> str:
    """Return *text* as one line, with its unsafe characters written as in a Python literal."""
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)


def as_continuation(text: str) -> str:
    """Escape the lines of *text*, and mark each of them as a part of the preceding log entry."""
    lines = text.rstrip("\n").split("\n")
    return "\n".join(_MARGIN + escape(line.removeprefix(_MARGIN)) for line in lines)


def shorten(text: str, length_max: int = TEXT_LENGTH_MAX) -> str:
    """Omit the middle of *text* if it is longer than *length_max*."""
    if len(text) <= length_max:
        return text
    half = length_max // 2
    return f"{text[:half]}[{len(text) - 2 * half} characters omitted]{text[-half:]}"


def short_traceback(error: BaseException | None) -> str:
    """Format *error* and its causes. Each text is shortened, so that none displaces the frames."""
    return shorten("".join(map(shorten, format_exception(error))), TRACEBACK_LENGTH_MAX).rstrip()


def _escape_record(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(
            escape(shorten(str(value))) if isinstance(value, str | BaseException) else value
            for value in record.args
        )
    if record.exc_info and (error := record.exc_info[1]) is not None:
        # Formatters prefer this text to `exc_info`, which error trackers still need.
        record.exc_text = as_continuation(short_traceback(error))
    return True
