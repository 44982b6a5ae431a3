"""Keeps a Celery worker from discarding a task that a newer worker may know.

Celery rejects such a task and stores a failure as its result before it sends any signal, so this
module wraps the method that does so.

See also: docs/decisions/worker-consumers.md.
"""

import logging
import sys
from functools import wraps
from typing import Any

logger = logging.getLogger(__name__)


def postpone_unknown_tasks() -> None:
    """Wrap the method of Celery's consumer, if this process has one. Other transports bypass it."""
    consumer_class = getattr(sys.modules.get("celery.worker.consumer.consumer"), "Consumer", None)
    if consumer_class is None or hasattr(consumer_class.on_unknown_task, "postpones"):
        return
    discard = consumer_class.on_unknown_task

    @wraps(discard)
    def on_unknown_task(consumer: Any, body: object, message: Any, exc: KeyError) -> None:
        settle = getattr(message.channel, "settle_unknown_task", None)
        if settle is not None and settle(message.delivery_tag):
            logger.info("task %.200s is not registered, and is left for another worker", exc)
        else:
            discard(consumer, body, message, exc)

    vars(on_unknown_task)["postpones"] = True
    consumer_class.on_unknown_task = on_unknown_task
