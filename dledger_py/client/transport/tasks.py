"""Background tasks that live exactly as long as a block of the user's code.

They differ from a plain task group in two ways. A task group wraps what its body raises in an
ExceptionGroup; here tasks run beside the *user's* code, and a user's ValueError stays a ValueError.
And a cancellation from outside reaches the body only: its clean-up (committing offsets, leaving a
group) still needs the connections, so the tasks end after the block, not before. An unexpected
error in one of the tasks is still raised, as a group.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Protocol

import anyio
from anyio.abc import TaskGroup


class Starter(Protocol):
    """Starts tasks: the part of a task group that the client uses."""

    def start_soon(
        self, function: Callable[..., Awaitable[Any]], *arguments: Any, name: object = None
    ) -> Any:
        """Start *function* in a task of its own."""


class _Tasks:
    """Runs each task in a shield of its own."""

    def __init__(self, group: TaskGroup) -> None:
        self._group = group
        self._shields: dict[anyio.CancelScope, None] = {}
        self._ended = False

    def start_soon(
        self, function: Callable[..., Awaitable[Any]], *arguments: Any, name: object = None
    ) -> None:
        if not self._ended:
            self._group.start_soon(self._run, function, arguments, name=name)

    def end(self) -> None:
        self._ended = True
        for shield in self._shields:
            shield.cancel()

    async def _run(
        self, function: Callable[..., Awaitable[Any]], arguments: tuple[Any, ...]
    ) -> None:
        with anyio.CancelScope(shield=True) as shield:
            if self._ended:
                return
            self._shields[shield] = None
            try:
                await function(*arguments)
            finally:
                del self._shields[shield]


@asynccontextmanager
async def open_tasks() -> AsyncIterator[Starter]:
    """Tasks that are cancelled when the block ends."""
    group = anyio.create_task_group()
    await group.__aenter__()
    tasks = _Tasks(group)
    try:
        yield tasks
    finally:
        tasks.end()
        group.cancel_scope.cancel()
        await group.__aexit__(None, None, None)
