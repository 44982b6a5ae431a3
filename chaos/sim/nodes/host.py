"""A simulated machine and its processes. Only one process runs on a machine at a time.

`Process` implements `runtime.host.Host` for one run of a server. Once a process is killed or its
machine loses power, its tasks have no further visible effect. Its sockets are closed, its file
operations fail, and every waiting task gets a PowerCut exception.
"""

from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from random import Random
from typing import Any, Unpack

import anyio
import trio
from anyio.abc import ByteStream, SocketAttribute
from attrs import define, field

from chaos.doubles.fault_injection import PowerCut
from chaos.sim.nodes.disk import Disk, ProcessFiles
from chaos.sim.nodes.network import Address, Network, SimPoller, SimSocket
from chaos.sim.nodes.scheduling import TASKS, Agenda, Tasks, random_source
from chaos.sim.nodes.wait_queue import WaitingTasks, WaitQueue
from dledger_py.client.environment import ClientEnvironment
from dledger_py.runtime.host import Socket, Work

EPOCH_NS = 1_750_000_000 * 10**9
"""The wall-clock time at the start of every run."""

FAST_DISK_S = 0.001
"""A disk that responds within this time may be treated as fast."""

_IN, _OUT = 1, 4  # EPOLLIN, EPOLLOUT


@define(eq=False)
class Machine:
    """A machine with an address, a clock and a disk."""

    name: str
    address: str
    network: Network
    seed: str
    disk: Disk = field(init=False)
    disk_delay_s: float = FAST_DISK_S
    """The longest delay before and after each job in a worker thread."""
    clock_offset_s: float = 0.0
    """The error of the wall clock."""
    booted_s: float = 0.0
    """The time of the last power failure, which resets the uptime."""
    boot_count: int = 0
    process: Process | None = None

    def __attrs_post_init__(self) -> None:
        self.disk = Disk(seed=f"{self.seed}/{self.name}/disk")

    @property
    def agenda(self) -> Agenda:
        return self.network.agenda

    def boot(self) -> Process:
        """Start a new process. The previous one must be dead."""
        assert self.process is None or not self.process.alive
        self.boot_count += 1
        self.network.switch_on(self.address)
        self.process = Process(self, random_source(self.seed, f"{self.name}/{self.boot_count}"))
        return self.process


