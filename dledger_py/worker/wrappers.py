"""Wraps each call of a handler or a hook in the `around_calls` generators, and in its context."""

import inspect
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context
from functools import cached_property, partial
from types import coroutine
from typing import Any, Literal

from attrs import evolve, frozen

from dledger_py.worker.signatures import (
    Argument,
    Function,
    Signature,
    name_of,
    read_generator_signature,
)

Given = Literal["nothing", "message", "batch"]
"""What a call can pass to a generator. Hooks and timers have no message of the application."""


@frozen(eq=False)
class Around:
    """A generator that was registered with `Worker.around_calls`."""

    function: Function
    local_names: Mapping[str, Any]

    @cached_property
    def signature(self) -> Signature:
        """How to create its context manager. **Raises** TypeError if the function is unsuitable."""
        function = self.function
        if not (inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)):
            raise TypeError(f"{name_of(function)}() must yield once, without @contextmanager")
        signature = read_generator_signature(function, self.local_names)
        as_context = asynccontextmanager if signature.is_async else contextmanager
        return evolve(signature, function=as_context(function))


@frozen(eq=False)
class Wrappers:
    """What surrounds the calls of one handler or hook. The first generator is the outermost."""

    generators: Sequence[Around]
    create_context: Callable[[], Context] | None = None

    def wrap(self, signature: Signature, given: Given) -> Signature:
        """Return the signature of a function that calls *signature* inside the wrappers.

        **Raises** TypeError if a generator takes one message, but the calls have batches.
        """
        call: Function = signature.call
        takes_message = signature.takes(Argument.MESSAGE)
        for generator in reversed(self.generators):
            around = generator.signature
            needs_message = around.takes(Argument.MESSAGE)
            if around.is_async != signature.is_async or (needs_message and given == "nothing"):
                continue
            if needs_message and given == "batch" and not around.takes_list:
                raise TypeError(
                    f"{name_of(generator.function)}() takes one Message, so it cannot surround "
                    f"handler {name_of(signature.function)}(), which has batch=; annotate its "
                    "parameter as list[Message], which suits all handlers"
                )
            call = partial(_surround_async if around.is_async else _surround, around, call)
            takes_message |= needs_message
        if self.create_context is not None:
            isolate = _isolate_async if signature.is_async else _isolate
            call = partial(isolate, self.create_context, call)
        # A plain call pays for converting its message only if something takes it.
        second = Argument.MESSAGE if takes_message else Argument.BODY
        positional = (Argument.BODY, second, Argument.CLIENT)
        return evolve(signature, function=call, positional=positional, keywords={})


def _surround(around: Signature, call: Function, body: object, message: Any, client: object) -> Any:
    with _context_manager(around, message, client):
        return call(body, message, client)


async def _surround_async(
    around: Signature, call: Function, body: object, message: Any, client: object
) -> Any:
    async with _context_manager(around, message, client):
        return await call(body, message, client)


def _context_manager(around: Signature, message: Any, client: object) -> Any:
    if around.takes_list:  # The handler may change its own list.
        message = message.copy() if isinstance(message, list) else [message]
    return around.call(None, message, client)


def _isolate(create_context: Callable[[], Context], call: Function, *values: object) -> Any:
    return create_context().run(call, *values)


async def _isolate_async(
    create_context: Callable[[], Context], call: Function, *values: object
) -> Any:
    return await _await_in(create_context(), call(*values))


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
