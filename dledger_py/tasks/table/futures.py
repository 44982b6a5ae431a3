"""Lets an event loop wait for the results that the table's threads set."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from dledger_py.client.bridge import Event, running_backend

type _CallInLoop = Callable[[Callable[[], object]], object]

_DEFERRED: Final = ContextVar[defaultdict[_CallInLoop, list[Event]]]("deferred wake-ups")


async def wait_result[T](future: Future[T]) -> T:
    """Wait for a result that another thread sets. A cancellation does not cancel *future*."""
    backend = running_backend()
    done, call_in_loop = backend.Event(), backend.scheduler()

    def notify(_future: object) -> None:
        if (deferred := _DEFERRED.get(None)) is None:
            _wake(call_in_loop, [done])
        else:
            deferred[call_in_loop].append(done)

    future.add_done_callback(notify)
    await done.wait()
    return future.result()


@contextmanager
def waking_together() -> Iterator[None]:
    """Wake each event loop once, after the block, for all the results that the block has set.

    The loop would otherwise continue with the first job alone, and pop a single message for it.
    """
    deferred = defaultdict[_CallInLoop, list[Event]](list)
    try:
        with _DEFERRED.set(deferred):
            yield
    finally:
        for call_in_loop, events in deferred.items():
            _wake(call_in_loop, events)


def _wake(call_in_loop: _CallInLoop, events: Sequence[Event]) -> None:
    def set_events() -> None:
        for event in events:
            event.set()

    with suppress(RuntimeError):  # The event loop has ended.
        call_in_loop(set_events)
