"""Reads what Celery knows but does not tell a transport: its free pool slots and its broadcasts.

Celery's modules are looked up instead of imported, because a Kombu program may not have Celery.

Celery cannot return a task that it has reserved, so the transport has no buffer, and receives a
message only when the pool has a free slot. The prefetch count cannot express that limit, because it
ignores running tasks that were acknowledged early. No signal reports a completion to the main
process, so the pool's callbacks are wrapped. A due task must skip Celery's timer, which raises the
prefetch count and would give one worker all the tasks that become due together.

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

_COMPLETION_CALLBACKS: Final = ("callback", "error_callback")


class PoolSlots:
    """Reports whether a worker can start another task, and wakes its loop when a task ends."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = proxy(consumer)
        self._reserved = sys.modules["celery.worker.state"].reserved_requests
        self._requests: WeakSet[Any] = WeakSet()
        self._wake: Callable[[], None] = lambda: None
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
        slots = autoscaler.max_concurrency if autoscaler else self._consumer.pool.num_processes
        reserved = len(self._reserved)
        if reserved >= slots and len(_workers) > 1:  # The workers of one process share the set.
            reserved = sum(request in self._reserved for request in self._requests)
        return bool(reserved < slots)

    def _apply_and_watch(self, *arguments: Any, **options: Any) -> Any:
        for name in _COMPLETION_CALLBACKS:
            if options.get(name) is not None:
                options[name] = partial(self._call_and_wake, options[name])
        return self._apply(*arguments, **options)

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
