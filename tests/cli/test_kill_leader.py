"""Tests of the output of `dledger cluster kill-leader`, with a stub in place of the cluster."""

from types import SimpleNamespace

import pytest

from dledger_py.cli.processes import cluster as cluster_commands
from dledger_py.cluster.attached import AttachedCluster


@pytest.mark.parametrize(
    "groups, expected",
    [
        (("broker-a",), "n1 became the leader after 0.35 s"),
        (("broker-a", "broker-b"), "n1 became the leader of broker-a after 0.35 s"),
    ],
)
def test_the_new_leader_is_reported_with_the_elapsed_time(
    dledger, monkeypatch, groups: tuple[str, ...], expected: str
) -> None:
    cluster = SimpleNamespace(
        state=SimpleNamespace(broker_names=groups), check_running=lambda: None, kill=lambda _: 42
    )

    def wait_leaders(*_, other_than, on_leader=lambda group: None):
        on_leader("broker-a")
        return {"broker-a": "n1" if other_than else "n0"}

    clock = SimpleNamespace(monotonic=iter([10.0, 10.35]).__next__)
    monkeypatch.setattr(AttachedCluster, "find", lambda _: cluster)
    monkeypatch.setattr(cluster_commands, "_wait_leaders", wait_leaders)
    monkeypatch.setattr(cluster_commands, "_query_groups", lambda _: [])
    monkeypatch.setattr(cluster_commands, "time", clock)

    result = dledger("cluster", "kill-leader")

    assert (0, expected) == (result.code, result.out.splitlines()[1])
