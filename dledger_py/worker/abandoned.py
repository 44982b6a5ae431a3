"""Tracks the threads that outlive a cancelled call, so that its key can wait for them."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, Self

import anyio

CHECK_INTERVAL_S: Final = 0.05

_current: ContextVar["AbandonedThreads"] = ContextVar("abandoned threads")


class AbandonedThreads:
    """Collects the threads for which the code in its `with` block calls `record_abandoned`."""

    def __init__(self) -> None:
        self._checks: list[Callable[[], bool]] = []

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, *_exception: object) -> None:
        _current.reset(self._token)

    @property
    def are_running(self) -> bool:
        return not all(is_finished() for is_finished in self._checks)

    async def wait_finished(self) -> None:
        while self.are_running:  # noqa: ASYNC110 (The threads do not know the event loop.)
            await anyio.sleep(CHECK_INTERVAL_S)


def record_abandoned(is_finished: Callable[[], bool]) -> None:
    """Record that a thread works for the current call until *is_finished* returns True."""
    if (threads := _current.get(None)) is not None:
        threads._checks.append(is_finished)
