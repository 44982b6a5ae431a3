"""Tests of an embedded cluster: fault injection, errors and cleanup."""

import asyncio
import errno
import socket
import threading
from contextlib import closing

import pytest
import trio

from dledger_py.client import connect, sync
from dledger_py.embedded import ClusterError, Options, ThreadedCluster, open_cluster
from dledger_py.embedded.memory_files import MemoryFile
from dledger_py.embedded.network import Network


@pytest.mark.rocketmq(**{"ledger.election_timeout_ms": 300})
@pytest.mark.parametrize("fault", ["pause", "partition"])
def test_an_unresponsive_leader_is_replaced(rocketmq_cluster, fault):
    cluster = rocketmq_cluster
    old = cluster.wait_leader()
    for other in set(cluster.nodes) - {old}:
        cluster.pause(old) if fault == "pause" else cluster.partition(old, other)
    assert old != cluster.wait_leader()
    with sync.connect(cluster.address, timeout_s=30) as mq:
        mq.send("Orders", b"x")
    cluster.kill_leader()
    with pytest.raises(ClusterError, match="no majority"):
        cluster.clock.advance(hours=1)
    cluster.heal()
    cluster.assert_delivered("Orders", b"x")


async def test_a_data_directory_keeps_messages_and_is_exclusive_to_one_cluster(tmp_path):
    options = Options(data_dir=tmp_path)
    for expected in range(2):
        async with open_cluster(options) as cluster, connect(cluster.address, timeout_s=30) as mq:
            assert expected == (await mq.send("Orders", b"x", queue=0)).queue_offset
            with pytest.raises(ClusterError, match="locked"):
                async with open_cluster(options):
                    pass


async def test_an_exception_in_the_block_propagates_unchanged_and_the_cluster_is_cleaned_up():
    before = set(threading.enumerate())
    with pytest.raises(KeyError):  # noqa: PT012
        async with open_cluster() as cluster:
            await cluster.pause("n0")
            raise KeyError
    assert set(threading.enumerate()) <= before
    assert not await trio.Path(cluster.group.member("n0").config.data_dir.parent).exists()


def test_a_call_can_be_awaited_under_asyncio_and_fails_after_shutdown():
    async def main():
        async with ThreadedCluster() as cluster:
            assert "n0" == await cluster.wait_leader()
            with pytest.raises(ValueError, match="available: n0"):
                await cluster.kill("n7")
        with pytest.raises(ClusterError, match="has stopped"):
            await cluster.heal()

    asyncio.run(main())


def test_a_failed_write_raises_an_exception(monkeypatch):
    def fail(*_arguments):
        raise OSError(errno.EIO, "the disk broke")

    with pytest.raises(ClusterError, match="the disk broke"), ThreadedCluster() as cluster:  # noqa: PT012
        cluster.kill("n0")
        monkeypatch.setattr(MemoryFile, "pwrite", fail)
        cluster.heal()


def test_a_port_in_use_is_reported():
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(ClusterError, match=str(port)), ThreadedCluster(Options(grpc_port=port)):
            pass


@pytest.mark.parametrize(
    "options, text",
    [
        ({"nodes": 2}, "1, 3 or 5"),
        ({"settings": {"listen": "x:1"}}, "cannot be changed in an embedded cluster"),
        ({"settings": {"retention_hour": 1}}, "did you mean retention_hours"),
    ],
)
def test_invalid_options_are_rejected(options, text):
    with pytest.raises(ValueError, match=text), ThreadedCluster(Options(**options)):
        pass


def test_ports_are_not_reused_so_a_leftover_client_reaches_no_other_cluster():
    ports = []
    for _ in range(600):  # The kernel alone would repeat about a dozen of these ports.
        with closing(Network("127.0.0.1")) as network:
            ports.append(network.reserve("n0", "127.0.0.1"))
    assert len(ports) == len(set(ports))
