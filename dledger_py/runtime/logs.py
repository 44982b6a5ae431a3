"""Configures structlog for a process.

Modules create a logger with `log = structlog.get_logger()` and call
`log.info("area.past_participle", key=value)`. Output goes to standard error, as JSON by default and
as readable text on a terminal. Values bound with `structlog.contextvars` (such as `node` and
`conn`) are inherited by Trio tasks and added to every line.
"""

import logging
import sys
from contextlib import suppress
from typing import Any, TextIO

import msgspec
import structlog

LEVELS = ("debug", "info", "warning", "error")


class _Logger(structlog.WriteLogger):
    """A logger that drops a line if the write fails.

    A full log disk or a broken pipe must not stop a server.
    """

    def msg(self, message: str) -> None:
        with suppress(OSError):
            super().msg(message)

    debug = info = warning = error = critical = exception = msg


def configure(
    *, level: str = "info", json: bool | None = None, stream: TextIO | None = None
) -> None:
    """Configure logging for this process.

    Call this before anything is logged, because loggers cache their configuration on first use. If
    `json` is None, JSON is written unless both standard output and standard error are terminals.

    **Raises** ValueError if the level is unknown.
    """
    check_level("log_level", level)
    stream = stream or sys.stderr
    if json is None:
        json = not (sys.stdout.isatty() and sys.stderr.isatty())
    structlog.configure(
        processors=_processors(json=json),
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, level.upper())),
        logger_factory=lambda *_: _Logger(stream),
        cache_logger_on_first_use=True,
    )


def check_level(setting: str, level: str) -> None:
    """Raise ValueError if `level` is not a known log level."""
    if level.lower() not in LEVELS:
        raise ValueError(f"{setting} = {level!r}: expected one of {', '.join(LEVELS)}")


def _processors(*, json: bool) -> list[Any]:
    shared: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if json:
        return [
            *shared,
            structlog.processors.format_exc_info,
            structlog.processors.EventRenamer("event"),
            structlog.processors.JSONRenderer(serializer=_to_json),
        ]
    return [
        *shared,
        structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
        ),
    ]


def _to_json(event: Any, **_: Any) -> str:
    # Values that JSON cannot represent are logged as strings, so that the line is not lost.
    return msgspec.json.encode(event, enc_hook=repr).decode()
