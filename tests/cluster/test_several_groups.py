"""Tests of several broker groups on the same nodes, with a real name server and stub brokers."""

import json
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from attrs import define, field

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.attached import AttachedCluster
from dledger_py.cluster.errors import ClusterError, NoLeader
from dledger_py.cluster.layout import group_names, reserve_fixed
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.state import known_ports, read_state
from dledger_py.remoting.commands import routing
from dledger_py.runtime.settings import load

GROUPS = ("broker-a", "broker-b", "broker-c")


def cluster(directory: Path, *, nodes: int = 2, groups: int = 3) -> LocalCluster:
    modules = {"namesrv": "dledger_py.namesrv", "broker": "standin_server"}
    return LocalCluster(directory, modules=modules, nodes=nodes, groups=groups, grace_s=20.0)


@asynccontextmanager
async def registered(running: LocalCluster, leaders: dict[str, str]) -> AsyncIterator[None]:
    """Register these leaders with the name server for the duration of the block."""
    wrapper = (
        b'{"topicConfigSerializeWrapper":{"dataVersion":{"stateVersion":1},"topicConfigTable":{}}}'
    )
    async with open_connection(*parse_address(running.namesrv_address)) as connection:
        for group, node in leaders.items():
            request = routing.RegisterBroker(
                broker_name=group,
                broker_addr=running.layout.group_addresses(group)[node],
                cluster_name="DefaultCluster",
                broker_id=0,
            )
            await connection.call(request, wrapper)
        yield