class Process:
    """One run of a server or client. Implements `runtime.host.Host`."""

    def __init__(self, machine: Machine, random: Random) -> None:
        self.machine = machine
        self.random = random
        self.alive = True
        self.tasks = Tasks(machine.name)
        self.waiting_tasks = WaitingTasks()
        self.scope = trio.CancelScope()
        self.context = copy_context()
        """The context for calls that are made outside any task."""
        self.context.run(TASKS.set, self.tasks)
        self.on_power_lost: Callable[[], None] = lambda: None
        """Called after a power cut, to handle the files that are not on the simulated disk."""
        self.on_power_cut: Callable[[Process], None] = Process.die
        self.blocked_s: float | None = None
        """How long the running thread has waited for the bucket, or None outside a thread."""
        self._network = machine.network
        self._sockets: dict[int, SimSocket] = {}
        self._pollers: dict[int, SimPoller] = {}

    def die(self) -> None:
        """Simulate SIGKILL. The kernel closes all open files and keeps the page cache."""
        if self.alive:
            self._end()
            for sock in list(self._sockets.values()):
                sock.close()
            self.machine.disk.kill()

    def lose_power(self) -> None:
        """Simulate a power cut. Sockets are not closed cleanly, and only durable data survives."""
        if self.alive:
            self._end()
            self._network.switch_off(self.machine.address)
            self.machine.disk.crash()
            self.machine.booted_s = self.machine.agenda.now
            self.on_power_lost()

    def _end(self) -> None:
        self.alive = False
        self.tasks.is_dead = True
        self.tasks.resume()
        self.waiting_tasks.end_all()

    @property
    def files(self) -> ProcessFiles:
        """The machine's disk, which is usable while this process is alive."""
        return ProcessFiles(self.machine.disk, self.check_alive)

    # ---- Host

    def now_ns(self) -> int:
        now_s = self.machine.agenda.now + self.machine.clock_offset_s
        return EPOCH_NS + int(now_s * 1e6) * 1000

    def monotonic_s(self) -> float:
        return self.machine.agenda.now

    def uptime_ns(self) -> int:
        return int((self.machine.agenda.now - self.machine.booted_s) * 1e6) * 1000

    def boot_id(self) -> str:
        return str(self.machine.booted_s)

    def cpu_ns(self) -> int:
        return self.monotonic_ns()

    def monotonic_ns(self) -> int:
        return int(self.machine.agenda.now * 1e6) * 1000

    async def run_in_thread[*Ts, T](
        self,
        fn: Callable[[Unpack[Ts]], T],
        *args: *Ts,
        abandon_on_cancel: bool = False,
        limiter: trio.CapacityLimiter | None = None,
    ) -> T:
        if limiter is not None:
            async with limiter:
                return await self.run_in_thread(fn, *args, abandon_on_cancel=abandon_on_cancel)
        await self.pause(self.disk_pause_s(), cancellable=abandon_on_cancel)
        self.blocked_s = 0.0
        try:
            return fn(*args)
        except PowerCut:
            self.on_power_cut(self)
            raise
        finally:
            blocked_s, self.blocked_s = self.blocked_s, None
            if blocked_s and self.alive:
                await self.pause(blocked_s, cancellable=abandon_on_cancel)

    async def pause(self, pause_s: float, *, cancellable: bool = True) -> None:
        """Wait for `pause_s`, as if for an external event. Raise PowerCut if the process dies."""
        self.check_alive()
        wait_queue = WaitQueue()
        self.machine.agenda.at(self.machine.agenda.now + pause_s, wait_queue.wake)
        await wait_queue.wait(self.waiting_tasks, cancellable=cancellable)

    def disk_is_fast(self) -> bool:
        """Return True or False at random, so that both write paths are exercised.

        If a power cut is scheduled to interrupt a write, always return False. The simulation can
        handle such a power cut only in a worker thread.
        """
        machine = self.machine
        return (
            machine.disk_delay_s <= FAST_DISK_S
            and not machine.disk.stop_is_armed
            and self.random.random() < 0.5
        )

    def worker(self, name: str) -> SimWorker:
        return SimWorker(self)

    def socket(self, family: int) -> SimSocket:
        return self.own(self._network.socket(self.machine.address))

    async def resolve(self, host: str, port: int) -> tuple[int, Address]:
        await trio.lowlevel.checkpoint()
        return 2, (host, port)

    async def dial(self, host: str, port: int) -> SimSocket:
        sock = await self._network.dial(self.machine.address, (host, port), self.pause)
        return self.own(sock)

    def poller(self) -> SimPoller:
        number = self._network.socket(self.machine.address).number
        poller = SimPoller(self._network, number, find=self._find)
        self._pollers[number] = poller
        return poller

    async def wait_readable(self, what: Socket | int) -> None:
        await self._wait(what, _IN)

    async def wait_writable(self, what: Socket | int) -> None:
        await self._wait(what, _OUT)

    def notify_closing(self, what: Socket | int) -> None:
        pass  # Closing a simulated socket already wakes its waiting tasks.

    # ---- internals

    def disk_pause_s(self) -> float:
        return self.random.random() * self.machine.disk_delay_s

    def check_alive(self) -> None:
        if not self.alive:
            raise PowerCut

    def own(self, sock: SimSocket) -> SimSocket:
        sock.owner = self
        self._sockets[sock.number] = sock
        return sock

    def disown(self, sock: SimSocket) -> None:
        self._sockets.pop(sock.number, None)

    def _find(self, fd: int) -> SimSocket:
        return self._sockets[fd]

    async def _wait(self, target: Socket | int, mask: int) -> None:
        self.check_alive()
        if isinstance(target, int):
            waitable: SimSocket | SimPoller = self._pollers[target]
        else:
            assert isinstance(target, SimSocket)
            waitable = target
        if waitable.events() & mask:
            await trio.lowlevel.checkpoint()
        else:
            await waitable.wait_queue.wait(self.waiting_tasks, mask)
        if isinstance(waitable, SimSocket) and waitable.closed:
            raise trio.ClosedResourceError


