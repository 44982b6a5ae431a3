"""SharedClient: one client without async for the life of a process, for web applications and
workers.

    from dledger_py.client.shared import SharedClient

    mq = SharedClient("127.0.0.1:9876")  # a module's variable; nothing is connected yet

    def view(request):
        mq.send("Orders", b"...")

Invariants:

* It connects with the first call, once per process, from any thread. If connecting fails, that call
  raises, and the next one tries again.
* A forked process (gunicorn, uWSGI, Celery) connects again, and does not touch the connection of
  its parent.
* It is closed when the process exits, or by `close`; after `close` every call raises ClientClosed.
"""

import atexit
import os
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Literal
from weakref import WeakSet

from dledger_py.client.client import PRODUCER_GROUP
from dledger_py.client.credentials import FilePath
from dledger_py.client.errors import ClientClosed
from dledger_py.client.sync import Check, Client, connect
from dledger_py.client.telemetry.metrics import Metrics
from dledger_py.client.transport import retry
from dledger_py.client.transport.tls import Tls

_OF_THE_CONNECTION = frozenset({"_thread", "_client", "client_id"})
"""The attributes that `Client` sets when it connects. This class looks them up in the connected
client."""


class SharedClient(Client):
    """A client that connects at its first use and stays connected. Any thread may use it.

    The arguments are those of `dledger_py.client.sync.connect`, the methods those of its client.
    """

    def __init__(
        self,
        name_servers: str | Sequence[str] = "127.0.0.1:9876",
        *,
        producer_group: str = PRODUCER_GROUP,
        check: Check | None = None,
        trace: bool = False,
        metrics: Metrics = False,
        client_id: str | None = None,
        timeout_s: float = retry.CALL_TIMEOUT_S,
        startup_wait_s: float | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        credentials_file: FilePath | None = None,
        tls: Tls = None,
        backend: Literal["trio", "asyncio"] = "trio",
    ) -> None:
        self._connecting = partial(
            connect,
            name_servers,
            producer_group=producer_group,
            check=check,
            trace=trace,
            metrics=metrics,
            client_id=client_id,
            timeout_s=timeout_s,
            startup_wait_s=startup_wait_s,
            access_key=access_key,
            secret_key=secret_key,
            credentials_file=credentials_file,
            tls=tls,
            backend=backend,
        )
        self._closed = False
        self._start_over()
        _clients.add(self)

    def _start_over(self) -> None:
        """Forget the connection: it belongs to another process."""
        self._lock = threading.Lock()
        self._connected: Client | None = None
        self._stack = ExitStack()

    def _connection(self) -> Client:
        connected = self._connected
        if connected is not None:
            return connected
        with self._lock:
            if self._closed:
                raise ClientClosed
            if self._connected is None:
                self._connected = self._stack.enter_context(self._connecting())
            return self._connected

    def __getattr__(self, name: str) -> Any:
        if name in _OF_THE_CONNECTION:
            return getattr(self._connection(), name)
        raise AttributeError(f"{type(self).__name__} has no attribute {name!r}")

    def close(self) -> None:
        """Send what is waiting, and disconnect. Calls under way in other threads raise
        ClientClosed."""
        with self._lock:
            self._closed = True
            self._stack.close()


_clients: WeakSet[SharedClient] = WeakSet()


def _forked() -> None:
    for client in list(_clients):
        client._start_over()


def _close_all() -> None:
    for client in list(_clients):
        client.close()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):  # where it is missing, there is no fork
    os.register_at_fork(after_in_child=_forked)
