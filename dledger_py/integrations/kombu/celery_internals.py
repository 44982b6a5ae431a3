"""Contains every use of Celery, billiard and Kombu for which they offer no public hook.

A program that uses Kombu without Celery also imports this module, so each function imports what it
needs.

Invariant: If one of these names changes, a warning at start-up says what stops working, and no
function here fails because of it.

See also: docs/decisions/library-internals.md.
"""

from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, Final

from kombu import Message, Producer

from dledger_py.integrations.kombu import SCHEME
from dledger_py.library_checks import check_internals, require_supported

Function = Callable[..., Any]

_check: Final = partial(check_internals, "Celery or billiard")


def require_supported_versions() -> None:
    """Refuse releases that may mishandle tasks. **Raises** `UnsupportedVersion`."""
    for library in ("celery", "kombu", "billiard"):
        try:
            module = import_module(library)
        except ImportError:  # A Kombu program may not have Celery.
            continue
        require_supported(library, module.__version__)


# --- applications --------------------------------------------------------------------------------


def active_apps() -> list[Any]:
    """Return this process's Celery applications. A transport is not told which one uses it."""
    registry = _app_registry()
    return list(registry()) if registry is not None else []


@cache
def _app_registry() -> Function | None:
    try:
        import celery  # noqa: F401
    except ImportError:
        return None
    find = partial(resolve_name, "celery._state:_get_active_apps")
    is_found = _check(find, otherwise="a task for a Broadcast queue may be refused as unroutable")
    return find() if is_found else None


def is_broadcast(exchange: str) -> bool:
    """Check whether an application's `task_queues` has a queue on this fanout exchange.

    Celery does not declare a `Broadcast` queue or its exchange when it sends a task, so the message
    alone does not distinguish a broadcast from a task that cannot be routed.
    """
    return any(
        queue.exchange and (queue.exchange.name, queue.exchange.type) == (exchange, "fanout")
        for app in active_apps()
        if "amqp" in vars(app)  # An application that has sent nothing may not be configured yet.
        for queue in list(app.amqp.queues.values())
    )


def wrap_publishing(decorator: Callable[[Function], Function]) -> None:
    """Decorate the methods with which anything in this process publishes.

    No signal reports a failed publish, and a task may publish with any application or producer.
    Both methods are public, so their names need no check.
    """
    from celery import Celery

    Producer.publish = decorator(Producer.publish)
    Celery.send_task = decorator(Celery.send_task)  # It may declare a reply queue first.


# --- a worker's start ----------------------------------------------------------------------------


def disable_event_loop(worker: Any) -> None:
    """Make a worker use its blocking loop. A transport can only declare that for all pools."""
    if _check(lambda: worker.use_eventloop, otherwise="running tasks may delay acknowledgements"):
        worker.use_eventloop = False


def enable_mingle_and_gossip() -> None:
    """Add this transport to the lists of those for which a worker runs these steps."""
    for name in ("Mingle", "Gossip"):
        find = partial(resolve_name, f"celery.worker.consumer:{name}.compatible_transports")
        if _check(find, otherwise=f"the worker may skip its step {name}"):
            find().add(SCHEME)


def intercept_unknown_tasks(consumer: Any, intercept: Callable[[Any, KeyError], bool]) -> None:
    """Pass the message of an unregistered task to *intercept*, which returns True to keep it.

    Celery rejects such a task, and stores a failure as its result, before it sends any signal.
    """

    def on_unknown_task(body: object, message: Any, error: KeyError) -> None:
        if not intercept(message, error):
            discard(body, message, error)

    if _check(lambda: consumer.on_unknown_task, otherwise="unregistered tasks fail immediately"):
        discard = consumer.on_unknown_task
        consumer.on_unknown_task = on_unknown_task


def stop_batching_events(dispatcher: Any) -> None:
    """Send events separately, because a receiver of one type misses the key `task.multi`."""
    if _check(lambda: dispatcher.buffer_group, otherwise="an event receiver may miss task events"):
        dispatcher.buffer_group = frozenset()


def settle_immediately(consumer: Any) -> None:
    """Make a worker with a blocking loop send each acknowledgement without waiting for that loop.

    Celery does so by itself from version 5.7. A solo pool blocks the loop until its task has ended.
    """

    def call_soon(function: Function, *arguments: Any, **options: Any) -> Any:
        if isinstance(getattr(function, "__self__", None), Message):
            return function(*arguments, **options)
        return type(consumer).call_soon(consumer, function, *arguments, **options)

    consumer.call_soon = call_soon


def keep_sent_jobs(pool: Any) -> None:
    """Let a prefork pool that is closing discard only the jobs that it has not sent to a process.

    It discards every job whose start has not been reported. One that was sent would still run, but
    would be redelivered, and its process would wait 30 s for the pool to read its result.
    """

    def probe() -> object:
        job = resolve_name("billiard.pool:ApplyResult")(cache={}, callback=None)
        return pool._pool.flush, pool._pool._cache, job._write_to, job._accepted

    if _check(probe, otherwise="a task that starts during a shutdown may run twice"):
        pool.flush = partial(_flush_unsent_jobs, pool._pool)


def _flush_unsent_jobs(pool: Any) -> None:
    sent = [job for job in pool._cache.values() if job._write_to and not job._accepted]
    for job in sent:
        job._accepted = True
    try:
        pool.flush()
    finally:
        for job in sent:
            job._accepted = bool(job.worker_pids())


# --- a worker's tasks ----------------------------------------------------------------------------


def check_task_handling(pool: Any) -> None:
    """Check the names that the remaining functions use, before the first task arrives."""
    _check(lambda: pool.on_apply, otherwise="tasks start late, and one that exits keeps its slot")
    _check(
        partial(resolve_name, "celery.worker.request:Request._eta"),
        otherwise="one worker may receive all the tasks that become due together",
    )
    _check(
        partial(resolve_name, "celery.worker.state:should_stop"),
        otherwise="a task is lost if a SIGTERM to the whole process group interrupts it",
    )


def pool_size(pool: Any) -> int:
    """Return how many tasks a pool can run, or 0 if it has stopped.

    Before Celery 5.7, the `num_processes` of a gevent pool counts only its running tasks. A stopped
    prefork pool raises AttributeError for its size.
    """
    greenlets = getattr(pool, "_pool", None)
    return int(getattr(greenlets, "size", None) or getattr(pool, "num_processes", 0))


def wrap_jobs(pool: Any, wrapper: Function) -> None:
    """Make a running pool start each job through *wrapper*, which also gets the original method."""
    if hasattr(pool, "on_apply"):
        pool.on_apply = partial(wrapper, pool.on_apply)


def skip_timer(request: Any) -> None:
    """Start a task that has just been received without Celery's timer. It still sees its `eta`."""
    request._eta = None


def is_stopping() -> bool:
    """Check whether the worker has been asked to stop."""
    return getattr(resolve_name("celery.worker.state"), "should_stop", None) is not None
