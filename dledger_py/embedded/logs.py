"""Sends the servers' log lines to the standard logger `dledger_py.embedded`.

Unconfigured, structlog prints every line to standard output. So while a cluster runs, a processor
in front takes the lines of the cluster's own tasks, and passes all others on.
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
    """A server as its log lines name it. A killed one is silent while its tasks end."""

    name: str
    silent: bool = False


SOURCE: Final[ContextVar[LogSource | None]] = ContextVar("embedded server", default=None)
"""The server that the current task belongs to."""

logger = logging.getLogger("dledger_py.embedded")

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING}


@contextmanager
def diverted_logs() -> Iterator[None]:
    """For as long as one cluster runs."""
    processors = structlog.get_config()["processors"]
    if not isinstance(processors, list):  # the program's own, which cannot be changed
        processors = []
    processors.insert(0, _divert)
    try:
        yield
    finally:
        if _divert in processors:
            processors.remove(_divert)


@contextmanager
def logged_as(source: LogSource) -> Iterator[None]:
    """For a call into the servers from one of the program's own tasks."""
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
