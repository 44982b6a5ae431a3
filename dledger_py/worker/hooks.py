"""Runs a worker's start-up and shutdown hooks, and wraps each call in its hooks and context."""

import inspect
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import Context
from functools import cached_property, wraps
from types import coroutine
from typing import Any, Literal

from attrs import evolve, frozen

from dledger_py.worker.calls import Caller
from dledger_py.worker.signatures import (
    Argument,
    Function,
    Signature,
    is_async,
    name_of,
    read_signature,
    signature_of,
)

HookKind = Literal["on_startup", "on_shutdown", "lifespan"]


@frozen(eq=False)
class Hook:
    """A function that runs before the first handler, after the last one, or both."""

    kind: HookKind
    function: Function
    local_names: Mapping[str, Any]

    @cached_property
    def signature(self) -> Signature:
        """How to call the function. **Raises** TypeError if the function is unsuitable."""
        name = name_of(self.function)
        if self.kind == "lifespan" and not inspect.isasyncgenfunction(self.function):
            raise TypeError(
                f"lifespan {name}() must be an async function that yields once, without "
                "@asynccontextmanager"
            )
        signature = read_signature(self.function, self.local_names)
        if signature.takes(Argument.BODY) or signature.takes(Argument.MESSAGE):
            raise TypeError(f"hook {name}() can only have a parameter that is annotated as Client")
        if self.kind == "lifespan":
            return evolve(signature, function=asynccontextmanager(self.function))
        return signature


async def start_hooks(hooks: list[Hook], caller: Caller, stack: AsyncExitStack) -> None:
    """Run the start-up hooks in order, and register the shutdown hooks with *stack*.

    The shutdown hooks run in order, before the lifespans end, and only if start-up succeeded.
    """
    for hook in hooks:
        if hook.kind == "on_startup":
            await caller.call_hook(hook.signature)
        elif hook.kind == "lifespan":
            lifespan = hook.signature.call(None, None, caller.client)
            await lifespan.__aenter__()
            # The code after the `yield` must run even if the worker has failed.
            stack.push_async_callback(lifespan.__aexit__, None, None, None)
    for hook in reversed(hooks):
        if hook.kind == "on_shutdown":
            stack.push_async_callback(caller.call_hook, hook.signature)


def check_surrounds(function: Function) -> None:
    """Raise TypeError unless `surround` can use *function*."""
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_generator:
        with suppress(TypeError):
            signature_of(function).bind()
            return
    raise TypeError(
        f"{name_of(function)}() must yield once and need no arguments, without @contextmanager"
    )


def surround(function: Function, generators: Sequence[Function]) -> Function:
    """Wrap *function* in the *generators* of its own kind, of which the first is the outermost."""
    for generator in reversed(generators):
        if is_async(generator) == is_async(function):
            as_context = asynccontextmanager if is_async(function) else contextmanager
            function = as_context(generator)()(function)
    return function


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
