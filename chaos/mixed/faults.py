"""Injects the faults of a round into a running cluster, and records when each was active."""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random
from typing import cast

import trio
from attrs import define, field

from chaos.load import Load
from chaos.mixed.schedule import ROUND_S, Fault, Kind, Span
from chaos.nemesis.bucket import BucketProxy, Failure
from chaos.nemesis.groups import restart_name_server, without_group
from chaos.nemesis.network import Network
from chaos.nemesis.server import set_clock, set_release
from dledger_py.cluster.layout import NAMESRV
from dledger_py.cluster.local import LocalCluster


@define(eq=False, kw_only=True)
class Nemesis:
    """Runs one round at a time.

    Each fault is a context manager that yields its description, and ends when the block exits.
    """

    cluster: LocalCluster
    network: Network
    bucket: BucketProxy
    load: Load
    random: Random
    spans: list[Span] = field(factory=list)
    _taken: set[str] = field(factory=set)
    """The members that a fault of this round kills, freezes or upgrades."""
    _leader: str = ""

    async def run_round(self, faults: Sequence[Fault]) -> list[str]:
        """Inject and end the faults, and return their descriptions."""
        self._taken = {fault.variant for fault in faults if fault.kind == "upgrade"}
        if self._taken and not any(span.kind == "upgrade" for span in self.spans):
            await self.cluster.stop(NAMESRV)  # The manual says to upgrade the name servers first.
            set_release(self.cluster.directory, NAMESRV, None)
            await self.cluster.start(NAMESRV)
        self._leader = await self.cluster.wait_leader()
        descriptions: list[str] = []
        async with trio.open_nursery() as nursery:
            for fault in faults:
                nursery.start_soon(self._run_fault, fault, descriptions)
        return descriptions

    async def run_outage(self) -> str:
        """Take one broker group away for a round, and restart the name server meanwhile."""
        cluster, crash = self.cluster, self.random.random() < 0.5
        group = self.random.choice(cluster.layout.broker_names)
        what = f"{'killed' if crash else 'stopped'}, and started without {group}"
        description = self._record(what, list(cluster.members))
        async with without_group(cluster, group, crash=crash):
            await trio.sleep(ROUND_S / 2)
            await restart_name_server(cluster, absent=group)
            await trio.sleep(ROUND_S / 2)
        return description

    async def _run_fault(self, fault: Fault, descriptions: list[str]) -> None:
        injectors: dict[Kind, Callable[[Fault], AbstractAsyncContextManager[str]]] = {
            "kill": self._kill,
            "freeze": self._freeze,
            "partition": self._partition,
            "clock": self._wrong_clock,
            "bucket": self._failing_bucket,
            "upgrade": self._upgrade,
        }
        end_s = trio.current_time() + fault.end_s
        await trio.sleep(fault.start_s)
        self._leader = await self.cluster.leader() or self._leader
        start_s = trio.current_time()
        async with injectors[fault.kind](fault) as description:
            descriptions.append(description)
            await trio.sleep_until(end_s)
        self.spans.append(Span(kind=fault.kind, start_s=start_s, end_s=trio.current_time()))

    @asynccontextmanager
    async def _kill(self, fault: Fault) -> AsyncIterator[str]:
        victims = self._free() if fault.variant == "all" else [self._choose(fault, self._free())]
        self._taken.update(victims)
        description = self._record("killed", victims)
        for node in victims:
            await self.cluster.kill(node)
        yield description
        async with trio.open_nursery() as nursery:
            for node in victims:
                nursery.start_soon(self.cluster.start, node)

    @asynccontextmanager
    async def _freeze(self, fault: Fault) -> AsyncIterator[str]:
        node = self._choose(fault, self._free())
        self._taken.add(node)
        self.cluster.pause(node)
        yield self._record("frozen", [node])
        self.cluster.resume(node)

    @asynccontextmanager
    async def _partition(self, fault: Fault) -> AsyncIterator[str]:
        node = self._choose(fault, self.cluster.members)
        others = [other for other in self.cluster.members if other != node]
        if fault.variant == "one link":
            others = [self.random.choice(others)]
        self.network.cut_off(
            node, others, outwards=fault.variant != "inbound", inwards=fault.variant != "outbound"
        )
        yield self._record(f"cut off ({fault.variant})", [node])
        self.network.heal()

    @asynccontextmanager
    async def _wrong_clock(self, fault: Fault) -> AsyncIterator[str]:
        node = self._choose(fault, self.cluster.members)
        set_clock(self.cluster.directory, node, ahead_s=float(fault.variant))
        yield f"{self._name(node)} with its clock at {fault.variant} s"
        set_clock(self.cluster.directory, node, ahead_s=0)

    @asynccontextmanager
    async def _failing_bucket(self, fault: Fault) -> AsyncIterator[str]:
        self.bucket.fail(cast(Failure, fault.variant))
        yield f"the bucket with {fault.variant}"
        self.bucket.heal()

    @asynccontextmanager
    async def _upgrade(self, fault: Fault) -> AsyncIterator[str]:
        node = fault.variant
        description = self._record("upgraded", [node])
        await self.cluster.stop(node)
        yield description
        set_release(self.cluster.directory, node, None)
        await self.cluster.start(node)

    def _free(self) -> list[str]:
        return [node for node in self.cluster.members if node not in self._taken]

    def _choose(self, fault: Fault, nodes: Iterable[str]) -> str:
        """Return the leader or a follower as the fault prefers, or else any of the nodes."""
        nodes = list(nodes)
        preferred = [node for node in nodes if (node == self._leader) == fault.prefers_leader]
        return self.random.choice(preferred or nodes)

    def _record(self, what: str, nodes: Sequence[str]) -> str:
        self.load.fault(what, *nodes)
        return f"{' and '.join(map(self._name, nodes))} {what}"

    def _name(self, node: str) -> str:
        return f"{node} (leader)" if node == self._leader else node
