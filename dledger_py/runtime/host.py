"""The interface through which a server uses its machine: clocks, randomness, threads and sockets.

A server receives a `Host` when it is created and accesses these resources only through it. A
simulation can therefore run complete members in one process, with the timing and order of events
determined by a seed. `RealHost` adds no wrappers: on Linux, its sockets and poller come directly
from the standard library.

See also: `dledger_py.storage.files` abstracts files, and `dledger_py.client.environment` is the
equivalent for clients, which do not import this module.
"""

import random
import socket
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, Protocol, Unpack

import trio

from dledger_py.runtime import system
from dledger_py.runtime.addresses import is_ip, resolve_local_address
from dledger_py.runtime.pollers import Poller

type Work[T] = Generator[float | None, T | None]
"""A generator that runs in a worker thread.

The generator yields how long to wait for the next item, or None to wait indefinitely. The worker
then sends it the item, or None if the wait timed out.
"""


THREAD_CALLER: Final[trio.lowlevel.RunVar[Callable[[Callable[[], object]], None]]] = (
    trio.lowlevel.RunVar("thread caller")
)
"""A cheaper equivalent of Trio's `run_sync_soon`, which `reactor.install` provides."""


class Worker[T](Protocol):
    """A thread that processes items from a queue."""

    def put(self, item: T) -> None:
        """Queue an item. Any thread may call this, and it never blocks."""
        ...

    def put_and_wait(self, item: T, timeout_s: float) -> None:
        """Queue an item from the event loop, and wait up to `timeout_s` for a callback.

        If the worker calls `call_soon` within that time, this method runs the callback directly,
        which is cheaper than waking the event loop.
        """
        ...

    def start(self, work: Work[T]) -> None:
        """Start the thread. Call this once, from the event loop.

        The thread exits when `work` finishes. `work` must not raise.
        """
        ...

    def take_nowait(self) -> T | None:
        """Return the next queued item, or None if there is none. Only the worker may call this."""
        ...

    def call_soon[*Ts](self, fn: Callable[[Unpack[Ts]], object], *args: *Ts) -> None:
        """Schedule a call on the event loop, preserving order. Only the worker may call this.

        **Raises** RunFinishedError if the event loop has exited.
        """
        ...


class Socket(Protocol):
    """The subset of a non-blocking stream socket that servers use, with the same exceptions."""

    def fileno(self) -> int: ...
    def setblocking(self, flag: bool, /) -> None: ...
    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...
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
    """The machine as seen by one process."""

    @property
    def random(self) -> random.Random:
        """The random generator for jitter, randomised timeouts and unique names."""
        ...

    def now_ns(self) -> int:
        """Return the wall-clock time. It can jump, so use it for timestamps but not deadlines."""
        ...

    def monotonic_s(self) -> float:
        """Return the monotonic time, for measurements that do not use the event loop's clock.

        Any thread may call this.
        """
        ...

    def monotonic_ns(self) -> int: ...

    def uptime_ns(self) -> int:
        """Read a monotonic clock that keeps running while the machine is suspended."""
        ...

    def boot_id(self) -> str:
        """Return an id that identifies the current boot, or an empty string if it is unknown."""
        ...

    def cpu_ns(self) -> int:
        """Return the CPU time that the calling thread has used.

        This measures the cost of work independently of other load on the machine. Reading this
        clock is ten times as expensive as reading the others.
        """
        ...

    async def run_in_thread[*Ts, T](
        self,
        fn: Callable[[Unpack[Ts]], T],
        *args: *Ts,
        abandon_on_cancel: bool = False,
        limiter: trio.CapacityLimiter | None = None,
    ) -> T:
        """Run a blocking function in a worker thread, like `trio.to_thread.run_sync`.

        A thread with its own `limiter` does not count towards the process's limit on threads.
        """
        ...

    def disk_is_fast(self) -> bool:
        """Check whether the event loop is allowed to block on a disk write.

        Even if the result is True, the caller blocks only as long as the measured write latency is
        low.
        """
        ...

    def worker(self, name: str) -> Worker[Any]:
        """Create a worker thread without starting it.

        It is a daemon thread, so that the process can exit even if its disk hangs.
        """
        ...

    def socket(self, family: int) -> Socket:
        """Create a stream socket. **Raises** OSError on failure."""
        ...

    async def resolve(self, host: str, port: int) -> tuple[int, Any]:
        """Return the family and address to listen on. **Raises** OSError if the lookup fails."""
        ...

    async def dial(self, host: str, port: int) -> Socket:
        """Connect and return a non-blocking socket. **Raises** OSError if the connection fails."""
        ...

    def poller(self) -> Poller: ...

    async def wait_readable(self, waitable: Socket | int) -> None:
        """Wait until a socket or a poller is readable, like `trio.lowlevel.wait_readable`."""
        ...

    async def wait_writable(self, waitable: Socket | int) -> None: ...

    def notify_closing(self, waitable: Socket | int) -> None:
        """Raise ClosedResourceError in any task waiting on a socket that is about to be closed."""
        ...


class RealHost:
    """The `Host` implementation for the real machine."""

    def __init__(self, generator: random.Random | None = None) -> None:
        self.random = generator or random.Random()

    # These functions are not wrapped, so a call on a hot path costs only an attribute lookup.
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
            address = resolve_local_address(host)
        else:
            address = await trio.to_thread.run_sync(
                resolve_local_address, host, abandon_on_cancel=True
            )
        return address.family, address.with_port(port)

    async def dial(self, host: str, port: int) -> Socket:
        stream = await trio.open_tcp_stream(host, port)
        sock = socket.socket(fileno=stream.socket.detach())
        sock.setblocking(False)
        return sock


class RealWorker[T]:
    """The `Worker` implementation that uses an operating system thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._queue: SimpleQueue[T] = SimpleQueue()
        self._call_in_loop: Callable[[Callable[[], object]], None]
        # This lock is unlocked only while the event loop is waiting in `put_and_wait`. If the
        # worker thread acquires the lock before the wait times out, the thread passes its callback
        # directly to the event loop.
        self._handoff_lock = threading.Lock()
        self._handoff_lock.acquire()
        self._handoff_calls: SimpleQueue[Callable[[], object]] = SimpleQueue()

    def put(self, item: T) -> None:
        self._queue.put(item)

    def put_and_wait(self, item: T, timeout_s: float) -> None:
        self._handoff_lock.release()
        self._queue.put(item)
        try:
            call = self._handoff_calls.get(timeout=timeout_s)
        except Empty:
            if self._handoff_lock.acquire(blocking=False):
                return
            call = self._handoff_calls.get()
        call()

    def start(self, work: Work[T]) -> None:
        self._call_in_loop = THREAD_CALLER.get(trio.lowlevel.current_trio_token().run_sync_soon)
        threading.Thread(target=self._run, args=(work,), name=self._name, daemon=True).start()

    def take_nowait(self) -> T | None:
        return None if self._queue.empty() else self._queue.get_nowait()

    def call_soon[*Ts](self, fn: Callable[[Unpack[Ts]], object], *args: *Ts) -> None:
        if self._handoff_lock.acquire(blocking=False):
            self._handoff_calls.put(partial(fn, *args))
        else:
            self._call_in_loop(partial(fn, *args))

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
