"""Offloads disk reads to worker threads, so that they never block the event loop.

A read that detects corruption raises `FailStop`, which stops the process. A member that cannot read
acknowledged messages must not serve clients.

The owners of the waiting reads take turns, so a replay does not starve other readers.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Never, Protocol

import trio
from attrs import define, field

from dledger_py.actors import Inbox
from dledger_py.broker.errors import TooBusy
from dledger_py.broker.owners import BROKER, Turns
from dledger_py.limits import ReachedLimits
from dledger_py.remoting.router import Refused
from dledger_py.runtime.host import Host

THREADS = 4  # More concurrent reads would not make the disk any faster.
WAITING_MAX = 10_000  # Further reads are rejected, and their consumers retry.

ResultCallback = Callable[[Any], None]
ErrorCallback = Callable[[Exception], None]
Job = tuple[Callable[[], Any], ResultCallback, ErrorCallback]


class Read(Protocol):
    """A read function. With `nowait`, it raises `BlockingIOError` instead of blocking."""

    def __call__(self, *, nowait: bool) -> Any: ...


class BucketReadNeeded(BlockingIOError):
    """Raised by a read with `nowait` that may have to wait for the archive's bucket.

    Such reads have their own threads, so that a slow bucket does not delay reads from the disk.
    """

    def __init__(self, cold_reads: "ColdReads") -> None:
        super().__init__()
        self.cold_reads = cold_reads


def threads_for(error: BlockingIOError, default: "ColdReads") -> "ColdReads":
    """Return the threads in which to repeat a read that raised this error."""
    return error.cold_reads if isinstance(error, BucketReadNeeded) else default


async def wait_for_read(read: Read, cold_reads: "ColdReads", owner: str = BROKER) -> Any:
    """Like `ColdReads.read`, but for a task. Return the result, or raise the read's error."""
    try:
        return read(nowait=True)
    except BlockingIOError as error:
        return await threads_for(error, cold_reads).wait_for(partial(read, nowait=False), owner)


@define(eq=False)
class ColdReads:
    """Runs blocking reads, and passes their results to callbacks on the event loop."""

    flush: Callable[[], None]
    """Sends pending responses. It is needed because reads complete outside the server's request
    loop, which normally sends them.
    """
    host: Host
    limits: ReachedLimits
    limit_name: str
    limiter: trio.CapacityLimiter | None = None
    """The limit that the threads count towards, if it is not the process's common limit."""
    _jobs: Turns[Job] = field(factory=Turns)
    _idle_workers: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot)

    def read(
        self, read: Read, on_result: ResultCallback, on_error: ErrorCallback, owner: str = BROKER
    ) -> None:
        """Read from the page cache if possible, and in a worker thread otherwise.

        Then call `on_result` with the result on the event loop. If the read or `on_result` raises
        `Refused`, call `on_error` with the error.
        """

        def deliver(result: object) -> None:
            try:
                on_result(result)
            except Refused as error:
                on_error(error)

        try:
            result = read(nowait=True)
        except BlockingIOError as error:
            threads_for(error, self).submit(partial(read, nowait=False), deliver, on_error, owner)
        except Refused as error:
            on_error(error)
        else:
            deliver(result)

    def submit(
        self,
        read: Callable[[], Any],
        on_result: ResultCallback,
        on_error: ErrorCallback,
        owner: str = BROKER,
    ) -> None:
        """Run `read` in a worker thread, and pass its result to `on_result` on the event loop.

        If the owner has too many queued reads, call `on_error` immediately instead. If the read
        raises `Refused`, call `on_error` on the event loop.
        """
        if self._jobs.usage.has_room(WAITING_MAX, owner):
            self._jobs.append(owner, (read, on_result, on_error))
            self._idle_workers.unpark()
        else:
            self.limits.record(self.limit_name, owner)
            on_error(TooBusy())

    async def wait_for(self, read: Callable[[], Any], owner: str = BROKER) -> Any:
        """Like `submit`, but return the result or raise the error."""
        results: list[Any] = []
        finished = trio.Event()

        def on_finished(result: object) -> None:
            results.append(result)
            finished.set()

        self.submit(read, on_finished, on_finished, owner)
        await finished.wait()
        if isinstance(results[0], Refused):
            raise results[0]
        return results[0]

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run until the inbox is closed. **Raises** `FailStop` if a read detects corruption."""
        async with trio.open_nursery() as nursery:
            for _ in range(THREADS):
                nursery.start_soon(self._work)
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()

    async def _work(self) -> None:
        while True:
            while not self._jobs:
                await self._idle_workers.park()
            read, on_result, on_error = self._jobs.popleft()
            try:
                # A hung disk must not prevent the process from exiting.
                result = await self.host.run_in_thread(
                    read, abandon_on_cancel=True, limiter=self.limiter
                )
            except Refused as error:
                on_error(error)
            else:
                on_result(result)
            self.flush()
