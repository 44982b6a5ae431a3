"""Tests of a local cluster's life cycle, with a real name server and stub brokers."""

import os
import signal
import socket
import subprocess
import sys
import tomllib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.errors import (
    AlreadyRunning,
    ClusterError,
    NoLeader,
    PortTaken,
    ServerFailed,
)
from dledger_py.cluster.local import FixedPorts, LocalCluster
from dledger_py.cluster.processes import ProcessId
from dledger_py.cluster.state import ClusterState, read_state
from dledger_py.remoting.commands import routing


def cluster(directory: Path, **options: Any) -> LocalCluster:
    options = {"nodes": 1, "grace_s": 20.0} | options
    modules = {"namesrv": "dledger_py.namesrv", "broker": "standin_server"}
    return LocalCluster(directory, modules=modules, **options)


@asynccontextmanager
async def registered(running: LocalCluster, node: str, term: int) -> AsyncIterator[None]:
    """Register `node` as the leader with the name server for the duration of the block."""
    host, port = parse_address(running.namesrv_address)
    request = routing.RegisterBroker(
        broker_name="broker-a",
        broker_addr=running.members[node].address,
        cluster_name="DefaultCluster",
        broker_id=0,
    )
    wrapper = (
        b'{"topicConfigSerializeWrapper":{"dataVersion":{"stateVersion":%d},"topicConfigTable":{}}}'
    )
    async with open_connection(host, port) as connection:
        await connection.call(request, wrapper % term)
        yield


def processes(state: ClusterState) -> list[ProcessId]:
    return [server.process for server in state.servers if server.process is not None]


async def test_all_servers_run_inside_the_block_and_none_outlives_it(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=3).running() as running:
            addresses = [running.namesrv_address, *(m.address for m in running.members.values())]
            for address in addresses:
                socket.create_connection(parse_address(address)).close()
            state = read_state(tmp_path)
            alive = [process.alive for process in processes(state)]

    assert list(running.members) == ["n0", "n1", "n2"]
    assert state.keeper.pid == os.getpid()
    assert [server.name for server in state.servers] == ["namesrv", "n0", "n1", "n2"]
    assert alive == [True] * 4
    assert not any(process.alive for process in processes(state))
    assert processes(read_state(tmp_path)) == []


async def test_the_configuration_names_every_member(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=2, flush="async").running() as running:
            written = tomllib.loads((tmp_path / "n1.toml").read_text())

    members = {place.node: place.address for place in running.layout.members}
    peers = {place.node: place.peer_address for place in running.layout.members}
    assert written == {
        "metrics": {"enabled": False},
        "cluster_name": "DefaultCluster",
        "cluster_id": "DefaultCluster/broker-a",
        "broker_name": "broker-a",
        "node": "n1",
        "listen": members["n1"],
        "data_dir": str(tmp_path / "n1"),
        "namesrv": [running.namesrv_address],
        "flush": "async",
        "grpc": {"listen": running.layout.member("n1").grpc_address},
        "members": members,
        "ledger": {"peers": peers},
    }


async def test_members_can_be_reached_through_proxies(tmp_path: Path) -> None:
    def dialled(dialler: str, owner: str, address: str) -> str:
        return f"{dialler}-to-{owner}:{address.rpartition(':')[2]}"

    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=2, dialled=dialled).running() as running:
            written = tomllib.loads((tmp_path / "n1.toml").read_text())

    n0, n1 = running.layout.members
    assert written["members"] == {"n0": f"n1-to-n0:{n0.port}", "n1": n1.address}
    assert written["ledger"]["peers"] == {"n0": f"n1-to-n0:{n0.peer_port}", "n1": n1.peer_address}


async def test_a_broker_added_later_joins_the_broker_group(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=2).running() as running:
            place = await running.add_broker("n2")
            socket.create_connection(parse_address(place.address)).close()
            written = tomllib.loads((tmp_path / "n2.toml").read_text())
            founder = tomllib.loads((tmp_path / "n0.toml").read_text())
            with pytest.raises(ClusterError, match="node n2 already exists"):
                await running.add_broker("n2")
            await running.kill("n2")
            await running.start("n2")
            state = read_state(tmp_path)
            alive = [process.alive for process in processes(state)]

    peers = {member.node: member.peer_address for member in running.layout.members}
    assert written["ledger"] == {"peers": peers, "join": True}
    assert "n2" not in founder["ledger"]["peers"]
    assert list(running.members) == ["n0", "n1", "n2"]
    assert alive == [True] * 4
    assert processes(read_state(tmp_path)) == []


async def test_an_exception_in_the_block_propagates_unchanged_and_stops_all_servers(
    tmp_path: Path,
) -> None:
    with trio.fail_after(60), pytest.raises(ZeroDivisionError):  # noqa: PT012 - the block is meant
        async with cluster(tmp_path).running():
            alive = processes(read_state(tmp_path))
            raise ZeroDivisionError

    assert not any(process.alive for process in alive)


async def test_cancelling_the_block_stops_all_servers(tmp_path: Path) -> None:
    with trio.fail_after(60):
        with trio.CancelScope() as scope:
            async with cluster(tmp_path).running():
                alive = processes(read_state(tmp_path))
                scope.cancel()
                await trio.sleep_forever()

    assert not any(process.alive for process in alive)


async def test_all_servers_are_stopped_if_one_fails_to_start(tmp_path: Path) -> None:
    broken = cluster(tmp_path, settings={"behave": "crash"})

    with trio.fail_after(60), pytest.raises(ServerFailed, match="the disk is full"):
        async with broken.running():
            raise AssertionError("not reached")

    assert processes(read_state(tmp_path)) == []


