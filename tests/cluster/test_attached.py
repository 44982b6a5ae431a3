"""Tests of controlling a cluster from another process, with stub servers as brokers."""

import shutil
from pathlib import Path

import pytest
import trio
from attrs import evolve

from dledger_py.cluster import control
from dledger_py.cluster.attached import AttachedCluster
from dledger_py.cluster.errors import ClusterError, NotRunning
from dledger_py.cluster.local import LocalCluster
from tests.polling import wait_until

MODULES = {"namesrv": "dledger_py.namesrv", "broker": "standin_server"}


async def ask(directory: Path, request: dict[str, str]) -> None:
    """Send a request as another process would, from a thread that may block."""
    await trio.to_thread.run_sync(lambda: control.send_request(directory, request, timeout_s=60))


async def test_the_current_state_of_each_server_is_shown(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with LocalCluster(tmp_path, nodes=2, modules=MODULES).running() as cluster:
            cluster.pause("n0")
            await cluster.kill("n1")
            attached = AttachedCluster.find(tmp_path)
            # The signal takes effect only when the process is next scheduled.
            await wait_until(lambda: "paused" in {server.state for server in attached.servers()})
            shown = {server.name: server.state for server in attached.servers()}
            pids = {server.name: server.pid for server in attached.servers()}

    assert shown == {"namesrv": "running", "n0": "paused", "n1": "down"}
    assert pids["n1"] is None
    assert attached.node_at(cluster.members["n1"].address) == "n1"
    assert attached.node_at("elsewhere:1") is None
    assert {server.state for server in attached.servers()} == {"down"}


async def test_a_killed_broker_exits_and_the_parent_process_reports_it(tmp_path: Path) -> None:
    ended: list[str] = []
    cluster = LocalCluster(
        tmp_path, nodes=1, modules=MODULES, on_exit=lambda name, _: ended.append(name)
    )
    with trio.fail_after(60):
        async with cluster.running():
            attached = AttachedCluster.find(tmp_path)
            before = cluster.members["n0"].pid

            pid = await trio.to_thread.run_sync(attached.kill, "n0")

            await wait_until(lambda: ended)
            with pytest.raises(NotRunning):
                attached.kill("n0")
            with pytest.raises(ClusterError, match=r"no member 'n5' \(members: n0"):
                attached.kill("n5")

    assert (pid, ended) == (before, ["n0"])


async def test_a_copy_of_a_running_cluster_directory_is_a_separate_stopped_cluster(
    tmp_path: Path,
) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    with trio.fail_after(60):
        async with LocalCluster(original, nodes=1, modules=MODULES).running() as cluster:
            copy.mkdir()
            for file in original.glob("cluster.*"):
                shutil.copy(file, copy)
            attached = AttachedCluster.find(copy)

            assert {server.state for server in attached.servers()} == {"down"}
            assert not attached.down()
            with pytest.raises(NotRunning):
                attached.check_running()
            assert cluster.members["n0"].state == "running"
    async with LocalCluster(copy, nodes=1, modules=MODULES).running() as second:
        assert second.namesrv_address != cluster.namesrv_address


async def test_no_signal_reaches_an_unrelated_process(tmp_path: Path) -> None:
    """The state file contains a process id that another process is using."""
    with trio.fail_after(60):
        async with LocalCluster(tmp_path, nodes=1, modules=MODULES).running() as cluster:
            attached = AttachedCluster.find(tmp_path)
            servers = tuple(
                evolve(s, process=evolve(s.process, start_ticks=s.process.start_ticks + 1))
                for s in attached.state.servers
                if s.process is not None
            )
            keeper = evolve(attached.state.keeper, start_ticks=1)
            state = evolve(attached.state, keeper=keeper, servers=servers)
            stale = AttachedCluster(tmp_path, state)

            assert not stale.down()
            with pytest.raises(NotRunning):
                stale.kill("n0")
            with pytest.raises(NotRunning):
                stale.check_running()
            assert cluster.members["n0"].state == "running"


async def test_the_parent_process_restarts_a_server_on_request(tmp_path: Path) -> None:
    with trio.fail_after(60):
        async with (
            LocalCluster(tmp_path, nodes=1, modules=MODULES).running() as cluster,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(lambda task_status: control.serve(cluster, task_status=task_status))
            await cluster.kill("n0")

            await ask(tmp_path, {"start": "n0"})
            started = cluster.members["n0"].state
            for request, words in (
                ({"start": "n0"}, "n0 is already running"),
                ({"start": "n7"}, "no member 'n7'"),
                ({"dance": "n0"}, "invalid request"),
            ):
                with pytest.raises(ClusterError, match=words):
                    await ask(tmp_path, request)
            nursery.cancel_scope.cancel()

    assert started == "running"


async def test_no_server_can_be_started_without_the_parent_process(tmp_path: Path) -> None:
    with pytest.raises(NotRunning, match="dledger cluster up"):
        await ask(tmp_path, {"start": "n0"})


async def test_a_stale_socket_of_a_killed_parent_process_does_not_prevent_startup(
    tmp_path: Path,
) -> None:
    (tmp_path / control.SOCKET_NAME).touch()
    with trio.fail_after(60):
        async with (
            LocalCluster(tmp_path, nodes=1, modules=MODULES).running() as cluster,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(lambda task_status: control.serve(cluster, task_status=task_status))
            with pytest.raises(ClusterError, match="n0 is already running"):
                await ask(tmp_path, {"start": "n0"})
            nursery.cancel_scope.cancel()

    assert not (tmp_path / control.SOCKET_NAME).exists()
