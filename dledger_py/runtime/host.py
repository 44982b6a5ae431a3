"""What a server uses of the machine that it runs on: clocks, randomness, threads and sockets.

Servers get a `Host` when they are made and use no other source. So a simulation can run whole
members in one process, with a seed that decides the time and the order of events. `RealHost` is
this machine, without wrappers: on Linux its sockets and poller are the standard library's own.

See also: files (`dledger_py.storage.files`), the environment of clients
(`dledger_py.client.environment`), which do not load this module.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Generic, Protocol, TypeVar, TypeVarTuple, Unpack

import trio

from dledger_py.runtime import system
from dledger_py.runtime.addresses import is_ip, own_address_of
from dledger_py.runtime.pollers import Poller

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

Work = Generator[float | None, T | None, None]
"""The work of a thread. It yields how long to wait for the next item (None: without limit), and is
sent that item, or None if none came in time."""


class Worker(Protocol[T]):
    """A thread with a queue of items to work on."""

    def put(self, item: T) -> None:
        """Any thread; never blocks."""
        ...

    def put_and_wait(self, item: T, timeout_s: float) -> None:
        """`put`, on the loop. If the work uses `call_soon` within this time, that call is made
        here, which costs less than waking the loop."""
        ...

    def start(self, work: Work[T]) -> None:
        """On the loop, once. The thread ends with its work, which must not raise."""
        ...

    def take_nowait(self) -> T | None:
        """Another queued item, for use in the work itself; None if there is none."""
        ...

    def call_soon(self, fn: Callable[[Unpack[Ts]], object], *args: *Ts) -> None:
        """Have the event loop call this, in order. For use in the work itself. **Raises**
        RunFinishedError."""
        ...


class Socket(Protocol):
    """The calls of a non-blocking stream socket that are used here, with the errors they have."""

    def fileno(self) -> int: ...
    def setblocking(self, flag: bool, /) -> None: ...
    def setsockopt(self, level: int, option: int, value: int | bytes, /) -> None: ...
    def bind(self, address: Any, /) -> None: ...
    def listen(self, backlog: int, /) -> None: ...
    def accept(self) -> tuple[Socket, Any]: ...
    def getsockname(self) -> Any: ...
    def recv(self, size: int, /) -> bytes: ...
    def recv_into(self, buffer: memoryview, /) -> int: ...
    def send(self, content: bytes | memoryview, /) -> int: ...
    def sendmsg(self, parts: Sequence[bytes | memoryview], /) -> int: ...
    def close(self) -> None: ...


class Host(Protocol):
    """The machine, as one process sees it."""

    @property
    def random(self) -> random.Random:
        """For jitter, randomised timeouts and names that must not repeat."""
        ...

    def now_ns(self) -> int:
        """The wall clock, for timestamps. It can jump, so no deadline uses it."""
        ...

    def monotonic_s(self) -> float:
        """For deadlines and durations that the loop's own clock does not measure. Any thread."""
        ...

    def monotonic_ns(self) -> int: ...

    def uptime_ns(self) -> int:
        """A monotonic clock that keeps running while the machine is suspended."""
        ...

    def boot_id(self) -> str:
        """Identifies the boot from which the uptime counts; empty if it is not known."""
        ...

    def cpu_ns(self) -> int:
        """Processor time that the calling thread has used: the cost of work, whatever else the
        machine does. Ten times as expensive as the clocks."""
        ...

    async def run_in_thread(
        self,
        fn: Callable[[Unpack[Ts]], T],
        *args: *Ts,
        abandon_on_cancel: bool = False,
    ) -> T:
        """Run what may block in a worker thread: `trio.to_thread.run_sync`."""
        ...

    def disk_is_fast(self) -> bool:
        """Whether the event loop may write, or wait for a write, if measurements allow it too."""
        ...

    def worker(self, name: str) -> Worker[Any]:
        """A thread that is not started yet. It is a daemon: a process whose disk hangs must be able
        to end."""
        ...

    def socket(self, family: int) -> Socket:
        """A new stream socket. **Raises** OSError."""
        ...

    async def resolve(self, host: str, port: int) -> tuple[int, Any]:
        """Family and address to listen at. **Raises** OSError."""
        ...

    async def dial(self, host: str, port: int) -> Socket:
        """A connected socket, non-blocking. **Raises** OSError."""
        ...

    def poller(self) -> Poller: ...

    async def wait_readable(self, what: Socket | int) -> None:
        """`trio.lowlevel.wait_readable`, for a socket or a poller's descriptor."""
        ...

    async def wait_writable(self, what: Socket | int) -> None: ...

    def notify_closing(self, what: Socket | int) -> None:
        """Wake the tasks that wait for this socket, with ClosedResourceError, before it is
        closed."""
        ...


