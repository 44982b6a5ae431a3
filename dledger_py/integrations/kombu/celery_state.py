"""Reads what Celery knows but does not tell a transport: its free pool slots and its broadcasts.

Celery's modules are looked up instead of imported, because a Kombu program may not have Celery.

Celery cannot return a task that it has reserved, so the transport has no buffer, and receives a
message only when the pool has a free slot. The prefetch count cannot express that limit, because it
ignores running tasks that were acknowledged early. No signal reports a completion to the main
process, so the pool's callbacks are wrapped. A due task must skip Celery's timer, which raises the
prefetch count and would give one worker all the tasks that become due together.

Only the prefork pool calls a task's error callback. In the others, a task that raises SystemExit
would keep its slot and its message for ever, so the wrappers call it for them.

Celery does not declare a `Broadcast` queue when it sends, so the message alone does not distinguish
a broadcast from a task that cannot be routed.

Each queue's thread waits for a message without receiving it, so two queues never take the same
slot.
"""

import sys
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, proxy

_DISCARDED_ERRORS: Final[dict[str, type[BaseException]]] = {
    "celery.concurrency.thread": BaseException,
    "celery.concurrency.gevent": Exception,
    "celery.concurrency.eventlet": Exception,
}
"""The errors of a job for which each pool may call no callback. Greenlets need the other ones."""


class PoolSlots:
    """Reports whether a worker can start another task, and wakes its loop when a task ends."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = proxy(consumer)
        self._reserved = sys.modules["celery.worker.state"].reserved_requests
        self._requests: WeakSet[Any] = WeakSet()
        self._wake: Callable[[], None] = lambda: None
        self._error_type = sys.modules["billiard.einfo"].ExceptionInfo
        modules = (base.__module__ for base in type(consumer.pool).__mro__)
        self._discarded = next(filter(None, map(_DISCARDED_ERRORS.get, modules)), None)
        self._apply = consumer.pool.on_apply
        consumer.pool.on_apply = self._apply_and_watch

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
        # A stopped prefork pool raises AttributeError for its size.
        pool = self._consumer.pool
        slots = autoscaler.max_concurrency if autoscaler else getattr(pool, "num_processes", 0)
        reserved = len(self._reserved)
        if reserved >= slots and len(_workers) > 1:  # The workers of one process share the set.
            reserved = sum(request in self._reserved for request in self._requests)
        return bool(reserved < slots)

    def _apply_and_watch(self, job: Any, *arguments: Any, **options: Any) -> Any:
        on_result, on_error = options.get("callback"), options.get("error_callback")
        if on_result is not None and on_error is not None:
            options["callback"] = partial(self._report, on_result, on_error)
            options["error_callback"] = partial(self._call_and_wake, on_error)
            if self._discarded is not None:
                job = partial(self._run, self._discarded, job)
        return self._apply(job, *arguments, **options)

    def _run(
        self, discarded: type[BaseException], job: Any, /, *arguments: Any, **options: Any
    ) -> Any:
        try:
            return job(*arguments, **options)
        except discarded:
            return self._error_type()

    def _report(self, on_result: Any, on_error: Any, outcome: Any, **options: Any) -> Any:
        callback = on_error if isinstance(outcome, self._error_type) else on_result
        return self._call_and_wake(callback, outcome, **options)

    def _call_and_wake(self, callback: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        try:
            return callback(*arguments, **options)
        finally:
            self._wake()


_workers: WeakKeyDictionary[Any, PoolSlots] = WeakKeyDictionary()


def watch_pools() -> None:
    """Give each task channel its `PoolSlots` when it delivers its first task to a worker."""
    if (signals := sys.modules.get("celery.signals")) is not None:
        signals.task_received.connect(_on_task_received)


def _on_task_received(sender: Any, request: Any, **_arguments: object) -> None:
    if hasattr(request.message.channel, "pool_slots"):  # Other transports do not have it.
        if sender not in _workers:
            _workers[sender] = PoolSlots(sender)
        _workers[sender].record(request)
        if request.eta and request.eta <= datetime.now(UTC):
            # Celery's timer would hold the task for up to a second without a slot, while the worker
            # received every other task that is due. The task still sees its `eta`.
            request._eta = None


def is_broadcast(exchange: str) -> bool:
    """Check whether an application's `task_queues` has a queue on this fanout exchange.

    Celery does not declare a `Broadcast` queue or its exchange when it sends a task.
    """
    state = sys.modules.get("celery._state")
    return any(
        queue.exchange and (queue.exchange.name, queue.exchange.type) == (exchange, "fanout")
        for app in (list(state._get_active_apps()) if state else ())
        if "amqp" in vars(app)  # An application that has sent nothing may not be configured yet.
        for queue in list(app.amqp.queues.values())
    )
