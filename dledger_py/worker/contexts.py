"""Runs a call of a handler with the given context variables."""

from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from functools import wraps
from types import coroutine
from typing import Any

from dledger_py.worker.signatures import Function, is_async


def isolate(function: Function, create_context: Callable[[], Context]) -> Function:
    """Wrap *function* so that each call runs in a new context."""

    def call(*arguments: object, **keywords: object) -> Any:
        return create_context().run(function, *arguments, **keywords)

    async def call_async(*arguments: object, **keywords: object) -> Any:
        return await _await_in(create_context(), function(*arguments, **keywords))

    return wraps(function)(call_async if is_async(function) else call)


@coroutine
def _await_in(context: Context, call: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
    """Run each step of *call* in *context*. AnyIO cannot start a task in a given context."""
    resume: Callable[[Any], Any] = call.send
    value = None
    while True:
        try:
            request = context.run(resume, value)
        except StopIteration as stop:
            return stop.value
        try:
            resume, value = call.send, (yield request)
        except BaseException as error:
            resume, value = call.throw, error
