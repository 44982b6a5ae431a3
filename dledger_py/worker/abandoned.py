"""Tracks the threads that outlive a cancelled call, so that its key can wait for them."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, ParamSpec, Self, TypeVar
from weakref import ref

import anyio

P = ParamSpec("P")
T = TypeVar("T")

CHECK_INTERVAL_S: Final = 0.05

_current: ContextVar["AbandonedThreads"] = ContextVar("abandoned threads")


class AbandonedThreads:
    """Collects the threads for which the code in its `with` block calls `record_abandoned`."""

    def __init__(self) -> None:
        self._checks: set[Callable[[], bool]] = set()

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, *_exception: object) -> None:
        _current.reset(self._token)

    @property
    def are_running(self) -> bool:
        return not all(is_finished() for is_finished in self._checks.copy())

    async def wait_finished(self) -> None:
        for is_finished in self._checks.copy():  # Later ones belong to background tasks.
            while not is_finished():  # noqa: ASYNC110 (The threads do not know the event loop.)
                await anyio.sleep(CHECK_INTERVAL_S)


def record_abandoned(is_finished: Callable[[], bool]) -> None:
    """Record that a thread works for the current call until *is_finished* returns True."""
    if (threads := _current.get(None)) is not None:
        threads._checks.add(is_finished)


class RecordingExecutor(ThreadPoolExecutor):
    """A default executor for asyncio, which records the threads of `asyncio.to_thread`."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = super().submit(function, *args, **kwargs)
        if (threads := _current.get(None)) is not None:
            # asyncio calls `cancel` when the caller stops waiting. Other work is in the background.
            vars(future)["cancel"] = partial(_abandon, ref(future), threads)
        return future


def _abandon(reference: ref[Future[Any]], threads: AbandonedThreads) -> bool:
    future = reference()  # A cycle would keep each result until the next garbage collection.
    assert future is not None, "the caller of `cancel` holds it"
    threads._checks.add(future.done)
    # A background task inherits the call's context, and may abandon work indefinitely.
    future.add_done_callback(lambda finished: threads._checks.discard(finished.done))
    return Future.cancel(future)
