"""Tests of three nodes that each host members of two broker groups, all in the test process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from attrs import define, field

from dledger_py.actors import FailStop
from dledger_py.broker.app import Broker
from dledger_py.broker.monitoring.task_tree import tree_with_process
from dledger_py.broker.node import Node, serve
from dledger_py.broker.settings.config import BrokerConfig, GroupSettings, LedgerSettings
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.ports import PortReservations
from tests.broker.running_brokers import send
from tests.polling import PATIENCE_S, wait_until

NODES = ("n0", "n1", "n2")
GROUPS = ("broker-a", "broker-b")


@define(eq=False)
class Process:
    """A node that is running or has stopped."""

    node: Node
    scope: trio.CancelScope = field(factory=trio.CancelScope)
    ended: trio.Event = field(factory=trio.Event)
    error: BaseException | None = None

    async def run(self) -> None:
        try:
            with self.scope:
                await self.node.run()
        except Exception as error:
            self.error = error
        finally:
            self.ended.set()

    def broker(self, group: str) -> Broker:
        return next(b for b in self.node.brokers if b.context.config.broker_name == group)


@define(eq=False)
class Cluster:
    """Three nodes on reserved ports."""

    nursery: trio.Nursery
    folder: Path
    ports: PortReservations = field(factory=PortReservations)
    processes: dict[str, Process] = field(factory=dict)
    ready: list[str] = field(factory=list)
    peers: dict[str, str] = field(init=False)
    members: dict[str, dict[str, str]] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.peers = self._addresses()
        self.members = {group: self._addresses() for group in GROUPS}

    def _addresses(self) -> dict[str, str]:
        return {node: f"127.0.0.1:{self.ports.reserve_any()}" for node in NODES}

    def make(self, node: str, preferred: dict[str, str] | None = None) -> Node:
        config = BrokerConfig(
            node=node,
            data_dir=self.folder / node,
            namesrv=(),
            vip=False,
            flush="async",
            ledger=LedgerSettings(peers=self.peers, election_timeout_ms=10_000, heartbeat_ms=40),
            groups=tuple(
                GroupSettings(
                    broker_name=group,
                    members=self.members[group],
                    preferred_leader=(preferred or {}).get(group, ""),
                )
                for group in GROUPS
            ),
        )
        for group_config in config.by_group():
            group_config.data_dir.mkdir(parents=True, exist_ok=True)
        instance = Node(config, on_ready=lambda: self.ready.append(node))
        return instance

    def start(self, *nodes: str, preferred: dict[str, str] | None = None) -> None:
        for node in nodes or NODES:
            self.processes[node] = Process(self.make(node, preferred))
            self.nursery.start_soon(self.processes[node].run)

    def leader(self, group: str) -> Broker | None:
        running = [p.broker(group) for p in self.processes.values() if not p.ended.is_set()]
        return next((broker for broker in running if broker.context.leadership.leads), None)

    async def wait_leader(self, group: str) -> Broker:
        return await wait_until(lambda: self.leader(group))


@asynccontextmanager
async def cluster(folder: Path) -> AsyncIterator[Cluster]:
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            instance = Cluster(nursery, folder)
            try:
                yield instance
            finally:
                instance.ports.close()
                for process in instance.processes.values():
                    process.scope.cancel()


async def store(cluster: Cluster, group: str, body: bytes) -> int:
    """Send a message to the group's leader and return the response code."""
    leader = await cluster.wait_leader(group)
    async with open_connection(*leader.context.server.addresses[0]) as client:
        return (await send(client, "orders", body)).code


