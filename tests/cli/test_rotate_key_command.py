"""Tests of `dledger access rotate-key` against processes that share one key file."""

import json

import pytest
from anyio.from_thread import start_blocking_portal

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin.access.key_rotation import authority_list
from dledger_py.cluster.local import LocalCluster


@pytest.mark.e2e
def test_the_key_and_the_authority_are_replaced_while_the_servers_run(dledger, tmp_path):
    path = tmp_path / "cluster.secret"
    original = ClusterKeys.create(path)
    settings = {"access.mode": "enforcing", "access.key_file": str(path)}
    settings |= {"tls.mode": "enforcing", "tls.connect": "true", "tls.issue": "true"}
    cluster = LocalCluster(tmp_path / "data", nodes=2, groups=2, settings=settings)

    def run(line, code=0):
        ended = dledger(*line.split())
        assert ended.code == code, ended
        return ended

    with (
        start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(cluster.running()),
    ):
        portal.call(cluster.wait_leaders)
        path.write_text(f"{original.text}machines {cluster.namesrv_address}\n")
        run(f"use {path}")
        assert "no second authority" in run("access rotate-key --finish", 1).err

        added = run("access rotate-key --authority")
        both = authority_list(ClusterKeys.read(path))
        assert f"put ca={both} in every client's URL" in added.out
        finished = json.loads(run("access rotate-key --finish --json").out)

        assert both.split(",") == [authority_list(original), *finished["authorities"]]
        assert 2 == len(ClusterKeys.read(path).retired_keys)
        run("admin updateTopic -t orders")
        run("send orders hello")
