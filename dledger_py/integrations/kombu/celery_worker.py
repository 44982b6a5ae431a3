"""Adapts a Celery worker to the transport, with a bootstep and with signals.

Only a worker imports this module. What has no public hook is in `celery_internals`.

Celery cannot return a task that it has reserved, so the transport has no buffer, and receives a
message only when the pool has a free slot. The prefetch count cannot express that limit, because it
ignores running tasks that were acknowledged early. No signal reports a completion to the main
process, so the pool's callbacks are wrapped. A due task must skip Celery's timer, which raises the
prefetch count and would give one worker all the tasks that become due together.

Only the prefork pool calls a task's error callback. In the others, a task that raises SystemExit
would keep its slot and its message for ever, so the wrappers call it for them.

Each queue's consumer only announces its messages, so two queues never take the same slot.
"""

import logging
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, proxy

from billiard.einfo import ExceptionInfo
from celery import bootsteps, signals
from celery.app.defaults import DEFAULTS
from celery.concurrency import get_implementation
from celery.exceptions import WorkerLostError
from celery.worker.state import reserved_requests

from dledger_py.client.shared_routes import share_with_forks
from dledger_py.integrations.kombu import SCHEME, celery_internals, outbox
from dledger_py.integrations.kombu.channel import Channel
from dledger_py.integrations.kombu.failed_publishes import requeue_after_failed_publishes
from dledger_py.integrations.kombu.work_queues import WorkConsumer

logger = logging.getLogger(__name__)

_DISCARDED_ERRORS: Final[dict[str, type[BaseException]]] = {
    "celery.concurrency.thread": BaseException,
    "celery.concurrency.gevent": Exception,
    "celery.concurrency.eventlet": Exception,
}
"""The errors of a job for which each pool may call no callback. Greenlets need the other ones."""


class WorkerStep(bootsteps.StartStopStep):
    """A step of the worker's consumer. Its hooks leave the tasks of other transports alone."""

    requires = ("celery.worker.consumer.events:Events",)

    def __init__(self, consumer: Any, **_options: object) -> None:
        """Install the hooks. The pool has not forked its processes yet."""
        share_with_forks()
        WorkConsumer.acks_late = all(task.acks_late for task in consumer.app.tasks.values())
        outbox.record_worker(consumer.app.conf.event_exchange, consumer.hub is not None)
        requeue_after_failed_publishes(consumer.app)
        celery_internals.intercept_unknown_tasks(consumer, _postpone_unknown_task)
        signals.task_received.connect(_on_task_received)

    def start(self, consumer: Any) -> None:
        """Adapt the running pool, and the event dispatcher, which each connection creates anew."""
        if consumer.connection.transport.driver_type != SCHEME:
            return
        celery_internals.check_task_handling(consumer.pool)
        if consumer.event_dispatcher is not None:
            celery_internals.stop_batching_events(consumer.event_dispatcher)
        if consumer.hub is not None:  # Only the prefork pool uses the event loop.
            celery_internals.keep_sent_jobs(consumer.pool)
        else:
            celery_internals.settle_immediately(consumer)


def configure_worker(worker: Any) -> None:
    """Let the worker wait out any outage, and use the event loop only for the prefork pool.

    The loop sends the acknowledgements and heartbeats. A solo pool would block it during each task,
    and a thread pool during a warm shutdown.
    """
    with worker.app.connection_for_read() as connection:
        if connection.transport.driver_type != SCHEME:
            return
    if worker.app.conf.broker_connection_max_retries == DEFAULTS["broker_connection_max_retries"]:
        worker.app.conf.broker_connection_max_retries = None
    pool_class = get_implementation(worker.pool_cls)
    if all(base.__module__ != "celery.concurrency.prefork" for base in pool_class.__mro__):
        celery_internals.disable_event_loop(worker)


def _postpone_unknown_task(message: Any, error: KeyError) -> bool:
    """Leave a task for a newer worker that may know it. See docs/decisions/worker-consumers.md."""
    channel = message.channel
    if not isinstance(channel, Channel) or not channel.settle_unknown_task(message.delivery_tag):
        return False
    logger.info("task %.200s is not registered, and is left for another worker", error)
    return True


