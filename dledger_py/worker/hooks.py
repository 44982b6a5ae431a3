"""Runs a worker's start-up and shutdown hooks."""

import inspect
from collections.abc import Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cached_property
from typing import Any, Literal

from attrs import evolve, frozen

from dledger_py.worker.calls import Caller
from dledger_py.worker.signatures import (
    Argument,
    Function,
    Signature,
    name_of,
    read_signature,
)
from dledger_py.worker.wrappers import Wrappers

HookKind = Literal["on_startup", "on_shutdown", "lifespan"]


@frozen(eq=False)
class Hook:
    """A function that runs before the first handler, after the last one, or both."""

    kind: HookKind
    function: Function
    local_names: Mapping[str, Any]
    wrappers: Wrappers | None = None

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
        return self.wrappers.wrap(signature, "nothing") if self.wrappers else signature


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
