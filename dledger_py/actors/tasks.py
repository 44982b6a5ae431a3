"""Supervised tasks, which have no mailbox but are restarted and stopped like actors."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Never

import trio
from attrs import define, field

from dledger_py.actors.actors import Inbox


class SupervisedTask:
    """A task that runs `work` and cancels it when a stop is requested.

    The task is ready as soon as it starts. If `work` returns early, the task waits for the stop
    request.
    """

    __slots__ = ()

    async def work(self) -> None:
        """Do the task's work. An exception counts as a crash."""
        raise NotImplementedError

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run the task. The supervisor calls this method."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.work)
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()


@define(eq=False)
class SharedNursery:
    """An actor's nursery, in which code outside the actor starts tasks.

    Request handlers keep running while an actor stops or restarts. Trio closes a nursery one
    scheduler step before its `async with` block ends, so `current` is cleared inside the block.
    """

    current: trio.Nursery | None = field(default=None, init=False)
    """A nursery that accepts tasks, or None while the actor is not running."""

    @asynccontextmanager
    async def open(self) -> AsyncIterator[trio.Nursery]:
        async with trio.open_nursery() as nursery:
            self.current = nursery
            try:
                yield nursery
            finally:
                self.current = None
