"""Runs reads that wait for the disk in worker threads, so that the event loop never waits.

A read that finds corruption raises FailStop, which ends the process: a member that cannot read
acknowledged messages must not serve.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Never, Protocol

import trio
from attrs import define, field

from dledger_py.actors import Inbox
from dledger_py.broker.errors import TooBusy
from dledger_py.remoting.router import Refused
from dledger_py.runtime.host import Host

THREADS = 4  # more concurrent reads make a disk no faster
WAITING_MAX = 10_000  # beyond that, consumers are refused and try again

Found = Callable[[Any], None]
Failed = Callable[[Exception], None]
Job = tuple[Callable[[], Any], Found, Failed]


class Read(Protocol):
    """A read that raises `BlockingIOError` rather than wait for the disk, if `nowait` is set."""

    def __call__(self, *, nowait: bool) -> Any: ...


@define(eq=False)
class ColdReads:
    """Runs blocking reads, and passes their results to callbacks on the event loop."""

    flush: Callable[[], None]
    """Sends responses: a read ends outside of the server's event-loop iterations."""
    host: Host
    _jobs: tuple[trio.MemorySendChannel[Job], trio.MemoryReceiveChannel[Job]] = field(
        factory=lambda: trio.open_memory_channel[Job](WAITING_MAX)
    )

    def read(self, read: Read, found: Found, failed: Failed) -> None:
        """Read at once from the page cache, or else in a thread; then call `found` on the loop.

        A refusal, by the read or by `found`, goes to `failed`.
        """

        def deliver(result: object) -> None:
            try:
                found(result)
            except Refused as error:
                failed(error)

        try:
            result = read(nowait=True)
        except BlockingIOError:
            self.submit(partial(read, nowait=False), deliver, failed)
        except Refused as error:
            failed(error)
        else:
            deliver(result)

    def submit(self, read: Callable[[], Any], found: Found, failed: Failed) -> None:
        """Run `read` in a thread, then `found` with its result on the loop.

        It calls `failed` instead: at once if too many reads wait, or on the loop if the read is
        refused.
        """
        try:
            self._jobs[0].send_nowait((read, found, failed))
        except trio.WouldBlock:
            failed(TooBusy())

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run until the inbox is closed. **Raises** FailStop if a read finds corruption."""
        async with trio.open_nursery() as nursery:
            for _ in range(THREADS):
                nursery.start_soon(self._work)
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()

    async def _work(self) -> None:
        async for read, found, failed in self._jobs[1]:
            try:
                # A disk that hangs must not keep the process from ending.
                result = await self.host.run_in_thread(read, abandon_on_cancel=True)
            except Refused as error:
                failed(error)
            else:
                found(result)
            self.flush()