class SimWorker:
    """A simulated worker thread, implemented as a chain of scheduled calls.

    There is a disk delay before and after each job, so jobs queue up as they do for a real thread.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._agenda = process.machine.agenda
        self._queue: deque[Any] = deque()
        self._calls: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._work: Work[Any] | None = None
        self._busy = True
        self._idle_generation = 0

    def put(self, item: Any) -> None:
        self._queue.append(item)
        if not self._busy:
            self._begin()

    def put_and_wait(self, item: Any, timeout_s: float) -> None:
        """Queue the item. If the thread is idle, process the item without advancing the clock."""
        self._queue.append(item)
        if self._busy:
            return
        self._busy = True
        self._step()
        if self._calls and not self._process.machine.disk.stopped:
            fn, args = self._calls.pop(0)
            fn(*args)

    def start(self, work: Work[Any]) -> None:
        self._work = work
        self._wait(next(work))

    def take_nowait(self) -> Any:
        return self._queue.popleft() if self._queue else None

    def call_soon[*Ts](self, fn: Callable[[Unpack[Ts]], object], *args: *Ts) -> None:
        self._calls.append((fn, args))

    def _wait(self, wait_s: float | None) -> None:
        self._busy = False
        self._idle_generation += 1
        if self._queue:
            self._begin()
        elif wait_s is not None:
            self._agenda.at(self._agenda.now + wait_s, self._time_out, self._idle_generation)

    def _time_out(self, idle: int) -> None:
        if not self._busy and idle == self._idle_generation:
            self._busy = True
            self._step()

    def _begin(self) -> None:
        self._busy = True
        self._agenda.at(self._agenda.now + self._process.disk_pause_s(), self._step)

    def _step(self) -> None:
        """Run one job."""
        process = self._process
        if process.tasks.paused:
            process.tasks.defer_call(self._step)
            return
        if not process.alive:
            return
        wait_s: float | None = None
        finished = False
        try:
            assert self._work is not None
            wait_s = process.context.copy().run(self._work.send, self.take_nowait())
        except StopIteration:
            finished = True
        if process.machine.disk.stopped:
            self._agenda.at(self._agenda.now, self._lose_power)
        elif self._calls:
            self._agenda.at(
                self._agenda.now + process.disk_pause_s(), self._report, wait_s, finished
            )
        elif not finished:
            self._wait(wait_s)

    def _lose_power(self) -> None:
        if self._process.alive:
            self._process.on_power_cut(self._process)

    def _report(self, wait_s: float | None, finished: bool) -> None:
        process = self._process
        if process.tasks.paused:
            process.tasks.defer_call(lambda: self._report(wait_s, finished))
            return
        if not process.alive:
            return
        calls, self._calls = self._calls, []
        for fn, args in calls:
            process.context.run(fn, *args)
        if not finished:
            self._wait(wait_s)


class SimStream(ByteStream):
    """A client's end of a connection."""

    def __init__(self, process: Process, sock: SimSocket) -> None:
        self._process = process
        self._socket = sock

    @property
    def extra_attributes(self) -> dict[Any, Callable[[], Any]]:
        return {
            SocketAttribute.local_address: lambda: self._socket.address,
            SocketAttribute.raw_socket: lambda: self._socket,
        }

    async def receive(self, max_bytes: int = 65536) -> bytes:
        while True:
            try:
                await self._process.wait_readable(self._socket)
                content = self._socket.recv(max_bytes)
            except BlockingIOError:
                continue
            except trio.ClosedResourceError:
                raise anyio.ClosedResourceError from None
            except OSError as error:
                raise anyio.BrokenResourceError from error
            if not content:
                raise anyio.EndOfStream
            return content

    async def send(self, item: bytes) -> None:
        await trio.lowlevel.checkpoint()
        rest = memoryview(item)
        while rest:
            try:
                rest = rest[self._socket.send(rest) :]
            except BlockingIOError:
                await self._process.wait_writable(self._socket)
            except OSError as error:
                raise anyio.BrokenResourceError from error

    async def send_eof(self) -> None:
        raise NotImplementedError("half-closing a connection is not simulated")

    async def aclose(self) -> None:
        self._socket.close()
        await trio.lowlevel.checkpoint()


def client_environment(process: Process) -> ClientEnvironment:
    """Return the simulated environment for a client in this process."""

    async def dial(host: str, port: int) -> ByteStream:
        return SimStream(process, await process.dial(host, port))

    return ClientEnvironment(
        dial=dial,
        now_s=lambda: process.now_ns() / 1e9,
        pid=lambda: process.machine.boot_count,
        randbits=process.random.getrandbits,
    )