async def test_each_group_has_its_own_log_and_all_groups_share_one_peer_port(tmp_path) -> None:
    async with cluster(tmp_path) as running:
        running.start()
        await wait_until(lambda: set(NODES) <= set(running.ready))
        codes = [await store(running, "broker-a", b"one"), await store(running, "broker-b", b"two")]
        codes.append(await store(running, "broker-b", b"three"))
        await wait_until(
            lambda: (
                [1] * 3 + [2] * 3
                == [
                    process.broker(group).context.queues.next_offset("orders", 0)
                    for group in GROUPS
                    for process in running.processes.values()
                ]
            )
        )
        names = {
            listener
            for process in running.processes.values()
            for broker in process.node.brokers
            for listener in [broker.context.ledger.peer_address]
        }
        tree = [child.name for child in running.processes["n0"].node.supervisor.tree().children]

    assert [0, 0, 0] == codes
    assert 3 == len(names)
    assert ["peer acceptor", "broker-a", "broker-b", "handover"] == tree
    assert all((tmp_path / node / group / "LOCK").exists() for node in NODES for group in GROUPS)


async def test_leadership_goes_to_preferred_nodes_and_is_transferred_at_shutdown(
    tmp_path,
) -> None:
    preferred = {"broker-a": "n0", "broker-b": "n0"}
    async with cluster(tmp_path) as running:
        running.start(preferred=preferred)
        await wait_until(
            lambda: all(running.processes["n0"].broker(g).context.leadership.leads for g in GROUPS)
        )
        terms = {group: running.leader(group).context.ledger.view.term for group in GROUPS}
        running.processes["n0"].scope.cancel()
        await running.processes["n0"].ended.wait()
        successors = {group: await running.wait_leader(group) for group in GROUPS}
        steps = {g: successors[g].context.ledger.view.term - terms[g] for g in GROUPS}

    assert running.processes["n0"].error is None
    # Leadership was transferred without an election timeout.
    assert {"broker-a": 1, "broker-b": 1} == steps


async def test_a_fatal_member_error_stops_the_process_and_other_nodes_take_over(
    tmp_path,
) -> None:
    async with cluster(tmp_path) as running:
        running.start()
        await wait_until(lambda: set(NODES) <= set(running.ready))
        leader = await running.wait_leader("broker-a")
        node = leader.context.config.node
        leader.context.ledger.parts.driver.fail(RuntimeError("a disk that failed"))
        await running.processes[node].ended.wait()
        error = running.processes[node].error
        codes = [await store(running, group, b"x") for group in GROUPS]
        ends = [process.ended.is_set() for process in running.processes.values()]

    assert isinstance(error, FailStop)
    assert "a disk that failed" in str(error)
    assert [0, 0] == codes
    assert 1 == sum(ends)


async def test_a_peer_port_in_use_is_reported_before_anything_is_opened(tmp_path) -> None:
    async with cluster(tmp_path) as running:
        host, _, port = running.peers["n0"].rpartition(":")
        (taken,) = await trio.open_tcp_listeners(int(port), host=host)
        async with taken:
            with pytest.raises(FailStop, match="n0 cannot listen for peers on"):
                running.make("n0")


async def test_a_directory_that_cannot_be_created_is_reported_in_one_line(tmp_path) -> None:
    (tmp_path / "file").touch()

    with pytest.raises(
        FailStop, match=r"cannot create data directory .*/file/n0 \(data_dir\): .*/file is a file"
    ):
        await serve(
            BrokerConfig(
                data_dir=tmp_path / "file" / "n0", listen="127.0.0.1:0", vip=False, namesrv=()
            )
        )


async def test_an_unexpected_error_of_a_member_stops_the_node_and_is_named(tmp_path, monkeypatch):
    async def fail(_broker, _inbox):
        raise TypeError("the first error")

    monkeypatch.setattr(Broker, "live", fail)
    async with cluster(tmp_path) as running:
        node = running.make("n0")
        with pytest.raises(FailStop, match=r"failed on this node: .*the first error"):
            await node.run()

    core = tree_with_process(node.brokers[0].context).children[0]
    assert ("core", "TypeError('the first error')") == (core.name, core.last_error)
    assert 1 < core.incarnations
