"""Tests that a local cluster's stable address works whichever member is the leader."""

import os
import signal
from pathlib import Path

import pytest
import trio

from dledger_py.client.errors import ConnectionLost, ResponseError
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.state import known_stable_ports
from dledger_py.ledger.config import split_address
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import parse_offset_message_id
from tests.broker.running_brokers import pull, send
from tests.polling import wait_until

pytestmark = pytest.mark.e2e

DEADLINE_S = 180


async def test_a_client_that_never_refreshes_its_route_survives_a_killed_leader(
    tmp_path: Path,
) -> None:
    first, second = (props.encode({props.UNIQ_KEY: key}) for key in ("first", "second"))
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(tmp_path, stable_address=True).running() as cluster:
            await cluster.wait_leader()
            host, port = split_address(
                cluster.layout.stable_addresses["broker-a"], owner="the test"
            )
            async with open_connection(host, port) as connection:
                before = await send(connection, "Orders", properties=first)
                route = await cluster.admin().topic_route("Orders")
                killed = await cluster.kill_leader()
                with pytest.raises(ConnectionLost):
                    await connection.call(GetFeatureLevel())
            # An election is in progress.
            async with open_connection(host, port - 2) as vip_channel:
                after = await send(vip_channel, "Orders", properties=second)
            successor = await cluster.kill_leader()

            async def pull_from_last_member():
                async with open_connection(host, port) as connection:
                    return await pull(connection, "Orders")

            # An isolated member sends its clients away at about the time that it starts to accept.
            pulled = await wait_until(
                pull_from_last_member, retry_on=(ResponseError, ConnectionLost)
            )

    assert [{0: f"{host}:{port}"}] == [group.broker_addrs for group in route.broker_datas]
    assert (0, 1) == (before.header.queue_offset, after.header.queue_offset)
    assert (host, port) == parse_offset_message_id(after.header.msg_id)[:2]
    assert killed != successor
    assert pulled.body
    assert {"broker-a": port} == known_stable_ports(tmp_path)


async def test_a_stopping_member_responds_to_probes_until_it_has_drained(tmp_path: Path) -> None:
    async def status_of(path: str) -> int:
        address = split_address(cluster.layout.metrics["n0"], owner="the test")
        async with await trio.open_tcp_stream(*address) as stream:
            await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: n0\r\n\r\n".encode())
            return int((await stream.receive_some()).split()[1])

    cluster = LocalCluster(
        tmp_path, nodes=1, stable_address=True, metrics=True, settings={"drain_ms": "45000"}
    )
    with trio.fail_after(DEADLINE_S):
        async with cluster.running():
            await cluster.wait_leader()
            while await status_of("/leader") != 200:
                pass
            os.kill(cluster.members["n0"].pid, signal.SIGTERM)
            while await status_of("/leader") != 503:
                pass
            statuses = [await status_of(path) for path in ("/readyz", "/livez")]
            grpc_address = split_address(cluster.layout.member("n0").grpc_address, owner="the test")
            await (await trio.open_tcp_stream(*grpc_address)).aclose()
            await cluster.kill("n0")

    assert [503, 200] == statuses
