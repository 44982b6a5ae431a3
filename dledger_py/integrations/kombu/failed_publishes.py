"""Requeues a Celery task that fails, in whatever way, after an outage has kept it from publishing.

Celery acknowledges or rejects such a task. With AMQP, that outcome is lost with the connection, so
the task runs again. This transport delivers outcomes after an outage, which would lose the task's
retry or the rest of its chain.

A task may hide the error, and a hard time limit kills its process. Before each publish, the process
therefore marks the delivery in shared memory with the time from which the publish counts as failed.
Each delivery has its own mark, so that one queue that refuses sends does not repeat other tasks.

A task's own threads and a pool that does not fork cannot set a mark. For them, the transport adds
a note to its error, which reaches the main process in the text of the traceback.
"""

import logging
import math
import mmap
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery import signals
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded, Terminated
from celery.worker.request import Request
from celery.worker.state import task_ready
from kombu.exceptions import OperationalError
from kombu.utils.imports import symbol_by_name

from dledger_py.client import ClientError
from dledger_py.integrations.kombu import celery_internals
from dledger_py.integrations.kombu.channel import TEMPORARY_NOTE, Channel

logger = logging.getLogger(__name__)

STALL_S: Final = 1.0
"""An interrupted publish counts as failed after this long. Time limits also hit healthy ones."""

SLOTS: Final = 256 * 1024
"""With this many, a delivery is unlikely to replace the mark of another one that is running."""

_MARK: Final = struct.Struct("qd")  # The hash of the delivery tag, and the time.
_ALREADY: Final = -math.inf
_NEVER: Final = math.inf


class _Marks:
    """A time for each delivery tag, which is shared with the processes that are forked later."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, SLOTS * _MARK.size)

    def __getitem__(self, tag: str) -> float:
        owner, failed_at = _MARK.unpack_from(self._memory, hash(tag) % SLOTS * _MARK.size)
        return float(failed_at) if owner == hash(tag) else _NEVER

    def __setitem__(self, tag: str, failed_at: float) -> None:
        start = hash(tag) % SLOTS * _MARK.size
        self._memory[start : start + _MARK.size] = _MARK.pack(hash(tag), failed_at)

    def has_failed(self, tag: str) -> bool:
        """Check whether a publish of this delivery has met an outage, or has stalled."""
        return self[tag] <= time.monotonic()


_marks: Final = _Marks()

_delivery_tag: ContextVar[str | None] = ContextVar("delivery tag", default=None)
"""The delivery of the latest task that the worker has started in this thread or greenlet."""


def requeue_after_failed_publishes(app: Any) -> None:
    """Prepare a worker's application, before the worker forks its pool."""
    _mark_publishes()
    # `Task.Request` is Celery's hook for the failures that the main process handles. The base class
    # covers the tasks that are registered later.
    for task in (app.Task, *app.tasks.values()):
        task.Request = _with_requeuing(symbol_by_name(task.Request))


# --- in the process that runs the task -----------------------------------------------------------


@cache  # A process may start several workers.
def _mark_publishes() -> None:
    signals.task_prerun.connect(_on_task_prerun)
    # Wrapping the producer instead of the channel includes connecting, declaring and retrying.
    celery_internals.wrap_publishing(_marking)


def _on_task_prerun(task: Any, **_arguments: object) -> None:
    request = task.request
    if not request.is_eager:  # An eager task publishes for the task that has called it.
        _delivery_tag.set((request.properties or {}).get("delivery_tag"))


def _marking(publish: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(publish)
    def mark_and_publish(*arguments: Any, **options: Any) -> Any:
        tag = _delivery_tag.get()
        if tag is None or _marks.has_failed(tag):  # An earlier failure keeps its mark.
            return publish(*arguments, **options)
        stalled_at, has_failed = time.monotonic() + STALL_S, False
        try:
            _marks[tag] = stalled_at  # This mark stays if the process is killed.
            return publish(*arguments, **options)
        except BaseException as error:
            has_failed = _is_outage(error, stalled_at)
            raise
        finally:
            _marks[tag] = _ALREADY if has_failed else _NEVER

    return mark_and_publish


def _is_outage(error: BaseException, stalled_at: float) -> bool:
    cause = error.__cause__ if isinstance(error, OperationalError) else error
    if isinstance(cause, ClientError):
        return cause.retryable
    is_interrupted = isinstance(error, SoftTimeLimitExceeded) or not isinstance(error, Exception)
    return is_interrupted and stalled_at <= time.monotonic()


# --- in the worker's main process ----------------------------------------------------------------


class _RequeuingRequest(Request):
    """Requeues its task instead of failing it. The tasks of other transports are never requeued."""

    _is_requeued = False

    def on_failure(self, exc_info: Any, *arguments: Any, **options: Any) -> Any:
        """Replace the error with a rejection that requeues, if the task could not publish."""
        is_eligible = self._can_requeue() and _is_failure(exc_info.exception)
        if is_eligible and (self._is_marked() or TEMPORARY_NOTE in exc_info.traceback):
            self._record_requeue()
            try:
                raise Reject(requeue=True)
            except Reject:
                exc_info = ExceptionInfo()  # It describes the current exception.
        return super().on_failure(exc_info, *arguments, **options)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Keep a hard time limit from failing such a task, and with it the rest of its chain."""
        if self._is_requeued:  # Only the prefork pool calls `on_failure` first.
            return
        if soft or not self._can_requeue():
            super().on_timeout(soft, timeout)
            return
        if not self._is_marked():
            with suppress(OperationalError):  # An unsent result would leave the task unsettled.
                super().on_timeout(soft, timeout)
                return
        self._record_requeue()
        task_ready(self)
        self.reject(requeue=True)

    def _can_requeue(self) -> bool:
        """Exclude settled tasks, and broadcasts, whose attempts nothing limits."""
        channel, tag = self.message.channel, self.message.delivery_tag
        return not self.acknowledged and isinstance(channel, Channel) and channel.is_popped(tag)

    def _is_marked(self) -> bool:
        return _marks.has_failed(self.message.delivery_tag)

    def _record_requeue(self) -> None:
        logger.warning("task %s[%s] could not publish, and is requeued", self.name, self.id)
        self._is_requeued = True


@cache
def _with_requeuing(request_class: type) -> type:
    """Return a subclass in which the application's own overrides still run first."""
    if issubclass(request_class, _RequeuingRequest):
        return request_class
    if request_class is Request:
        return _RequeuingRequest
    return type(request_class.__name__, (request_class, _RequeuingRequest), {})


def _is_failure(error: BaseException) -> bool:
    """Exclude the other outcomes that Celery reports as errors."""
    if isinstance(error, ExceptionWithTraceback):
        error = error.exc
    return not isinstance(error, Retry | Ignore | Terminated)
