"""Wrappers that raise a helpful error when a context manager is misused.

Without these wrappers, the error for `await connect()` would name an internal class. The public
functions are annotated with the standard context manager types, so type checkers still report such
mistakes.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import wraps
from typing import Any, NoReturn


class _UsageErrors:
    """Raises an error with a usage hint if a context manager is used without being entered."""

    _usage = ""

    def __await__(self) -> NoReturn:
        raise TypeError(f"this call cannot be awaited; {self._usage}")

    def __iter__(self) -> NoReturn:
        raise TypeError(f"the context manager must be entered before iterating; {self._usage}")

    __aiter__ = __iter__

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"the context manager has no attribute {name!r}; {self._usage}")


class AsyncContext[T](_UsageErrors):
    """Wraps *manager* so that misusing it suggests `async with <statement>:`."""

    def __init__(self, manager: AbstractAsyncContextManager[T], statement: str) -> None:
        self._manager = manager
        self._usage = f"use `async with {statement}:`"

    async def __aenter__(self) -> T:
        return await self._manager.__aenter__()

    async def __aexit__(self, *exception: Any) -> bool | None:
        return await self._manager.__aexit__(*exception)

    def __enter__(self, *_exception: object) -> NoReturn:
        raise TypeError(
            f"the async client does not support a plain `with`; {self._usage}, or import connect"
            " from dledger_py.client.sync"
        )

    __exit__ = __enter__  # Python requires both methods before it calls either.


class SyncContext[T](_UsageErrors):
    """Wraps *manager* so that misusing it suggests `with <statement>:`."""

    def __init__(self, manager: AbstractContextManager[T], statement: str) -> None:
        self._manager = manager
        self._usage = f"use `with {statement}:`"

    def __enter__(self) -> T:
        return self._manager.__enter__()

    def __exit__(self, *exception: Any) -> bool | None:
        return self._manager.__exit__(*exception)

    async def __aenter__(self, *_exception: object) -> NoReturn:
        raise TypeError(
            f"the synchronous client does not support `async with`; {self._usage}, or import"
            " connect from dledger_py.client"
        )

    __aexit__ = __aenter__  # Python requires both methods before it calls either.


def returns_async_context[**P, T](
    statement: str,
) -> Callable[
    [Callable[P, AbstractAsyncContextManager[T]]], Callable[P, AbstractAsyncContextManager[T]]
]:
    """Return a decorator that applies `AsyncContext` to a function's result."""

    def decorate(
        function: Callable[P, AbstractAsyncContextManager[T]],
    ) -> Callable[P, AbstractAsyncContextManager[T]]:
        @wraps(function)
        def wrapper(*arguments: P.args, **keywords: P.kwargs) -> AbstractAsyncContextManager[T]:
            return AsyncContext(function(*arguments, **keywords), statement)

        return wrapper

    return decorate


def reject_sync_iteration(_consumer: object) -> NoReturn:
    """Raise a TypeError that suggests `async for`. Async consumers use this as `__iter__`."""
    raise TypeError("this consumer is async; use `async for message in messages:`")
