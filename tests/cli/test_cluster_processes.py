"""Tests of `dledger cluster up`, `status`, `kill`, `start` and `down` with real processes."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from dledger_py.cluster.processes import ProcessId
from dledger_py.cluster.state import read_state
from tests.cli.conftest import CommandResult, Dledger
from tests.dev.running import wait_page

pytestmark = pytest.mark.e2e

DLEDGER = [sys.executable, "-m", "dledger_py.cli"]
TIMEOUT_S = 120


def in_shell(*arguments: str) -> CommandResult:
    """Run `dledger` in a separate process, which a detached cluster outlives."""
    ended = subprocess.run(
        [*DLEDGER, *arguments], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    return CommandResult(ended.returncode, ended.stdout, ended.stderr)


def processes(directory: Path) -> list[ProcessId]:
    state = read_state(directory)
    return [state.keeper, *(s.process for s in state.servers if s.process is not None)]


def status(dledger: Dledger, data: list[str]) -> tuple[int, dict[str, Any]]:
    ended = dledger("cluster", "status", "--json", *data)
    return ended.code, json.loads(ended.out)


def test_a_detached_cluster_shows_its_status_restarts_a_killed_broker_and_stops(
    dledger: Dledger, tmp_path: Path
) -> None:
    data = ["--data", str(tmp_path)]

    up = in_shell("cluster", "up", *data, "--ports", "free", "--detach")
    assert up.code == 0, up.err
    assert "3 brokers and a name server started in" in up.out
    alive = processes(tmp_path)
    try:
        code, before = status(dledger, data)
        assert (code, before["running"]) == (0, True)
        assert {server["role"] for server in before["servers"]} == {"", "leader", "follower"}

        console, _namesrv, n0, _n1, _n2 = re.findall(r"http://\S+", up.out)
        wait_page(console, "broker-a")
        wait_page(n0, "broker-a")
        again = in_shell("cluster", "up", *data, "--ports", "free")
        assert again.code == 1
        assert f"process {alive[0].pid} is already running a cluster in {tmp_path}" in again.err

        killed = json.loads(dledger("cluster", "kill-leader", "--json", *data).out)
        assert killed["killed"] == before["leader"]
        assert killed["leader"] != before["leader"]

        code, hurt = status(dledger, data)
        assert code == 0
        states = {server["name"]: server["state"] for server in hurt["servers"]}
        assert states.pop(before["leader"]) == "down"
        assert set(states.values()) == {"running"}

        started = in_shell("cluster", "start", before["leader"], *data)
        assert (started.code, started.err) == (0, "")

        name_server = before["servers"][0]["address"]
        members = json.loads(dledger("admin", "clusterList", "--json", "-n", name_server).out)
        assert members[0]["brokerId"] == 0
        assert len(members) == 3
    finally:
        alive += processes(tmp_path)
        down = dledger("cluster", "down", *data)

    assert (down.code, down.out) == (0, "stopped\n")
    assert not any(process.alive for process in alive)
    assert dledger("cluster", "status", *data).code == 3


def test_two_broker_groups_have_leaders_on_different_nodes_until_one_dies(
    dledger: Dledger, tmp_path: Path
) -> None:
    data = ["--data", str(tmp_path)]

    up = in_shell("cluster", "up", *data, "--ports", "free", "--groups", "2", "--detach")
    assert up.code == 0, up.err
    try:
        code, before = status(dledger, data)
        name_server = before["servers"][0]["address"]
        plain = dledger("cluster", "status", *data).out
        which = dledger("admin", "transferLeader", "-n", name_server, "-t", "n2")
        killed = json.loads(dledger("cluster", "kill-leader", "--json", *data).out)
        _, after = status(dledger, data)
        (other,) = {"n1", "n2"} - {after["leader"]}  # The preferred node, n0, is down.
        transfer = ("admin", "transferLeader", "-n", name_server, "-b", "broker-a", "-t", other)
        moved = dledger(*transfer)
        raft = json.loads(dledger("admin", "raftStatus", "--json", "-n", name_server).out)
        unknown = dledger("cluster", "kill-leader", "--group", "x", *data)
    finally:
        down = dledger("cluster", "down", *data)

    assert "n0 is the leader of broker-a, n1 is the leader of broker-b." in up.out
    assert code == 0
    assert [(g["name"], g["leader"]) for g in before["groups"]] == [
        ("broker-a", "n0"),
        ("broker-b", "n1"),
    ]
    assert ["broker-a", "broker-b"] == [line.split()[-1] for line in plain.splitlines()[2:4]]
    assert "there are several broker groups" in which.err
    assert killed["killed"] == "n0"
    assert [group["name"] for group in killed["groups"]] == ["broker-a"]
    leaders = {group["name"]: group["leader"] for group in after["groups"]}
    assert leaders == {"broker-a": killed["leader"], "broker-b": "n1"}
    assert moved.out.strip() == f"{other} is the leader of broker-a"
    assert {member["brokerName"] for member in raft} == {"broker-a", "broker-b"}
    assert "broker group 'x' does not exist (available: broker-a, broker-b)" in unknown.err
    assert (down.code, down.out) == (0, "stopped\n")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_foreground_cluster_shuts_down_cleanly(tmp_path: Path, number: signal.Signals) -> None:
    command = [*DLEDGER, "cluster", "up", "--data", str(tmp_path), "--ports", "free"]
    with subprocess.Popen(
        [*command, "--nodes", "1"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as keeper:
        assert keeper.stdout is not None
        assert keeper.stderr is not None
        shown = keeper.stdout.readline()
        alive = processes(tmp_path)
        os.kill(keeper.pid, number)
        rest, errors = keeper.stdout.read(), keeper.stderr.read()

    assert "1 broker and a name server started in" in shown
    assert 'connect("127.0.0.1:' in rest
    assert rest.endswith("stopping …\n")
    assert (keeper.returncode, errors) == (0, "")
    assert len(alive) == 3
    assert not any(process.alive for process in alive)
    exits = [(tmp_path / "logs" / f"{name}.log").read_text() for name in ("namesrv", "n0")]
    assert not any("Traceback" in text for text in exits)


def test_a_full_disk_is_named_before_anything_is_written(dledger, tmp_path, monkeypatch):
    full = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full)
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **__: pytest.fail("a process was started"))
    directory = tmp_path / "new" / "cluster"

    ended = dledger("cluster", "up", "--detach", "--ports", "free", "--data", str(directory))

    assert ended.code == 1
    assert f"the disk of {directory} is full" in ended.err
    assert not directory.parent.exists()


def test_a_disk_that_is_too_full_for_an_election_is_named(tmp_path):
    ended = in_shell(
        *("cluster", "up", "--detach", "--data", str(tmp_path), "--ports", "free", "--nodes", "1"),
        *("--set", f"disk_floor_bytes={4 * shutil.disk_usage(tmp_path).total}"),
    )

    assert ended.code == 1
    assert f"the disk of {tmp_path} is too full for a broker to become the leader" in ended.err


def test_a_port_in_use_is_explained(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        ended = in_shell(
            *("cluster", "up", "--detach", "--data", str(tmp_path), "--namesrv-port", str(port))
        )

    assert ended.code == 1
    assert f"port {port} for the name server is in use by pid {os.getpid()}" in ended.err
    assert "Traceback" not in ended.err