async def test_each_node_runs_a_member_of_each_group_on_a_separate_port(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running() as running:
            places = running.layout.members
            for address in (address for place in places for address in place.addresses):
                socket.create_connection(parse_address(address)).close()
            config = load(BrokerConfig, tmp_path / "n1.toml")

    n0, n1 = places
    for number, group_config in enumerate(config.by_group()):
        assert group_config.broker_name == GROUPS[number]
        assert group_config.members == {"n0": n0.addresses[number], "n1": n1.addresses[number]}
        assert group_config.listen == n1.addresses[number]
        assert group_config.ledger.peers == {"n0": n0.peer_address, "n1": n1.peer_address}
        assert group_config.data_dir == tmp_path / "n1" / group_config.broker_name
    preferred = [group_config.preferred_leader for group_config in config.by_group()]
    assert preferred == ["n0", "n1", "n0"]
    assert len({port for place in places for port in place.ports}) == 6


async def test_each_group_has_its_own_leader(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running() as running:
            leaderless = await running.leaders()
            async with registered(running, {"broker-a": "n0", "broker-b": "n1"}):
                partial_leaders = await running.leaders()
                second = await running.wait_leader(group="broker-b")
                with pytest.raises(NoLeader):
                    await running.wait_leaders(timeout_s=0.2)
                async with registered(running, {"broker-c": "n0"}):
                    all_leaders = await running.wait_leaders()
                    preferred = await running.wait_preferred()
                    have_reported = await running.wait_peers(timeout_s=0.2)
                    with pytest.raises(NoLeader, match="other than n1"):
                        await running.wait_leaders(timeout_s=0.2, other_than="n1")
                    attached = AttachedCluster.find(tmp_path)
                    found = attached.node_at(running.layout.group_addresses("broker-c")["n1"])
                    killed = await running.kill_leader(group="broker-b")
                    after = await running.leaders()
                    waited = await running.wait_preferred(timeout_s=0.2)

    assert leaderless == dict.fromkeys(GROUPS)
    assert partial_leaders == {"broker-a": "n0", "broker-b": "n1", "broker-c": None}
    assert all_leaders == {"broker-a": "n0", "broker-b": "n1", "broker-c": "n0"}
    assert after == {"broker-a": "n0", "broker-b": None, "broker-c": "n0"}
    assert (second, killed, found) == ("n1", "n1", "n1")
    assert (preferred, waited, have_reported) == (True, False, False)


async def test_a_cluster_restarts_without_waiting_for_a_removed_group(tmp_path: Path) -> None:
    async def run(*words: str) -> str:
        command = [sys.executable, "-m", "dledger_py.cli", *words]
        return (await trio.run_process(command, capture_stdout=True)).stdout.decode()

    with trio.fail_after(120):
        async with LocalCluster(tmp_path, nodes=1, groups=2).running() as running:
            await running.wait_leaders()
            assert await running.wait_peers()
            retire = ("admin", "retireBrokerGroup", "-n", running.namesrv_address, "-b", "broker-b")
            await run(*retire, "--route-wait", "0.01", "--force")
            await run(*retire, "--remove")

        async with LocalCluster(tmp_path, nodes=1, groups=3).running() as running:
            assert await running.wait_leaders() == {"broker-a": "n0", "broker-c": "n0"}
            assert await running.wait_preferred()
            assert await running.wait_peers()
            assert await running.leader(group="broker-b") is None
            assert "broker-b" not in await run("cluster", "status", "--data", str(tmp_path))


async def test_the_error_for_an_unknown_group_lists_the_known_groups(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=1).running() as running:
            with pytest.raises(
                ClusterError, match=r"no broker group 'x' \(groups: broker-a, broker-b"
            ):
                await running.leader(group="x")


async def test_a_restarted_cluster_keeps_its_addresses_and_requires_the_same_groups(
    tmp_path: Path,
) -> None:
    addresses = []
    with trio.fail_after(60):
        for _ in range(2):
            async with cluster(tmp_path).running() as running:
                addresses.append([(p.addresses, p.peer_port) for p in running.layout.members])
        with pytest.raises(
            ClusterError, match="belongs to groups broker-a, broker-b, broker-c, not to group bro"
        ):
            async with cluster(tmp_path, groups=1).running():
                raise AssertionError("not reached")

    assert addresses[0] == addresses[1]


@pytest.mark.parametrize("groups", [0, 10])
async def test_an_invalid_number_of_groups_is_rejected(tmp_path: Path, groups: int) -> None:
    with pytest.raises(ClusterError, match="must be between 1 and 9"):
        async with cluster(tmp_path, groups=groups).running():
            raise AssertionError("not reached")


@pytest.mark.parametrize(
    "first, count, expected",
    [
        ("broker-a", 3, GROUPS),
        ("broker-a", 1, ("broker-a",)),
        ("orders", 1, ("orders",)),
        ("orders", 2, ("orders-a", "orders-b")),
    ],
)
def test_group_names_use_consecutive_letters(
    first: str, count: int, expected: tuple[str, ...]
) -> None:
    assert group_names(first, count) == expected


@define
class Reservations:
    """Fake port reservations that grant every port."""

    host: str = "127.0.0.1"
    taken: list[int] = field(factory=list)

    def reserve(self, port: int, *, purpose: str) -> int:
        assert port not in self.taken, f"port {port} for {purpose}"
        self.taken.append(port)
        return port


def test_the_fixed_ports_of_nine_nodes_with_nine_groups_do_not_collide() -> None:
    reservations = Reservations()
    nodes = tuple(f"n{number}" for number in range(9))
    members = reserve_fixed(
        reservations,  # type: ignore[arg-type]
        nodes,
        groups=9,
        namesrv_port=9876,
        base_port=10911,
    )

    assert members[0].ports[:3] == (10911, 11011, 11111)
    assert members[1].ports[:3] == (10921, 11021, 11121)
    assert [member.peer_port for member in members[:2]] == [10912, 10922]


def test_a_state_file_without_groups_describes_a_single_group(tmp_path: Path) -> None:
    server = {"peer_address": "127.0.0.1:3", "log_path": "x.log", "process": None}
    document = {
        "version": 1,
        "keeper": {"pid": 1, "start_ticks": 1, "boot": "another"},
        "cluster_name": "DefaultCluster",
        "broker_name": "broker-z",
        "servers": [
            {**server, "name": "namesrv", "address": "127.0.0.1:1"},
            {**server, "name": "n0", "address": "127.0.0.1:2"},
        ],
    }
    (tmp_path / "cluster.json").write_text(json.dumps(document))
    state = read_state(tmp_path)

    assert state.broker_names == ("broker-z",)
    assert state.namesrv.groups == {}
    assert known_ports(tmp_path)["n0"].ports == (2,)
