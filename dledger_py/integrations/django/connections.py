"""Gives each call of a handler the state and the clean-up that Django gives a request.

Invariants:

* A call starts with empty `Local` objects, in which Django keeps its cache clients, the language,
  the time zone and the URL settings. Some cache clients cannot be used by two threads, so a plain
  call gets those of its thread.
* A failure of the clean-up does not fail the call, whose work would then be repeated.
* A database connection is closed only by the thread that opened it, as Django requires.
* A connection does not outlive its thread. Django would leave it to the garbage collector, and a
  worker's threads end whenever they have been idle for a few seconds.
"""

import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from typing import Any, Final

import asgiref
from asgiref.local import Local
from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django import db
from django.conf import settings
from django.core.cache import caches, close_caches
from django.db.backends.signals import connection_created
from django.urls import set_script_prefix

from dledger_py.client.logs import escaping_logger
from dledger_py.library_checks import check_internals, require_supported
from dledger_py.worker import Worker
from dledger_py.worker.abandoned import record_abandoned

logger = escaping_logger(__name__)

_LOCAL: Final = "asgiref.local"
"""The name of the context variable of each `asgiref.local.Local`."""

_thread = threading.local()


def manage_connections(app: Worker) -> None:
    """Treat each call of *app* like a request, and close the connections of threads that end."""
    require_supported("asgiref", asgiref.__version__)
    check_internals(
        "asgiref", _probe_locals, otherwise="calls may share Django's language, time zone or caches"
    )
    check_internals(
        "asgiref",
        lambda: SyncToAsync.context_to_thread_executor,
        otherwise="a retry does not wait for the query of a cancelled call",
    )
    app._create_context = _context_without_locals
    app.around_calls(_around_plain_call)
    app.around_calls(_around_async_call)
    connection_created.connect(_remember)
    connection_created.connect(_replace_if_broken)


def _probe_locals() -> None:
    context = Context()
    context.run(setattr, Local(), "value", None)
    if [variable.name for variable in context] != [_LOCAL]:
        raise LookupError(f"a Local does not use a context variable named {_LOCAL!r}")


def _context_without_locals() -> Context:
    """Copy the other context variables, such as the current span and those that a hook has set."""
    context = Context()
    for variable, value in copy_context().items():
        if variable.name != _LOCAL:
            context.run(variable.set, value)
    return context


@contextmanager
def _like_a_request() -> Iterator[None]:
    if settings.FORCE_SCRIPT_NAME is not None:
        set_script_prefix(settings.FORCE_SCRIPT_NAME)
    try:
        yield
    finally:
        _clean_up(close_caches)


def _clean_up(step: Callable[[], None]) -> None:
    try:
        step()
    except Exception:
        logger.exception("Django's %s() failed after a call", step.__name__)


def _around_plain_call() -> Iterator[None]:
    db.reset_queries()
    db.close_old_connections()
    for connection in db.connections.all(initialized_only=True):
        # Without CONN_HEALTH_CHECKS, Django notices a broken connection only when a query fails,
        # and that would cost a good message one of its attempts.
        is_unchecked = not connection.settings_dict["CONN_HEALTH_CHECKS"]
        if is_unchecked and connection.connection is not None and not connection.is_usable():
            connection.close()
    if getattr(_thread, "cache_settings", None) is not caches.settings:  # A test may change them.
        _thread.cache_settings = caches.settings
        _thread.caches = {alias: caches.create_connection(alias) for alias in caches}
    for alias, cache in _thread.caches.items():
        caches[alias] = cache
    try:
        with _like_a_request():
            yield
    finally:
        _clean_up(db.close_old_connections)


async def _around_async_call() -> AsyncIterator[None]:
    """Run the call's queries in a thread of its own, which ends with it, as under ASGI.

    Otherwise all calls would share one thread and one connection, and wait for each other.
    """
    with _like_a_request():
        async with ThreadSensitiveContext() as context:
            try:
                yield
            finally:
                # The context waits for its thread when it exits, unless that wait is cancelled.
                executors = getattr(SyncToAsync, "context_to_thread_executor", {})
                if executor := executors.get(context):
                    record_abandoned(executor.submit(lambda: None).done)


class _ThreadConnections:
    """The connections of one thread. Python deletes this object in that thread, when it ends."""

    def __init__(self) -> None:
        self.connections: set[Any] = set()
        self._owner = (os.getpid(), threading.get_ident())

    def __del__(self) -> None:
        # A forked child also deletes the objects of its parent's threads, and shares their sockets.
        if not sys.is_finalizing() and self._owner == (os.getpid(), threading.get_ident()):
            for connection in self.connections:
                with suppress(db.Error):
                    connection.close()


def _remember(*, connection: Any, **_arguments: object) -> None:
    if not hasattr(_thread, "opened"):
        _thread.opened = _ThreadConnections()
    if not connection.allow_thread_sharing:
        _thread.opened.connections.add(connection)


def _replace_if_broken(*, connection: Any, **_arguments: object) -> None:
    """Check a connection from psycopg's pool, which keeps those that a restart has closed."""
    pool = getattr(connection, "pool", None) if connection.vendor == "postgresql" else None
    if pool is not None and not connection.is_usable():
        connection.close()
        pool.check()  # The others are probably broken too.
        connection.connect()
