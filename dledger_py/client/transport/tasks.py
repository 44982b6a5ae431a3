"""Background tasks that run for the duration of a block of application code.

This module differs from a plain task group in two ways. First, an exception from the block is not
wrapped in an ExceptionGroup, so the application's ValueError stays a ValueError. Second, an outer
cancellation reaches only the block. The tasks are cancelled only after the block has exited,
because the block's cleanup (committing offsets, leaving a group) still needs the connections. An
unexpected error in a task is still raised in an ExceptionGroup.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Protocol

import anyio
from anyio.abc import TaskGroup


class Starter(Protocol):
    """The part of the task group interface that the client uses."""

    def start_soon(
        self, function: Callable[..., Awaitable[Any]], *arguments: Any, name: object = None
    ) -> Any:
        """Run *function* in a new task."""


class _Tasks:
    """Runs each task in a separate shielded cancel scope."""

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
    """Yield a starter for tasks that are cancelled when the block exits."""
    group = anyio.create_task_group()
    await group.__aenter__()
    tasks = _Tasks(group)
    try:
        yield tasks
    finally:
        tasks.end()
        group.cancel_scope.cancel()
        await group.__aexit__(None, None, None)