async def test_a_killed_server_restarts_on_the_same_port(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running() as running:
            before = running.members["n0"]
            await running.kill("n0")
            down = running.members["n0"]
            await running.start("n0")
            after = running.members["n0"]

    assert (before.state, down.state, after.state) == ("running", "down", "running")
    assert before.address == after.address
    assert down.pid is None
    assert before.pid != after.pid


async def test_a_restarted_cluster_keeps_its_addresses(tmp_path: Path) -> None:
    addresses = []
    with trio.fail_after(60):
        for _ in range(2):
            async with cluster(tmp_path).running() as running:
                addresses.append((running.namesrv_address, running.members["n0"].address))

    assert addresses[0] == addresses[1]


async def test_a_two_broker_directory_cannot_be_started_with_one_broker(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=2).running():
            pass
        with pytest.raises(ClusterError, match=r"belongs to 2 brokers \(n0, n1\), not 1"):
            async with cluster(tmp_path, nodes=1).running():
                raise AssertionError("not reached")


async def test_only_one_cluster_can_run_in_a_directory(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running():
            with pytest.raises(
                AlreadyRunning, match=f"process {os.getpid()} is already running a cluster"
            ):
                async with cluster(tmp_path).running():
                    raise AssertionError("not reached")


async def test_a_port_in_use_is_reported_before_any_server_starts(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        ports = FixedPorts(namesrv=taken)
        (tmp_path / "there").mkdir()

        for name in ("new", "there"):
            with trio.fail_after(60), pytest.raises(PortTaken, match=f"port {taken} for the name"):
                async with cluster(tmp_path / name, ports=ports).running():
                    raise AssertionError("not reached")

    assert ["there"] == os.listdir(tmp_path)
    assert [] == os.listdir(tmp_path / "there")


async def test_the_leader_is_read_from_the_name_server(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path, nodes=2).running() as running:
            leaderless = await running.leader()
            async with registered(running, "n0", 1):
                first = await running.wait_leader()
                async with registered(running, "n1", 2):
                    second = await running.wait_leader(other_than="n0")
                    killed = await running.kill_leader()
                    after = await running.leader()

    assert (leaderless, first, second, killed, after) == (None, "n0", "n1", "n1", None)


async def test_servers_do_not_inherit_the_name_servers_of_the_users_tools(tmp_path, monkeypatch):
    monkeypatch.setenv("DLEDGER_NAMESRV", "192.0.2.1:9876")
    monkeypatch.setenv("DLEDGER_RETENTION_HOURS", "5")
    environments, popen = [], subprocess.Popen

    def record(*arguments, env, **options):
        environments.append(env)
        return popen(*arguments, env=env, **options)

    monkeypatch.setattr(subprocess, "Popen", record)
    async with cluster(tmp_path, nodes=1).running():
        assert {(None, "5")} == {
            (env.get("DLEDGER_NAMESRV"), env["DLEDGER_RETENTION_HOURS"]) for env in environments
        }


async def test_a_timeout_while_waiting_for_a_leader_shows_the_logs(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running() as running:
            with pytest.raises(NoLeader) as caught:
                await running.wait_leader(timeout_s=0.2)

    assert "no leader was elected within 0.2 s (n0 running)" in str(caught.value)
    assert "stand-in behaves well" in str(caught.value)


async def test_a_paused_leader_is_not_reported_as_the_leader(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running() as running, registered(running, "n0", 1):
            running.pause("n0")
            paused = (running.members["n0"].state, await running.leader())
            running.resume("n0")
            resumed = (running.members["n0"].state, await running.leader())

    assert paused == ("paused", None)
    assert resumed == ("running", "n0")


async def test_an_unexpected_server_exit_is_reported(tmp_path: Path) -> None:
    ended = trio.Event()
    reports: list[tuple[str, int | None]] = []

    def on_exit(name: str, code: int | None) -> None:
        reports.append((name, code))
        ended.set()

    with trio.fail_after(60):
        async with cluster(tmp_path, on_exit=on_exit).running():
            (_, broker) = processes(read_state(tmp_path))
            broker.signal(signal.SIGKILL)
            await ended.wait()

    assert reports == [("n0", -9)]


@pytest.mark.parametrize("nodes", [0, 10])
async def test_an_invalid_number_of_nodes_is_rejected(tmp_path: Path, nodes: int) -> None:
    with pytest.raises(ClusterError, match="must be between 1 and 9"):
        async with cluster(tmp_path, nodes=nodes).running():
            raise AssertionError("not reached")


async def test_the_error_for_an_unknown_node_lists_the_known_nodes(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with cluster(tmp_path).running() as running:
            with pytest.raises(ClusterError, match=r"no member 'n7' \(members: n0"):
                await running.kill("n7")


def test_no_server_outlives_a_killed_parent_process(tmp_path: Path) -> None:
    keeper = (
        "import sys, trio\n"
        "from dledger_py.cluster.local import LocalCluster\n"
        "async def main():\n"
        "    modules = {'namesrv': 'namesrv', 'broker': 'standin_server'}\n"
        "    async with LocalCluster(sys.argv[1], nodes=1, modules=modules).running() as cluster:\n"
        "        cluster.pause('n0')\n"
        "        print('up', flush=True)\n"
        "        await trio.sleep_forever()\n"
        "trio.run(main)\n"
    )
    command = [sys.executable, "-c", keeper, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"up\n"
        children = processes(read_state(tmp_path))

        process.kill()

        assert all(child.wait_ended(20) for child in children)
    assert len(children) == 2
