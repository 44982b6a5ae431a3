"""Runs an embedded cluster in a separate thread, for asyncio and synchronous code."""

from datetime import datetime
from typing import Any

import anyio

from dledger_py.embedded.clock import Clock
from dledger_py.embedded.cluster import Cluster, open_cluster
from dledger_py.embedded.cluster_thread import ClusterThread, Handle, awaitable, blocking, wait_done
from dledger_py.embedded.options import Options


class _ClockHandle(Handle):
    def now(self) -> datetime:
        """Return the members' current time in UTC."""
        now: datetime = self._target.now()
        return now


class BlockingClock(_ClockHandle):
    """A handle with blocking methods for a `Clock` in the cluster thread."""

    advance = blocking(Clock.advance)


class AsyncClock(_ClockHandle):
    """A handle with async methods for a `Clock` in the cluster thread."""

    advance = awaitable(Clock.advance)


class _ClusterHandle(Handle):
    @property
    def address(self) -> str:
        """The name server's address, as host:port."""
        return str(self._bound("address"))

    @property
    def grpc_address(self) -> str:
        """The address for gRPC clients, as host:port."""
        return str(self._bound("grpc_address"))

    @property
    def nodes(self) -> tuple[str, ...]:
        """The names of the members."""
        return tuple(self._bound("nodes"))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at {self.address}>"


class BlockingCluster(_ClusterHandle):
    """A handle with blocking methods for a `Cluster` that runs in another thread."""

    @property
    def clock(self) -> BlockingClock:
        r"""The members' wall clock, which tests can advance."""
        return BlockingClock(self._thread, self._bound("clock"))

    wait_leader = blocking(Cluster.wait_leader)
    kill_leader = blocking(Cluster.kill_leader)
    kill = blocking(Cluster.kill)
    restart = blocking(Cluster.restart)
    pause = blocking(Cluster.pause)
    partition = blocking(Cluster.partition)
    heal = blocking(Cluster.heal)


class AsyncCluster(_ClusterHandle):
    """A handle with async methods (Trio or asyncio) for a `Cluster` that runs in another thread."""

    @property
    def clock(self) -> AsyncClock:
        r"""The members' wall clock, which tests can advance."""
        return AsyncClock(self._thread, self._bound("clock"))

    wait_leader = awaitable(Cluster.wait_leader)
    kill_leader = awaitable(Cluster.kill_leader)
    kill = awaitable(Cluster.kill)
    restart = awaitable(Cluster.restart)
    pause = awaitable(Cluster.pause)
    partition = awaitable(Cluster.partition)
    heal = awaitable(Cluster.heal)


class ThreadedCluster:
    """A context manager that runs a cluster with the given `Options` in a separate thread.

    `with` yields a `BlockingCluster`, and `async with` yields an `AsyncCluster`.

    **Raises** the same errors as `open_cluster`. If a member fails, ClusterError is raised by the
    next call and on exit.
    """

    def __init__(self, options: Options | None = None) -> None:
        self._options = options

    def __enter__(self) -> BlockingCluster:
        self._thread = thread = ClusterThread(open_cluster(self._options))
        return BlockingCluster(thread, thread.wait_opened())

    def __exit__(self, *_error: Any) -> None:
        self._thread.stop()

    async def __aenter__(self) -> AsyncCluster:
        self._thread = thread = ClusterThread(open_cluster(self._options))
        try:
            await wait_done(thread.opened)
        except BaseException:
            thread.stop()
            raise
        return AsyncCluster(thread, thread.wait_opened())

    async def __aexit__(self, *_error: Any) -> None:
        self._thread.stop_soon()
        with anyio.CancelScope(shield=True):
            await wait_done(self._thread.ended)
        self._thread.stop()
