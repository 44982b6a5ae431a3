"""Tests of `dledger health` against a real name server and a fake broker."""

import json
import re
import threading
from typing import Any

import pytest

from dledger_py.monitoring.protection import ServerProtection
from tests.admin.fake_cluster import DOWN_1, FakeCluster

DOWN = f"{DOWN_1} cannot be reached: Connection refused (is the server running?)"


def test_a_cluster_with_all_members_running_is_healthy(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("health", "-n", fake.name_server)

    assert (0, "") == (ended.code, ended.err)
    assert [
        "healthy",
        f"  n3 of broker-a, a learner, is down: {DOWN}",
        "broker-a: led by n0, 1 of 1 voters, survives no failure",
        "protection: open to every client that can connect; access control is off, and TLS is off; "
        "there is no report from n0 of broker-a, n3 of broker-a",
    ] == ended.out.splitlines()


def test_an_unhealthy_cluster_prints_the_findings_and_exits_with_1(
    dledger: Any, fake: FakeCluster
) -> None:
    fake.broker.figures = {"raftMembership": "n0:voter,n1:voter,n2:voter"}
    ended = dledger("health", "-n", fake.name_server)
    serving = dledger("health", "-n", fake.name_server, "--serving")

    assert (1, 1) == (ended.code, serving.code)
    assert "lost its quorum: 1 of 3 voters is active, but 2 are needed" in ended.out


def test_the_health_requirement_can_be_relaxed(dledger: Any, fake: FakeCluster) -> None:
    one_down = f"{DOWN_1};{fake.name_server}"
    strict = dledger("health", "-n", one_down)
    serving = dledger("health", "-n", one_down, "--serving")

    assert (1, 0) == (strict.code, serving.code)
    assert "degraded: every broker group is serving requests, but" == strict.out.splitlines()[0]


def test_a_half_protected_cluster_is_degraded_but_does_not_hold_up_a_rolling_restart(
    dledger: Any, fake: FakeCluster
) -> None:
    fake.broker.figures = ServerProtection(access_mode="enforcing", tls_mode="disabled").to_table()
    strict = dledger("health", "-n", fake.name_server, "--json")
    rolling = dledger("health", "-n", fake.name_server, "--wait", "600")

    assert (1, 0) == (strict.code, rolling.code)
    assert "half-protected" == json.loads(strict.out)["protection"]["status"]
    assert f"access.mode is disabled on name server {fake.name_server}" in rolling.out


def test_health_as_json(dledger: Any, fake: FakeCluster) -> None:
    one_down = f"{fake.name_server};{DOWN_1}"
    document = json.loads(dledger("health", "--json", "-n", one_down, "-b", "broker-z").out)

    assert ("unavailable", False, False) == (
        document["status"],
        document["healthy"],
        document["serves"],
    )
    assert [
        ("unavailable", "group", "broker-z", None),
        ("degraded", "name server", None, None),
        ("note", "member", "broker-a", "n3"),
    ] == [
        (finding["severity"], finding["about"], finding["brokerName"], finding["node"])
        for finding in document["findings"]
    ]
    assert [
        {
            "cluster": "DefaultCluster",
            "brokerName": "broker-a",
            "leader": "n0",
            "term": 7,
            "voters": 1,
            "votersReady": 1,
            "stableAddress": None,
            "reachedNode": None,
            "closed": False,
            "retiring": False,
            "backupAgeSeconds": None,
            "standby": None,
        }
    ] == document["groups"]
    assert [True, False] == [server["answers"] for server in document["nameServers"]]
    assert re.match(r"\d+\.\d+", document["nameServers"][0]["dledgerVersion"])


@pytest.mark.parametrize("more", [(), ("--json",), ("--wait", "0.1")])
def test_an_unresponsive_name_server_is_unhealthy(dledger: Any, more: Any) -> None:
    ended = dledger("health", "-n", DOWN_1, *more)

    assert (1, "") == (ended.code, ended.err)
    assert f"name server {DOWN}" in ended.out


def test_a_broker_is_not_accepted_as_a_name_server(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("health", "-n", fake.broker_address)

    assert 1 == ended.code
    assert "code 3 (REQUEST_CODE_NOT_SUPPORTED)" in ended.out
    assert "check that this is a name server" in ended.out


def test_waiting_stops_as_soon_as_the_cluster_is_healthy(dledger: Any, fake: FakeCluster) -> None:
    """The command does not wait for the full timeout."""
    fake.broker.figures = {"raftRole": "candidate"}
    queried = threading.Event()
    fake.broker.when_asked = queried.set

    def elect() -> None:
        queried.wait(20)
        fake.broker.figures = {}

    elector = threading.Thread(target=elect)
    elector.start()
    ended = dledger("health", "-n", fake.name_server, "--wait", "600")
    elector.join()

    assert 0 == ended.code
