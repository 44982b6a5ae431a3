"""Background tasks that run for the duration of a block of application code.

This module differs from a plain task group in three ways. First, an exception from the block is not
wrapped in an ExceptionGroup, so the application's ValueError stays a ValueError. Second, an outer
cancellation reaches only the block. The tasks are cancelled only after the block has exited,
because the block's cleanup (committing offsets, leaving a group) still needs the connections.
Third, under asyncio, one task may enter the block and another may exit it (see `tasks_asyncio`).
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Protocol, cast

import anyio


class Starter(Protocol):
    """The part of the task group interface that the client uses."""

    def start_soon(
        self, function: Callable[..., Awaitable[Any]], *arguments: Any, name: object = None
    ) -> Any:
        """Run *function* in a new task."""


@asynccontextmanager
async def open_tasks() -> AsyncIterator[Starter]:
    """Yield an object whose `start_soon(function, *arguments)` runs a task until the block exits.

    Unlike a task group, the block may span the `yield` of a pytest-asyncio fixture. If a task
    fails, the block is cancelled, and the error is raised in an ExceptionGroup.
    """
    async with _group_for_running_loop() as group:
        tasks = _Tasks(group)
        try:
            yield tasks
        finally:
            tasks.end()


def _group_for_running_loop() -> AbstractAsyncContextManager[Starter]:
    lowlevel = getattr(sys.modules.get("trio"), "lowlevel", None)  # A thread may be importing it.
    if lowlevel is not None and lowlevel.in_trio_task():
        return _open_trio_group()
    from dledger_py.client.transport.tasks_asyncio import AsyncioGroup

    return AsyncioGroup()


@asynccontextmanager
async def _open_trio_group() -> AsyncIterator[Starter]:
    group = anyio.create_task_group()
    await group.__aenter__()
    try:
        yield cast(Starter, group)  # `_Tasks` passes only coroutine functions.
    finally:
        group.cancel_scope.cancel()
        await group.__aexit__(None, None, None)


class _Tasks:
    """Runs each task in a separate shielded cancel scope."""

    def __init__(self, group: Starter) -> None:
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
