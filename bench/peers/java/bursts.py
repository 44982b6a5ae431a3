"""Runs one burst against one system, and measures what it costs.

A burst starts and ends with idle servers, so its CPU time covers all the work for its messages,
including acknowledgements that arrive after the last message has been consumed.
"""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import trio
from attrs import define, field, frozen

from bench.measure import (
    CompilerThreads,
    Usage,
    anonymous_mb,
    idle_seconds,
    rss_mb,
    sample_usage,
    usage_between,
)
from bench.peers.java.driver import Driver
from bench.peers.peer import RunningCluster
from toolchain.children import ChildFailed

IDLE_INTERVAL_S: Final = 0.1
IDLE_CORES_MAX: Final = 0.45
"""The servers count as idle if they use less than this share of one core during an interval."""

IDLE_TIMEOUT_S: Final = 1.5
"""The longest wait for idle servers. Background work can keep them busy for much longer."""


@frozen(kw_only=True)
class _Sample:
    usage: Usage
    server_s: float
    """The CPU time of all servers, without their JIT compilers."""
    jit_s: float
    client_s: float
    """The CPU time of the client, without its JIT compiler."""
    idle_s: float


@define(eq=False, kw_only=True)
class Target:
    """One system under one load."""

    cluster: RunningCluster
    address: str
    """The address that the client connects to."""
    driver: Driver
    pause_others: Callable[[], AbstractContextManager[None]] = nullcontext
    """Keeps the other system from using the machine during a burst."""
    _server_pids: list[int] = field(init=False)
    _server_jit: CompilerThreads = field(init=False)
    _client_jit: CompilerThreads = field(init=False)

    def __attrs_post_init__(self) -> None:
        assert self.cluster.endpoints is not None, "the system supports Apache's clients"
        self._server_pids = [*self.cluster.pids.values(), self.cluster.endpoints.namesrv_pid]
        self._server_jit = CompilerThreads.of(self._server_pids)
        self._client_jit = CompilerThreads.of([self.driver.pid])

    async def burst(self, *, seconds: float, rate_per_s: float = 0.0) -> dict[str, Any]:
        """Run a burst, and return the client's results with the CPU and memory usage.

        **Raises** LoadFailed if the burst fails, or ChildFailed if a process has exited.
        """
        with self.pause_others():
            await self.wait_compiled(IDLE_TIMEOUT_S)
            start = self._sample()
            result = await self.driver.burst(self.address, seconds=seconds, rate_per_s=rate_per_s)
            end = self._sample()
            idle = await self._wait_idle(lambda sample: sample.server_s, IDLE_TIMEOUT_S)
        usage = usage_between(start.usage, end.usage, load_s=0.0)
        capacity_s = usage.seconds * (os.cpu_count() or 1)
        brokers = self.cluster.pids.values()
        return result | {
            "server_us": (idle.server_s - start.server_s) * 1e6 / result["count"],
            "client_us": (idle.client_s - start.client_s) * 1e6 / result["count"],
            "idle_share": (end.idle_s - start.idle_s) / capacity_s,
            "jit_share": (end.jit_s - start.jit_s) / capacity_s,
            "foreign_cpu": usage.background_cpu_share,
            "rss_mb": max(map(rss_mb, brokers)),
            "anonymous_mb": max(map(anonymous_mb, brokers)),
        }

    async def wait_compiled(self, timeout_s: float) -> None:
        """Wait until the servers and their JIT compilers are idle, or the time has passed.

        Under load, a compiler thread competes with dozens of others and makes little progress.
        """
        await self._wait_idle(lambda sample: sample.server_s + sample.jit_s, timeout_s)

    async def _wait_idle(self, cpu_s: Callable[[_Sample], float], timeout_s: float) -> _Sample:
        """Wait until a CPU time has nearly stopped rising, and return the sample from that time."""
        before = self._sample()
        for _ in range(round(timeout_s / IDLE_INTERVAL_S)):
            await trio.sleep(IDLE_INTERVAL_S)
            after = self._sample()
            seconds = after.usage.at_s - before.usage.at_s
            if cpu_s(after) - cpu_s(before) < IDLE_CORES_MAX * seconds:
                break
            before = after
        return before

    def _sample(self) -> _Sample:
        try:
            usage = sample_usage([*self._server_pids, self.driver.pid])
            jit_s, client_jit_s = self._server_jit.cpu_seconds(), self._client_jit.cpu_seconds()
        except OSError as error:
            raise ChildFailed(f"a process has exited: {error}") from error
        return _Sample(
            usage=usage,
            server_s=sum(usage.cpu_s[pid] for pid in self._server_pids) - jit_s,
            jit_s=jit_s,
            client_s=usage.cpu_s[self.driver.pid] - client_jit_s,
            idle_s=idle_seconds(),
        )
