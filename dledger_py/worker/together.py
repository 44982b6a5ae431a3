"""Enters and exits several async context managers concurrently."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import anyio


@asynccontextmanager
async def open_together[T](
    managers: Sequence[AbstractAsyncContextManager[T]],
) -> AsyncIterator[list[T]]:
    """Yield the values of the *managers*, in their order, once all have been entered.

    The first error cancels the block, exits the other managers, and is raised without a group.
    """
    values: dict[int, T] = {}
    entered, finished = anyio.Event(), anyio.Event()

    async def hold(index: int) -> None:  # A manager must be exited by the task that entered it.
        with anyio.CancelScope() as scope:
            async with managers[index] as values[index]:
                scope.shield = True  # Even a cancelled block ends before the manager does.
                if len(values) == len(managers):
                    entered.set()
                await finished.wait()

    try:
        async with anyio.create_task_group() as tasks:
            for index in range(len(managers)):
                tasks.start_soon(hold, index)
            try:
                if managers:
                    await entered.wait()
                yield [values[index] for index in range(len(managers))]
            finally:
                finished.set()
    except ExceptionGroup as errors:
        error = first_error(errors)
    else:
        return
    raise error  # Outside the `except` clause, the error keeps its own context.


def first_error(error: Exception) -> Exception:
    """Unwrap exception groups. When a consumer fails, all its tasks raise the same error."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error
