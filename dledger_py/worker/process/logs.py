"""Configures the logging of a worker program, and formats errors for it."""

import io
import logging
import sys
import traceback
from typing import Any, Final

from dledger_py.client.logs import as_continuation, escape, short_traceback

logger: Final = logging.getLogger("dledger_py.worker")

_CALLERS: Final = ("dledger_py", "importlib", "contextlib", "anyio", "asyncio", "trio", "outcome")
"""The packages whose frames precede the application's code in a traceback."""


class _EscapingFormatter(logging.Formatter):
    """Escapes the entries of all loggers, because handlers also log the contents of messages."""

    def format(self, record: logging.LogRecord) -> str:
        first, _, rest = super().format(record).partition("\n")
        return f"{escape(first)}\n{as_continuation(rest)}" if rest else escape(first)

    def formatException(self, ei: Any) -> str:
        return short_traceback(ei[1])


def configure_logging(level: str, process_name: str | None = None) -> None:
    """Log readable lines to standard error, unless the application has configured logging."""
    prefix = f"[{process_name}] " if process_name else ""
    layout = f"%(asctime)s.%(msecs)03d %(levelname)-7s {prefix}%(name)s: %(message)s"
    handler = logging.StreamHandler()
    handler.setFormatter(_EscapingFormatter(layout, datefmt="%Y-%m-%d %H:%M:%S"))
    logging.basicConfig(level=level.upper(), handlers=[handler])
    library_log = logging.getLogger("dledger_py")
    if library_log.level == logging.NOTSET:
        library_log.setLevel(level.upper())
    # In a container, standard output is a pipe, which would otherwise hold back `print` output.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def format_traceback(error: BaseException) -> str:
    """Format an error, starting at the application's first frame if it has one."""
    frames = error.__traceback__
    while frames and frames.tb_frame.f_globals.get("__name__", "").split(".")[0] in _CALLERS:
        frames = frames.tb_next
    if frames is None and not isinstance(error, SyntaxError):  # A SyntaxError names its own line.
        frames = error.__traceback__
    return "".join(traceback.format_exception(type(error), error, frames)).rstrip()
