"""Redirects the servers' logs to the standard library logger `dledger_py.embedded`.

By default, structlog prints every line to standard output. While a cluster runs, an extra processor
intercepts the events from the cluster's tasks and leaves other events unchanged.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import structlog
from attrs import define
from structlog.typing import EventDict


@define(eq=False)
class LogSource:
    """Identifies a server in log lines. A killed server's logs are dropped while it shuts down."""

    name: str
    silent: bool = False


SOURCE: Final[ContextVar[LogSource | None]] = ContextVar("embedded server", default=None)
"""The server that the current task belongs to."""

logger = logging.getLogger("dledger_py.embedded")

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING}


@contextmanager
def diverted_logs() -> Iterator[None]:
    """Redirect the servers' logs for the duration of the block."""
    processors = structlog.get_config()["processors"]
    if not isinstance(processors, list):  # The application's processor list cannot be modified.
        processors = []
    processors.insert(0, _divert)
    try:
        yield
    finally:
        if _divert in processors:
            processors.remove(_divert)


@contextmanager
def logged_as(source: LogSource) -> Iterator[None]:
    """Attribute the block's log events to *source*.

    Use this when an application task calls into a server.
    """
    token = SOURCE.set(source)
    try:
        yield
    finally:
        SOURCE.reset(token)


def _divert(_logger: object, method: str, event: EventDict) -> EventDict:
    if (source := SOURCE.get()) is None:
        return event
    level = _LEVELS.get(method, logging.ERROR)
    if not source.silent and logger.isEnabledFor(level):
        name, error = event.pop("event"), event.pop("exc_info", None)
        values = " ".join(f"{key}={value!r}" for key, value in event.items())
        logger.log(level, "%s: %s %s", source.name, name, values, exc_info=error)
    raise structlog.DropEvent
