"""Runs a server process and handles its signals, readiness, resource limits and exit code.

Invariants:
- The first SIGTERM or SIGINT cancels the main function, which then shuts down cleanly. A second
  signal terminates the process immediately. See `signals` for the other signals.
- The exit code is 0 after a requested shutdown. If an error has an `exit_code` (a fail-stop or
  invalid settings), the process exits with that code and a one-line message. Any other error is a
  bug, and the process exits with code 1 and a traceback.
- Readiness is reported once, by writing a line to the descriptor that the parent process passed in
  `DLEDGER_READY_FD`, so the parent does not have to poll a port.
"""

import ctypes
import gc
import os
import resource
import signal
import sys
from collections.abc import Awaitable, Callable
from typing import Final, Unpack

import msgspec
import structlog
import trio

from dledger_py.child_processes import READY_FD
from dledger_py.runtime import reactor, system
from dledger_py.runtime.resolver import SharedResolver
from dledger_py.runtime.signals import Signals, open_signals

log = structlog.get_logger()

GC_THRESHOLDS: Final = (10_000, 10, 10)
"""The arguments for `gc.set_threshold`.

The first is the net number of container allocations that triggers a collection of the youngest
generation (Python's default is 2,000). The other two specify how many collections of one generation
trigger a collection of the next.
"""

MALLOPT: Final = {-1: 4 << 20, -3: 768 << 10, -8: 1}
"""Values for glibc's `M_TRIM_THRESHOLD`, `M_MMAP_THRESHOLD` and `M_ARENA_MAX` (see malloc.h).

The two thresholds are in bytes. They are larger than a log entry, so glibc reuses entry buffers. A
fresh block from the kernel would cost one page fault per 4 KiB.
"""

TRIM_INTERVAL_S: Final = 10.0
"""The interval at which freed memory is returned to the kernel. A busy broker has to fault those
pages in again, but at this interval the cost is negligible.
"""

EXIT_BY_SIGNAL = 128
"""The offset that shells add to the number of the signal that terminated a process."""


def run[*Ts](
    main: Callable[[Unpack[Ts]], Awaitable[object]], *args: *Ts, supervised: bool = False
) -> int:
    """Run an async main function under Trio and return the exit code.

    Use it as `sys.exit(run(main, config))`. A `supervised` process ignores a second stop signal.

    **Raises** any exception from `main` that has no `exit_code`.
    """
    try:
        trio.run(_until_signalled, main, args, supervised)
    except BaseException as error:
        fatal_error = _with_exit_code(error)
        if fatal_error is None:
            raise
        print(f"stopped: {_one_line(fatal_error)}", file=sys.stderr, flush=True)
        return int(fatal_error.exit_code)  # type: ignore[attr-defined]
    return 0


def announce_ready(**details: object) -> None:
    """Notify the parent process that this process is ready, if the parent set `READY_FD`.

    The notification is one JSON line with `pid` and `details`. The environment variable is removed,
    because the descriptor number would mean something else in a child process.
    """
    text = os.environ.pop(READY_FD, None)
    if text is None:
        return
    line = msgspec.json.encode({"event": "ready", "pid": os.getpid(), **details}) + b"\n"
    try:
        fd = int(text)
        os.write(fd, line)  # The line is short enough for an atomic pipe write.
        os.close(fd)
    except (ValueError, OSError) as error:  # The parent has exited. Continue serving.
        log.warning("process.ready_unheard", fd=text, error=str(error))


def raise_file_limit() -> int:
    """Raise the limit on open files as far as the hard limit allows, and return the new limit.

    Every client needs a descriptor. The soft limit is often 1024 for compatibility with select(2),
    which the servers do not use.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    return hard_limit if soft_limit == hard_limit else system.set_file_limit(hard_limit)


async def return_freed_memory() -> None:
    """Tune glibc to reuse freed buffers, and return free memory to the kernel periodically.

    This function runs until it is cancelled. By default, glibc retains freed blocks that lie
    between allocated ones. In a broker, these blocks add up to 25 MB after a period of load. The
    tuning is permanent and affects the whole process, so only standalone programs call this
    function. It has no effect with other C libraries.
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "malloc_trim"):
        return
    for name, value in MALLOPT.items():
        libc.mallopt(name, value)
    while True:
        await trio.sleep(TRIM_INTERVAL_S)
        libc.malloc_trim(ctypes.c_size_t(0))


def freeze_heap() -> None:
    """Exempt the objects created at startup from garbage collection, since they are never freed.

    No collection is run first, because it would block the event loop for 0.1 s and free little.
    This function also makes collections less frequent, because reference counting already frees
    nearly all short-lived objects. Collecting less often saves 10% of a busy broker's CPU time and
    costs about 6 MB.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


async def _until_signalled[*Ts](
    main: Callable[[Unpack[Ts]], Awaitable[object]], args: tuple[*Ts], supervised: bool
) -> None:
    trio.socket.set_custom_hostname_resolver(SharedResolver())
    reactor.install()
    with open_signals() as signals:
        async with trio.open_nursery() as nursery:
            scope = trio.CancelScope()
            nursery.start_soon(_watch, signals, scope, supervised)
            with scope:
                await main(*args)
            nursery.cancel_scope.cancel()


async def _watch(signals: Signals, scope: trio.CancelScope, supervised: bool) -> None:
    number = await signals.wait_stop()
    log.info("process.stop_requested", signal=number.name)
    scope.cancel()
    while (number := await signals.wait_stop()) == signal.SIGHUP or supervised:
        pass  # Both the shell and the kernel send SIGHUP when a terminal closes.
    log.warning("process.killed", signal=number.name)
    os._exit(EXIT_BY_SIGNAL + number)


def _with_exit_code(error: BaseException) -> BaseException | None:
    """Return the first error that has an exit code. `error` may be an exception group."""
    if isinstance(error, BaseExceptionGroup):
        nested_errors = (_with_exit_code(part) for part in error.exceptions)
        return next((part for part in nested_errors if part is not None), None)
    return error if hasattr(error, "exit_code") else None


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__
