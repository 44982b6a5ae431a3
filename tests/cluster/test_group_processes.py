"""Tests of `group_count` with real brokers, each group in its own process."""

import os
import signal
import subprocess
import sys

import pytest
import trio

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.group_directories import check_group_count
from dledger_py.broker.settings.group_identity import WrongSettings
from dledger_py.client import connect
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.processes import ProcessId
from tests.polling import wait_until

pytestmark = pytest.mark.e2e


async def dledger(*arguments):
    command = [sys.executable, "-m", "dledger_py.cli", *map(str, arguments)]
    return await trio.run_process(
        command, capture_stdout=True, stderr=subprocess.STDOUT, check=False
    )


def processes(cluster, node):
    return ProcessId.of(cluster.members[node].pid).children()


async def test_raising_the_count_keeps_the_data_and_spreads_the_leaders(tmp_path):
    options = {"group_processes": True, "stable_address": True, "metrics": True}
    async with LocalCluster(tmp_path, **options).running() as cluster:
        await cluster.wait_leader()
        async with connect(cluster.namesrv_address) as mq:
            await mq.send("Orders", b"before")

    async with LocalCluster(tmp_path, groups=3, **options).running() as cluster:
        assert await cluster.wait_preferred(timeout_s=90)
        assert list((await cluster.wait_leaders()).values()) == ["n0", "n1", "n2"]
        admin, n0 = cluster.admin(), cluster.layout.member("n0")
        (first,) = await admin.broker_status(broker_address=n0.address)
        assert first.table["putMessageTimesTotal"] == "1"
        assert first.table["machineGroups"] == "broker-a={},broker-b={},broker-c={}".format(
            *n0.addresses
        )

        children = processes(cluster, "n1")
        cluster.pause("n1")
        await wait_until(lambda: [child.paused for child in children] == [True] * 3)
        await cluster.kill("n1")
        assert not any(child.alive for child in children)
        await cluster.start("n1")

    log = cluster.layout.log_path("n2").read_text().splitlines()
    assert any('"group":"broker-c"' in line and "process.stop_requested" in line for line in log)
    lowered = await dledger("broker", "--config", tmp_path / "n0.toml", "--set", "group_count=1")
    assert lowered.returncode == 78
    assert b"leaves out broker-c" in lowered.stdout


async def test_the_health_check_of_a_machine_waits_for_all_of_its_processes(tmp_path):
    async with LocalCluster(tmp_path, nodes=1, groups=2, group_processes=True).running() as cluster:
        check = "health", "--serving", "--broker-config", tmp_path / "n0.toml"
        assert (await dledger(*check, "--wait", "60")).returncode == 0

        # The name server forgets a group that is down when it restarts.
        await cluster.kill("namesrv")
        os.kill(cluster.members["n0"].pid, signal.SIGSTOP)  # The supervisor restarts nothing.
        processes(cluster, "n0")[1].signal(signal.SIGKILL)
        await cluster.start("namesrv")
        await cluster.wait_leader()
        result = await dledger(*check)

    assert result.returncode == 1
    assert b"a process of this machine does not respond" in result.stdout


async def test_groups_that_share_a_process_stay_together_when_groups_are_added(tmp_path):
    async with LocalCluster(tmp_path, nodes=1, groups=2).running() as cluster:
        await cluster.wait_leaders()
        addresses = cluster.layout.member("n0").addresses

    async with LocalCluster(tmp_path, nodes=1, groups=3, group_processes=True).running() as cluster:
        assert len(await cluster.wait_leaders()) == 3
        assert cluster.layout.member("n0").addresses[:2] == addresses
        assert not processes(cluster, "n0")

    with pytest.raises(WrongSettings, match=r"keep using \[\[groups\]\]"):
        check_group_count(BrokerConfig(group_count=3, data_dir=tmp_path / "n0"))
    # A directory that no supervisor has used may belong to a separate broker.
    check_group_count(BrokerConfig(data_dir=tmp_path / "n0"))


async def test_the_directory_of_a_waiting_process_does_not_prevent_a_lower_count(tmp_path):
    async with LocalCluster(tmp_path, nodes=1, groups=2, group_processes=True).running() as cluster:
        await cluster.add_broker("n1")
        await cluster.wait_leaders()

    assert (tmp_path / "n1" / "broker-b" / "hard-state").exists()
    check_group_count(BrokerConfig(data_dir=tmp_path / "n1"))
    with pytest.raises(WrongSettings, match="leaves out broker-b"):
        check_group_count(BrokerConfig(data_dir=tmp_path / "n0"))


async def test_derived_ports_cannot_be_mapped(tmp_path):
    cluster = LocalCluster(tmp_path, groups=2, group_processes=True, dialled=lambda *args: args[2])

    with pytest.raises(ClusterError, match="cannot use dialled"):
        async with cluster.running():
            raise AssertionError("not reached")
