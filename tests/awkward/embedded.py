"""Applies the situations to embedded clusters: the fixtures, `open_cluster` and `dledger dev`.

An embedded cluster has one broker group. With a second one, the clock must stop for the work of
both, and the assertions must see the messages of both, so this module extends them too.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from weakref import WeakSet

import pytest
import trio
from attrs import evolve

from dledger_py.broker.app import Broker
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.embedded import Cluster, Options
from dledger_py.embedded import clock as clock_module
from dledger_py.embedded.clock import Clock
from dledger_py.embedded.group import POLL_INTERVAL_S, Group
from dledger_py.embedded.logs import LogSource, logged_as
from dledger_py.embedded.member import Member
from dledger_py.embedded.network import Network
from dledger_py.embedded.options import LOOPBACK, Layout
from dledger_py.embedded.reactions import Reaction
from dledger_py.embedded.virtual_time import time_controls
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.testing.backends import ClusterSnapshot, EmbeddedBackend
from dledger_py.testing.workers import _WorkerWatch
from tests.awkward.links import Links, followers_among
from tests.awkward.peers import have_reported
from tests.awkward.situations import SWITCH, Situation
from tests.polling import wait_until

_next_due_in_ms = clock_module._next_due_in_ms
_read = EmbeddedBackend.read
_expected = _WorkerWatch._expected
_clocks: WeakSet[AwkwardClock] = WeakSet()


def install(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("dledger_py.embedded.cluster.Cluster", AwkwardCluster)
    patch.setattr(clock_module, "_next_due_in_ms", _next_due_in_any_group_ms)
    patch.setattr(EmbeddedBackend, "read", _read_all_groups)
    patch.setattr(_WorkerWatch, "_expected", _expected_in_all_groups)


class AwkwardCluster(Cluster):
    """A cluster in the switch's situations. Faults are injected into its first broker group."""

    def __init__(
        self, options: Options, folder: Path, network: Network, nursery: trio.Nursery
    ) -> None:
        if (nodes := SWITCH.members(options.nodes)) != options.nodes:
            options = evolve(options, nodes=nodes, broker_ports=())
        super().__init__(options, folder, network, nursery)
        links, offset = Links(nursery), self.clock._offset
        self.groups = [self.group]
        if Situation.GROUPS in SWITCH:
            self.groups.append(self._second_group(options, folder / "second"))
        for group in self.groups:
            _publish_links(group, links)
        self.address = links.to(self.address)
        self.clock = AwkwardClock(self.groups, offset, links)

    def _second_group(self, options: Options, folder: Path) -> Group:
        network, names = self._network, [f"b{number}" for number in range(options.nodes)]
        layout = Layout(
            options=evolve(options, settings={**options.settings, "broker_name": "broker-b"}),
            folder=folder,
            namesrv_port=int(self.address.rpartition(":")[2]),
            client_ports={name: network.reserve(name, options.host) for name in names},
            peer_ports={name: network.reserve(name, LOOPBACK) for name in names},
        )
        members = [Member(layout.config_of(n), network, self.clock._offset, options) for n in names]
        return Group(dict(zip(names, members, strict=True)), network)

    async def _start(self) -> None:
        await super()._start()
        for group in self.groups[1:]:
            for member in group.members.values():
                await self._nursery.start(member.run)
            with logged_as(LogSource("cluster")):
                await group.wait_started()
        for group in self.groups if Situation.GAP in SWITCH else ():
            await (await group.wait_applied()).context.ledger.commit(LOSS_COMMAND)
        await wait_until(lambda: _have_reported(self.groups), "the groups know each other")
        await self._nursery.start(self._count_until_closed)

    async def _count_until_closed(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with SWITCH.counting():
                task_status.started()
                await trio.sleep_forever()
        finally:
            for group in self.groups[1:]:
                for member in group.members.values():
                    member.kill()


def _have_reported(groups: list[Group]) -> bool:
    leaders = (group.leader() for group in groups)
    return have_reported([leader and leader.broker for leader in leaders])


def _publish_links(group: Group, links: Links) -> None:
    members = group.members.values()

    def find_followers() -> list[str]:
        ready = [m for m in members if m.is_serving and not group.network.blocks(m.name)]
        return followers_among(member.broker.context for member in ready)

    settings = links.settings(next(iter(members)).config, find_followers)
    for member in members:
        member.config = evolve(member.config, **settings)


class AwkwardClock(Clock):
    """The first broker group's clock, which also waits for the links and for the second group."""

    def __init__(self, groups: list[Group], offset: object, links: Links) -> None:
        super().__init__(groups[0], offset)
        self._links = links
        self._tag_queues: set[GroupQueue] = set()
        """The retry queues in which messages have waited for an absent tag."""
        self.others = [Clock(group, offset) for group in groups[1:]]
        for other in self.others:
            other.watch, other.missed = self.watch, self.missed
        _clocks.add(self)

    def leaders_of_others(self) -> Iterator[tuple[Clock, Broker]]:
        # `Group.leader` would omit a leader while it registers a new topic.
        for other in self.others:
            for member in other._group.members.values():
                if member.is_serving and member.broker.context.leadership.leads:
                    yield other, member.broker

    async def wait_arrived(self) -> Broker:
        await super().wait_arrived()
        for _hop in range(2):  # Data is briefly in a socket between the steps of a link.
            await trio.sleep(POLL_INTERVAL_S)
            await wait_until(lambda: not self._links.is_delivering, interval_s=POLL_INTERVAL_S)
        broker = await super().wait_arrived()
        for other in self.others:
            await other.wait_arrived()
        return broker

    @asynccontextmanager
    async def _advancing(self) -> AsyncIterator[None]:
        async with super()._advancing(), AsyncExitStack() as stack:
            for other in self.others:
                await stack.enter_async_context(other._advancing())
            yield

    async def _run_due(self) -> Broker:
        while True:
            for other in self.others:
                await other._run_due()
            broker = await super()._run_due()
            # Real time has passed, so more work may have become due in the other group.
            others = list(self.leaders_of_others())
            if not any(_has_work(leader) for _other, leader in others):
                break
        for other, leader in others:
            if clock_module._finished_work(leader) != other._awaited_work:
                self._awaited_work = -1  # `advance` then waits for reactions before its next step.
        return broker

    async def _step(self, broker: Broker, step_ms: int) -> bool:
        # A step of 0 withholds messages from idle consumers, and runs the work that is due.
        others = list(self.leaders_of_others())
        for other, leader in others:
            await other._step(leader, 0)
        indexes = [leader.context.ledger.applied_index for _other, leader in others]
        leaders = [broker, *(leader for _other, leader in others)]
        for leader in leaders:
            self._tag_queues.update(queue for queue, _ms in clock_module._tag_expiries(leader))
        has_work = await super()._step(broker, step_ms) or bool(self._tag_queues)
        # Consumers carry a tag's latest expiry between the groups, so it may end after any step.
        for leader in leaders:
            clock_module._wake_blocked_pops(leader, sorted(self._tag_queues))
        for (other, leader), index in zip(others, indexes, strict=True):
            has_work |= await other._step(leader, 0) or leader.context.ledger.applied_index > index
        return has_work

    async def _wait_reactions(self, patience_s: float) -> None:
        for other in self.others:
            await other._wait_reactions(patience_s)
        await super()._wait_reactions(patience_s)


def _has_work(broker: Broker) -> bool:
    now_ms = broker.context.now_ms()
    return any(scheduler.has_work(now_ms) for scheduler in time_controls(broker).schedulers)


def _next_due_in_any_group_ms(broker: Broker, limit_ms: int) -> int:
    for clock in tuple(_clocks):
        if any(m.alive and m.broker is broker for m in clock._group.members.values()):
            for _other, leader in clock.leaders_of_others():
                limit_ms = _next_due_in_ms(leader, limit_ms)
    return _next_due_in_ms(broker, limit_ms)


async def _read_all_groups(
    backend: EmbeddedBackend, topic: str | None, group: str | None
) -> ClusterSnapshot:
    snapshot = await _read(backend, topic, group)
    for other in backend.cluster.clock.others:
        view = SimpleNamespace(cluster=SimpleNamespace(clock=other), started_at=backend.started_at)
        part = await _read(view, topic, group)
        snapshot.copies.extend(part.copies)
        snapshot.copies.sort(key=lambda copy: copy.stored_at)
        snapshot.deleted.update(part.deleted)
        snapshot.remarks.update(part.remarks)
        for name, copies in part.passed.items():
            snapshot.passed.setdefault(name, set()).update(copies)
    return snapshot


def _expected_in_all_groups(
    watch: _WorkerWatch, clock: AwkwardClock, broker: Broker
) -> Iterator[Reaction]:
    for group_clock, leader in ((clock, broker), *clock.leaders_of_others()):
        yield from _expected(watch, group_clock, leader)
