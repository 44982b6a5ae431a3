"""Requeues a Celery task that fails, in whatever way, after an outage has kept it from publishing.

Celery acknowledges or rejects such a task. With AMQP, that outcome is lost with the connection, so
the task runs again. This transport delivers outcomes after an outage, which would lose the task's
retry or the rest of its chain.

A task may hide the error, and a hard time limit kills its process. Before each publish, the process
therefore marks the delivery in shared memory with the time from which the publish counts as failed.
Each delivery has its own mark, so that one queue that refuses sends does not repeat other tasks.

A task's own threads and a pool that does not fork cannot set a mark. For them, the channel adds a
note to its error, which reaches the main process in the text of the traceback.
"""

import logging
import math
import mmap
import struct
import sys
import time
from contextlib import suppress
from functools import wraps
from typing import Any, Final

from kombu import Producer
from kombu.exceptions import OperationalError

from dledger_py.client import ClientError

logger = logging.getLogger(__name__)

TEMPORARY_NOTE: Final = "The dledger transport may be able to publish this message later."

STALL_S: Final = 1.0
"""An interrupted publish counts as failed after this long. Time limits also hit healthy ones."""

SLOTS: Final = 256 * 1024
"""With this many, a delivery is unlikely to replace the mark of another one that is running."""

_MARK: Final = struct.Struct("qd")  # The hash of the delivery tag, and the time.


class _Marks:
    """A time for each delivery tag, which is shared with the processes that are forked later."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, SLOTS * _MARK.size)

    def __getitem__(self, tag: str) -> float:
        owner, failed_at = _MARK.unpack_from(self._memory, hash(tag) % SLOTS * _MARK.size)
        return float(failed_at) if owner == hash(tag) else math.inf

    def __setitem__(self, tag: str, failed_at: float) -> None:
        start = hash(tag) % SLOTS * _MARK.size
        self._memory[start : start + _MARK.size] = _MARK.pack(hash(tag), failed_at)


def requeue_after_failed_publishes() -> None:
    """Prepare a worker before it forks its pool. Other transports' tasks are never requeued."""
    from celery import Celery  # A Kombu program may not have Celery.
    from celery.worker.request import Request

    if not hasattr(Request.on_failure, "requeues"):
        marks = _Marks()
        Producer.publish = _marking(Producer.publish, marks)
        Celery.send_task = _marking(Celery.send_task, marks)  # It may declare a reply queue first.
        _requeue_failures(Request, marks)


def _marking(publish: Any, marks: _Marks) -> Any:
    """Wrap the producer instead of the channel, to include connecting, declaring and retrying."""

    @wraps(publish)
    def mark_and_publish(*arguments: Any, **options: Any) -> Any:
        tag = _current_delivery_tag()
        if tag is None or marks[tag] <= time.monotonic():  # An earlier failure keeps its mark.
            return publish(*arguments, **options)
        stalled_at, has_failed = time.monotonic() + STALL_S, False
        try:
            marks[tag] = stalled_at
            return publish(*arguments, **options)
        except BaseException as error:
            has_failed = _is_outage(error, stalled_at)
            raise
        finally:
            marks[tag] = -math.inf if has_failed else math.inf

    return mark_and_publish


def _current_delivery_tag() -> str | None:
    """Return the tag of this thread's outermost task, which may be calling others directly."""
    tasks = sys.modules["celery._state"]._task_stack.stack
    requests = tasks[0].request_stack.stack if tasks else ()
    return (requests[0].properties or {}).get("delivery_tag") if requests else None


def _is_outage(error: BaseException, stalled_at: float) -> bool:
    cause = error.__cause__ if isinstance(error, OperationalError) else error
    if isinstance(cause, ClientError):
        return cause.retryable
    soft_limit = sys.modules["celery.exceptions"].SoftTimeLimitExceeded
    is_interrupted = isinstance(error, soft_limit) or not isinstance(error, Exception)
    return is_interrupted and stalled_at <= time.monotonic()


def _requeue_failures(request_class: Any, marks: _Marks) -> None:
    fail, time_out = request_class.on_failure, request_class.on_timeout

    @wraps(fail)
    def on_failure(request: Any, exc_info: Any, *arguments: Any, **options: Any) -> Any:
        if _can_requeue(request, exc_info) and (
            marks[request.message.delivery_tag] <= time.monotonic()
            or TEMPORARY_NOTE in exc_info.traceback
        ):
            logger.warning(
                "task %s[%s] could not publish, and is requeued", request.name, request.id
            )
            request.message.is_requeued = True
            exceptions = sys.modules["celery.exceptions"]
            try:
                raise exceptions.Reject(requeue=True)
            except exceptions.Reject:
                exc_info = type(exc_info)()  # It describes the current exception.
        return fail(request, exc_info, *arguments, **options)

    @wraps(time_out)
    def on_timeout(request: Any, soft: bool, timeout: float) -> None:
        # A hard limit would fail the rest of the chain. Only prefork calls `on_failure` first.
        if hasattr(request.message, "is_requeued"):
            return
        if soft or not _is_held(request):
            time_out(request, soft, timeout)
            return
        if marks[request.message.delivery_tag] > time.monotonic():
            with suppress(OperationalError):  # An unsent result would leave the task unsettled.
                time_out(request, soft, timeout)
                return
        logger.warning("task %s[%s] could not publish, and is requeued", request.name, request.id)
        sys.modules["celery.worker.state"].task_ready(request)
        request.reject(requeue=True)

    vars(on_failure)["requeues"] = True
    request_class.on_failure, request_class.on_timeout = on_failure, on_timeout


def _can_requeue(request: Any, exc_info: Any) -> bool:
    """Exclude outcomes that are not failures, and broadcasts, whose attempts nothing limits."""
    error, exceptions = exc_info.exception, sys.modules["celery.exceptions"]
    if isinstance(error, sys.modules["billiard.einfo"].ExceptionWithTraceback):
        error = error.exc
    if isinstance(error, exceptions.Retry | exceptions.Ignore | exceptions.Terminated):
        return False
    return _is_held(request)


def _is_held(request: Any) -> bool:
    is_popped = getattr(request.message.channel, "is_popped", None)
    return bool(not request.acknowledged and is_popped and is_popped(request.message.delivery_tag))
