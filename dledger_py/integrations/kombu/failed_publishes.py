"""Requeues a Celery task that has failed because it could not publish during an outage.

Celery acknowledges or rejects such a task. With AMQP, that outcome is lost with the connection, so
the task runs again. This transport delivers outcomes after an outage, which would lose the task's
retry or the rest of its chain.

Kombu replaces the client's error, and a pool process passes an error's cause on only as the text of
a traceback. The channel therefore marks the error with a note, which appears in that text.
"""

import logging
import sys
from functools import wraps
from typing import Any, Final

from kombu.exceptions import OperationalError

logger = logging.getLogger(__name__)

TEMPORARY_NOTE: Final = "The dledger transport may be able to publish this message later."


def requeue_after_failed_publishes() -> None:
    """Wrap the method of Celery's requests, if this is a worker. Other transports bypass it."""
    request_class = getattr(sys.modules.get("celery.worker.request"), "Request", None)
    if request_class is None or hasattr(request_class.on_failure, "requeues"):
        return
    fail = request_class.on_failure

    @wraps(fail)
    def on_failure(request: Any, exc_info: Any, *arguments: Any, **options: Any) -> Any:
        if _is_failed_publish(exc_info) and _can_requeue(request):
            logger.warning(
                "task %s[%s] could not publish, and is requeued", request.name, request.id
            )
            exceptions = sys.modules["celery.exceptions"]
            try:
                raise exceptions.Reject(requeue=True)
            except exceptions.Reject:
                exc_info = type(exc_info)()  # It describes the current exception.
        return fail(request, exc_info, *arguments, **options)

    vars(on_failure)["requeues"] = True
    request_class.on_failure = on_failure


def _is_failed_publish(exc_info: Any) -> bool:
    error = exc_info.exception
    if isinstance(error, sys.modules["billiard.einfo"].ExceptionWithTraceback):
        error = error.exc
    if isinstance(error, sys.modules["celery.exceptions"].Reject):  # `Task.retry` raises this.
        error = error.reason
    return isinstance(error, OperationalError) and TEMPORARY_NOTE in exc_info.traceback


def _can_requeue(request: Any) -> bool:
    """Exclude broadcasts, because nothing limits how often they are requeued."""
    is_popped = getattr(request.message.channel, "is_popped", None)
    return bool(not request.acknowledged and is_popped and is_popped(request.message.delivery_tag))