class RealHost:
    """This machine."""

    def __init__(self, seeded: random.Random | None = None) -> None:
        self.random = seeded or random.Random()

    # Not wrapped: hot paths pay for an attribute and nothing else.
    now_ns = staticmethod(time.time_ns)
    monotonic_s = staticmethod(time.monotonic)
    monotonic_ns = staticmethod(time.monotonic_ns)
    uptime_ns = staticmethod(partial(time.clock_gettime_ns, system.UPTIME_CLOCK))
    boot_id = staticmethod(system.boot_id)
    cpu_ns = staticmethod(time.thread_time_ns)
    run_in_thread = staticmethod(trio.to_thread.run_sync)
    wait_readable = staticmethod(trio.lowlevel.wait_readable)
    wait_writable = staticmethod(trio.lowlevel.wait_writable)
    notify_closing = staticmethod(trio.lowlevel.notify_closing)
    poller = staticmethod(system.open_poller)

    def disk_is_fast(self) -> bool:
        return True

    def worker(self, name: str) -> RealWorker[Any]:
        return RealWorker(name)

    def socket(self, family: int) -> Socket:
        return socket.socket(family, socket.SOCK_STREAM)

    async def resolve(self, host: str, port: int) -> tuple[int, Any]:
        if is_ip(host):
            await trio.lowlevel.checkpoint()
            address = own_address_of(host)
        else:
            address = await trio.to_thread.run_sync(own_address_of, host, abandon_on_cancel=True)
        return address.family, address.with_port(port)

    async def dial(self, host: str, port: int) -> Socket:
        stream = await trio.open_tcp_stream(host, port)
        sock = socket.socket(fileno=stream.socket.detach())
        sock.setblocking(False)
        return sock


class RealWorker(Generic[T]):
    """A thread of the operating system with a queue."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._queue: SimpleQueue[T] = SimpleQueue()
        self._token: trio.lowlevel.TrioToken | None = None
        # Free while the loop waits. If the thread acquires it first, the loop gets its call.
        self._awaited = threading.Lock()
        self._awaited.acquire()
        self._awaited_calls: SimpleQueue[Callable[[], object]] = SimpleQueue()

    def put(self, item: T) -> None:
        self._queue.put(item)

    def put_and_wait(self, item: T, timeout_s: float) -> None:
        self._awaited.release()
        self._queue.put(item)
        try:
            call = self._awaited_calls.get(timeout=timeout_s)
        except Empty:
            if self._awaited.acquire(blocking=False):
                return
            call = self._awaited_calls.get()
        call()

    def start(self, work: Work[T]) -> None:
        self._token = trio.lowlevel.current_trio_token()
        threading.Thread(target=self._run, args=(work,), name=self._name, daemon=True).start()

    def take_nowait(self) -> T | None:
        try:
            return self._queue.get_nowait()
        except Empty:
            return None

    def call_soon(self, fn: Callable[[Unpack[Ts]], object], *args: *Ts) -> None:
        assert self._token is not None
        if self._awaited.acquire(blocking=False):
            self._awaited_calls.put(partial(fn, *args))
        else:
            self._token.run_sync_soon(fn, *args)

    def _run(self, work: Work[T]) -> None:
        with suppress(StopIteration):
            wait_s = next(work)
            while True:
                try:
                    item = self._queue.get(timeout=wait_s)
                except Empty:
                    wait_s = work.send(None)
                else:
                    wait_s = work.send(item)
