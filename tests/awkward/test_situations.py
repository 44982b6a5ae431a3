"""Tests that the situations are real in each kind of cluster, or an awkward run proves nothing."""

from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.embedded import open_cluster
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.statistics import KeyValueTable
from tests.awkward import embedded, processes
from tests.awkward.links import ROUND_TRIP_S
from tests.awkward.situations import SWITCH, Situation
from tests.polling import PATIENCE_S
from tests.proxy.harness import open_site


@asynccontextmanager
async def open_embedded(folder):
    async with open_cluster() as cluster:
        yield cluster.address


@asynccontextmanager
async def open_in_process(folder):
    async with open_site(folder) as site:
        yield site.name_server


@asynccontextmanager
async def open_processes(folder):
    async with LocalCluster(folder, nodes=1).running() as cluster:
        await cluster.wait_preferred()
        yield cluster.namesrv_address


@pytest.mark.parametrize(
    "open_name_server",
    [open_embedded, open_in_process, pytest.param(open_processes, marks=pytest.mark.e2e)],
)
async def test_a_client_meets_every_situation(open_name_server, tmp_path, monkeypatch):
    monkeypatch.setattr(SWITCH, "situations", frozenset(Situation))
    embedded.install(monkeypatch)
    processes.install(monkeypatch)
    async with open_name_server(tmp_path) as address, connect(address, timeout_s=30) as client:
        admin = Admin(address, PATIENCE_S)
        await client.create_topic("Orders", queues=1)
        # The first group may respond before the second has created the topic. Unlike round-robin,
        # a message group waits for its own queue.
        receipts = [await client.send("Orders", b"x", group=key) for key in "ab"]
        assert 2 == len({receipt.broker for receipt in receipts})
        assert min(receipt.queue_offset for receipt in receipts) > OFFSET_GAP_MIN

        for group in (await admin.topic_route("Orders")).broker_datas:
            (published,), started_s = group.broker_addrs.values(), trio.current_time()
            reply = await ask(admin, published, GetBrokerRuntime())
            assert trio.current_time() - started_s >= ROUND_TRIP_S
            assert "follower" == decode_body(KeyValueTable, reply.body).table["raftRole"]
