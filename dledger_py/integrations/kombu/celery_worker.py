"""Reads what Celery knows but does not tell a transport: its free slots, reports and broadcasts.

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

import os
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, proxy

from dledger_py.integrations.kombu import SCHEME, formats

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
        if hasattr(getattr(consumer.pool, "_pool", None), "flush"):
            consumer.pool.flush = partial(_flush_unsent_jobs, consumer.pool._pool)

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
            options["error_callback"] = partial(self._report_error, on_error)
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

    def _report_error(self, on_error: Any, *arguments: Any, **options: Any) -> Any:
        if sys.modules["celery.worker.state"].should_stop is not None:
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


def _flush_unsent_jobs(pool: Any) -> None:
    """Let a prefork pool that is closing discard only the jobs that it has not sent to a process.

    It discards every job whose start has not been reported. One that was sent would still run, but
    would be redelivered, and its process would wait 30 s for the pool to read its result.
    """
    sent = [job for job in pool._cache.values() if job._write_to and not job._accepted]
    for job in sent:
        job._accepted = True
    try:
        pool.flush()
    finally:
        for job in sent:
            job._accepted = bool(job.worker_pids())


_workers: WeakKeyDictionary[Any, PoolSlots] = WeakKeyDictionary()

_main_processes: dict[int, tuple[str, bool]] = {}
"""By process id, a worker's event exchange and whether it uses the event loop."""


def watch_pools() -> None:
    """Choose each worker's loop, and give a channel its `PoolSlots` with its first task."""
    if (signals := sys.modules.get("celery.signals")) is not None:
        signals.worker_init.connect(_on_worker_init)
        signals.worker_ready.connect(_on_worker_ready)
        signals.task_received.connect(_on_task_received)


def _on_worker_init(sender: Any, **_arguments: object) -> None:
    """Use the event loop only for the prefork pool.

    The loop sends the acknowledgements and heartbeats. A solo pool would block it during each task,
    and a thread pool during a warm shutdown.
    """
    if sender.use_eventloop and sender._conninfo.transport.driver_type == SCHEME:
        pool_class = sys.modules["celery.concurrency"].get_implementation(sender.pool_cls)
        modules = (base.__module__ for base in pool_class.__mro__)
        sender.use_eventloop = "celery.concurrency.prefork" in modules
    _main_processes[os.getpid()] = (sender.app.conf.event_exchange, sender.use_eventloop)


def _on_worker_ready(sender: Any, **_arguments: object) -> None:
    """Record a gevent worker, which creates its first transport only after `worker_init`."""
    _main_processes.setdefault(os.getpid(), (sender.app.conf.event_exchange, False))


def _on_task_received(sender: Any, request: Any, **_arguments: object) -> None:
    if hasattr(request.message.channel, "pool_slots"):  # Other transports do not have it.
        if sender not in _workers:
            _workers[sender] = PoolSlots(sender)
        _workers[sender].record(request)
        if sender.event_dispatcher is not None:
            # A batch has the routing key `task.multi`, which a receiver of one type would miss.
            sender.event_dispatcher.buffer_group = frozenset()
        if request.eta and request.eta <= datetime.now(UTC):
            # Celery's timer would hold the task for up to a second without a slot, while the worker
            # received every other task that is due. The task still sees its `eta`.
            request._eta = None


def is_report(exchange: str, message: formats.Payload) -> bool:
    """Check whether a worker's main process is publishing an event, a control reply or a result.

    A task must wait for its own result, so results count only where the main process runs no tasks.
    """
    if (worker := _main_processes.get(os.getpid())) is None:
        return False
    event_exchange, uses_event_loop = worker
    if not exchange:
        return uses_event_loop and formats.is_result(message)
    is_reply = exchange.startswith("reply.") and exchange.endswith(".pidbox")
    return is_reply or exchange == event_exchange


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
