"""The event log of a run, which is used for the run's checksum and for failure reports.

The log contains all process output, faults and client outcomes. Each event is recorded with its
simulated time and its source.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Any
from zlib import crc32

import structlog
import trio
from attrs import define, field

from chaos.sim.nodes.scheduling import TASKS


class Violation(Exception):
    """An invariant was violated."""


@define(eq=False)
class EventLog:
    """Keeps the text and a checksum of all events."""

    trace: int = 0
    folder: str = ""
    events: int = 0
    has_failed: bool = False
    """Once this is set, the shutdown does not displace the events that led to the failure."""
    on_server_event: Callable[[str, str, Mapping[str, Any]], None] = lambda *_event: None
    """Called with the source, the level and the fields of each event that a live server logs."""
    _lines: list[tuple[float, str, str]] = field(factory=list)

    def add(self, source: str, text: str) -> None:
        now = trio.current_time()
        if self.folder:
            text = text.replace(self.folder, "")
        self.events += 1
        self.trace = crc32(f"{now:.6f} {source} {text}".encode(), self.trace)
        if not self.has_failed:
            self._lines.append((now, source, text))

    def lines(self) -> list[str]:
        return [f"{now:10.4f} {source:4} {text}" for now, source, text in self._lines]

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Capture the log output of the servers and clients for the duration of the block."""
        before = structlog.get_config()
        handler = _Handler(self)
        logger = logging.getLogger("dledger_py")
        propagate, logger.propagate = logger.propagate, False
        structlog.configure(
            processors=[self._capture],
            wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
            cache_logger_on_first_use=False,
        )
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)
            logger.propagate = propagate
            structlog.configure(**before)

    def _capture(self, _logger: Any, level: str, event: MutableMapping[str, Any]) -> str:
        tasks = TASKS.get(None)
        fields = []
        for key, value in event.items():
            if isinstance(value, BaseException):
                value = repr(value)
            if key not in ("event", "level"):
                fields.append(f"{key}={value}")
        name = event.get("event", "")
        self.add(tasks.name if tasks is not None else "-", f"{name} {' '.join(fields)}")
        if tasks is not None and not tasks.is_dead:
            self.on_server_event(tasks.name, level, event)
        raise structlog.DropEvent


class _Handler(logging.Handler):
    """Captures the client's log records, because the client uses the standard logging module."""

    def __init__(self, event_log: EventLog) -> None:
        super().__init__(logging.WARNING)
        self._event_log = event_log

    def emit(self, record: logging.LogRecord) -> None:
        tasks = TASKS.get(None)
        self._event_log.add(tasks.name if tasks is not None else "-", record.getMessage())
