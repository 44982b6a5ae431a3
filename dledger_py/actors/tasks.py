"""Supervised tasks, which have no mailbox but are restarted and stopped like actors."""

from __future__ import annotations

from typing import Never

import trio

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