def _on_task_received(sender: Any, request: Any, **_arguments: object) -> None:
    if not isinstance(request.message.channel, Channel):
        return
    if sender not in _workers:
        _workers[sender] = PoolSlots(sender)
    _workers[sender].record(request)
    if request.eta and request.eta <= datetime.now(UTC):
        # Celery's timer would hold the task for up to a second without a slot, while the worker
        # received every other task that is due.
        celery_internals.skip_timer(request)


class PoolSlots:
    """Reports whether a worker can start another task, and wakes its loop when a task ends."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = proxy(consumer)
        self._requests: WeakSet[Any] = WeakSet()
        self._wake: Callable[[], None] = lambda: None
        modules = (base.__module__ for base in type(consumer.pool).__mro__)
        self._discarded = next(filter(None, map(_DISCARDED_ERRORS.get, modules)), None)
        celery_internals.wrap_jobs(consumer.pool, self._apply_and_watch)

    def record(self, request: Any) -> None:
        """Record that the worker has received a task, and take control of its channel."""
        channel = request.message.channel
        channel.pool_slots, self._wake = self, channel.connection.arrived.set
        self._requests.add(request)

    def has_free_slot(self) -> bool:
        """Check whether a task would start now. Those that wait for an `eta` occupy no slot."""
        # An autoscaler grows the pool only when more tasks are reserved than there are processes.
        autoscaler = getattr(self._consumer.controller, "autoscaler", None)
        # A cold shutdown stops the pool in a signal handler, which can run between any two lines.
        pool = self._consumer.pool
        slots = autoscaler.max_concurrency if autoscaler else celery_internals.pool_size(pool)
        reserved = len(reserved_requests)
        if reserved >= slots and len(_workers) > 1:  # The workers of one process share the set.
            reserved = sum(request in reserved_requests for request in self._requests)
        return bool(reserved < slots)

    def _apply_and_watch(self, apply: Any, job: Any, /, *arguments: Any, **options: Any) -> Any:
        on_result, on_error = options.get("callback"), options.get("error_callback")
        if on_result is not None and on_error is not None:
            options["callback"] = partial(self._report, on_result, on_error)
            options["error_callback"] = partial(self._report_error, on_error)
            if self._discarded is not None:
                job = partial(self._run, self._discarded, job)
        return apply(job, *arguments, **options)

    def _run(
        self, discarded: type[BaseException], job: Any, /, *arguments: Any, **options: Any
    ) -> Any:
        try:
            return job(*arguments, **options)
        except discarded as error:
            return ExceptionInfo() if isinstance(error, Exception) else _as_lost_worker(error)

    def _report(self, on_result: Any, on_error: Any, outcome: Any, **options: Any) -> Any:
        callback = on_error if isinstance(outcome, ExceptionInfo) else on_result
        return self._call_and_wake(callback, outcome, **options)

    def _report_error(self, on_error: Any, *arguments: Any, **options: Any) -> Any:
        if celery_internals.is_stopping():
            # A supervisor such as systemd also sends its SIGTERM to the pool's processes. Celery
            # would acknowledge the tasks that this interrupts.
            for request in list(self._requests):
                request.task.reject_on_worker_lost = True
        return self._call_and_wake(on_error, *arguments, **options)

    def _call_and_wake(self, callback: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        try:
            return callback(*arguments, **options)
        finally:
            self._wake()


def _as_lost_worker(error: BaseException) -> Any:
    """Describe a task's exit as the loss of its process, for which Celery stores a failure."""
    try:
        raise WorkerLostError(repr(error)) from error
    except WorkerLostError:
        return ExceptionInfo()


_workers: WeakKeyDictionary[Any, PoolSlots] = WeakKeyDictionary()

# Celery imports all steps before it creates any, and these two choose when they are created.
celery_internals.enable_mingle_and_gossip()
