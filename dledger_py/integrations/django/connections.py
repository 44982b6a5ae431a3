"""Gives each call of a handler the clean-up that Django gives a request.

Invariants:

* A database connection is closed only by the thread that opened it, as Django requires.
* A connection does not outlive its thread. Django would leave it to the garbage collector, and a
  worker's threads end whenever they have been idle for a few seconds.
"""

import os
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

from asgiref.sync import ThreadSensitiveContext
from django import db
from django.core.cache import close_caches
from django.db.backends.signals import connection_created

from dledger_py.worker import Worker

_thread = threading.local()


def manage_connections(app: Worker) -> None:
    """Close the stale connections around each call of *app*, and those of threads that end."""
    app.around_calls(_around_plain_call)
    app.around_calls(_around_async_call)
    connection_created.connect(_remember)


def _around_plain_call() -> Iterator[None]:
    db.reset_queries()
    db.close_old_connections()
    for connection in db.connections.all(initialized_only=True):
        # Without CONN_HEALTH_CHECKS, Django notices a broken connection only when a query fails,
        # and that would cost a good message one of its attempts.
        is_unchecked = not connection.settings_dict["CONN_HEALTH_CHECKS"]
        if is_unchecked and connection.connection is not None and not connection.is_usable():
            connection.close()
    try:
        yield
    finally:
        db.close_old_connections()
        close_caches()


async def _around_async_call() -> AsyncIterator[None]:
    """Run the call's queries in a thread of its own, which ends with it, as under ASGI.

    Otherwise all calls would share one thread and one connection, and wait for each other.
    """
    async with ThreadSensitiveContext():
        yield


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
