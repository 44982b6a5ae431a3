"""Offloads disk reads to worker threads, so that they never block the event loop.

A read that detects corruption raises `FailStop`, which stops the process. A member that cannot read
acknowledged messages must not serve clients.

The owners of the waiting reads take turns, so a replay does not starve other readers. The reads
of one chunk use at most `THREADS` threads, so an object that hangs does not stop the others.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Never, Protocol

import trio
from attrs import define, field

from dledger_py.actors import Inbox
from dledger_py.broker.errors import TooBusy
from dledger_py.broker.owners import BROKER, Turns
from dledger_py.broker.state.archive import ChunkId
from dledger_py.limits import ReachedLimits, Usage
from dledger_py.remoting.router import Refused
from dledger_py.runtime.host import Host

THREADS = 4  # More concurrent reads would not make the disk any faster.
WAITING_MAX = 10_000  # Further reads are rejected, and their consumers retry.

ResultCallback = Callable[[Any], None]
ErrorCallback = Callable[[Exception], None]


class _Job(NamedTuple):
    read: Callable[[], Any]
    on_result: ResultCallback
    on_error: ErrorCallback
    owner: str
    chunk_id: ChunkId | None


class Read(Protocol):
    """A read function. With `nowait`, it raises `BlockingIOError` instead of blocking."""

    def __call__(self, *, nowait: bool) -> Any: ...


class BucketReadNeeded(BlockingIOError):
    """Raised by a read with `nowait` that may have to wait for the archive's bucket.

    Such reads have their own threads, so that a slow bucket does not delay reads from the disk.
    """

    def __init__(self, cold_reads: ColdReads, chunk_id: ChunkId | None = None) -> None:
        super().__init__()
        self.cold_reads = cold_reads
        self.chunk_id = chunk_id


def threads_for(error: BlockingIOError, default: ColdReads) -> ColdReads:
    """Return the threads in which to repeat a read that raised this error."""
    return error.cold_reads if isinstance(error, BucketReadNeeded) else default


def chunk_of(error: BlockingIOError) -> ChunkId | None:
    """Return the chunk for which a read that raised this error has to wait, if it is known."""
    return error.chunk_id if isinstance(error, BucketReadNeeded) else None


async def wait_for_read(read: Read, cold_reads: ColdReads, owner: str = BROKER) -> Any:
    """Like `ColdReads.read`, but for a task. Return the result, or raise the read's error."""
    try:
        return read(nowait=True)
    except BlockingIOError as error:
        threads = threads_for(error, cold_reads)
        return await threads.wait_for(partial(read, nowait=False), owner, chunk_of(error))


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
    threads: int = THREADS
    _waiting: Usage[str] = field(factory=Usage)
    _jobs: Turns[_Job] = field(factory=Turns)
    _running: Usage[ChunkId | None] = field(factory=Usage)
    _deferred: dict[ChunkId | None, Turns[_Job]] = field(factory=dict)
    """The jobs whose turn came while their chunk had `THREADS` running jobs."""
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
            threads = threads_for(error, self)
            threads.submit(partial(read, nowait=False), deliver, on_error, owner, chunk_of(error))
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
        chunk_id: ChunkId | None = None,
    ) -> None:
        """Run `read` in a worker thread, and pass its result to `on_result` on the event loop.

        If the owner has too many queued reads, call `on_error` immediately instead. If the read
        raises `Refused`, call `on_error` on the event loop.
        """
        if self._waiting.has_room(WAITING_MAX, owner):
            self._waiting.add(owner)
            self._jobs.append(owner, _Job(read, on_result, on_error, owner, chunk_id))
            self._idle_workers.unpark()
        else:
            self.limits.record(self.limit_name, owner)
            on_error(TooBusy())

    async def wait_for(
        self, read: Callable[[], Any], owner: str = BROKER, chunk_id: ChunkId | None = None
    ) -> Any:
        """Like `submit`, but return the result or raise the error."""
        results: list[Any] = []
        finished = trio.Event()

        def on_finished(result: object) -> None:
            results.append(result)
            finished.set()

        self.submit(read, on_finished, on_finished, owner, chunk_id)
        await finished.wait()
        if isinstance(results[0], Refused):
            raise results[0]
        return results[0]

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run until the inbox is closed. **Raises** `FailStop` if a read detects corruption."""
        async with trio.open_nursery() as nursery:
            for _ in range(self.threads):
                nursery.start_soon(self._work)
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()

    async def _work(self) -> None:
        while True:
            while not self._jobs:
                await self._idle_workers.park()
            job = self._jobs.popleft()
            if self._running.of(job.chunk_id) == THREADS:
                self._deferred.setdefault(job.chunk_id, Turns()).append(job.owner, job)
            else:
                await self._run_job(job)

    async def _run_job(self, job: _Job) -> None:
        self._waiting.add(job.owner, -1)
        self._running.add(job.chunk_id)
        try:
            # A hung disk must not prevent the process from exiting.
            result = await self.host.run_in_thread(
                job.read, abandon_on_cancel=True, limiter=self.limiter
            )
        except Refused as error:
            job.on_error(error)
        else:
            job.on_result(result)
        finally:
            self._release(job.chunk_id)
        self.flush()

    def _release(self, chunk_id: ChunkId | None) -> None:
        """Give the next deferred job of a chunk another turn."""
        self._running.add(chunk_id, -1)
        if deferred := self._deferred.get(chunk_id):
            job = deferred.popleft()
            self._jobs.append(job.owner, job)
            if not deferred:
                del self._deferred[chunk_id]
