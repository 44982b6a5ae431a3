"""Tests that a client keeps a working connection when its route has only a stable address."""

import json
from contextlib import asynccontextmanager

import anyio
import pytest
from msgspec.structs import replace

from dledger_py.client import TransactionState, connect
from dledger_py.client.errors import CallTimedOut, ConnectionLost, ResponseError, Unreachable
from dledger_py.client.transport import connection as connection_module
from dledger_py.client.transport import dead_connections, retry
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.wire.codes import CLOSING, RequestCode
from dledger_py.remoting.wire.frame import encode_response
from tests.client.fake_broker import BEAT, PULL, running_cluster
from tests.client.fake_servers import TEST_TIMEOUT_S, FakeServer, running

CLUSTER_INFO, PROBE = RequestCode.GET_BROKER_CLUSTER_INFO, RequestCode.GET_FEATURE_LEVEL


@asynccontextmanager
async def open_cluster(*, stable=True):
    with anyio.fail_after(TEST_TIMEOUT_S):
        async with running_cluster() as cluster:
            group = {"brokerName": "broker-a", "brokerAddrs": {"0": cluster.broker.address}}
            group |= {"memberAddrs": {"0": "member:1"}} if stable else {}
            body = json.dumps({"brokerAddrTable": {"broker-a": group}}).encode()
            cluster.names.handlers[CLUSTER_INFO] = lambda _, to: encode_response(to, 0, body=body)
            cluster.broker.handlers[PROBE] = lambda _, frame: encode_response(frame, 3)
            yield cluster


def connect_idle_producer(cluster):
    """Connect a producer that sends nothing but must be reachable for transaction check-backs."""

    async def check(message):
        return TransactionState.UNKNOWN

    return connect(cluster.names.address, producer_group="shop", check=check)


async def wait_heartbeats(broker, count):
    await broker.wait_for(lambda: len(broker.requests_of(BEAT)) >= count)


async def test_an_idle_producer_reconnects_even_if_its_heartbeat_was_pending():
    async with open_cluster() as cluster:
        cluster.broker.handlers[BEAT] = lambda peer, frame: None
        async with connect_idle_producer(cluster):
            for count in (1, 2, 3):
                await wait_heartbeats(cluster.broker, count)
                await cluster.broker.drop_all()


@pytest.mark.parametrize("stable", [True, False])
async def test_an_idle_producer_disconnects_from_an_unresponsive_member(monkeypatch, stable):
    monkeypatch.setattr(dead_connections, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(connection_module, "SILENCE_TIMEOUT_S", 0.02)
    async with open_cluster(stable=stable) as cluster:
        cluster.broker.handlers[PROBE] = lambda peer, frame: None
        async with connect_idle_producer(cluster):
            await wait_heartbeats(cluster.broker, 2)
            await cluster.broker.wait_for(lambda: anyio.BrokenResourceError in cluster.broker.ends)


@pytest.mark.parametrize("stable", [True, False])
async def test_a_single_broker_is_not_mistaken_for_a_stable_address(stable):
    async with open_cluster(stable=stable) as cluster, connect(cluster.names.address) as mq:
        await mq.queues("t")

        assert stable == await mq._services.routes.is_stable(cluster.broker.address)


async def test_a_consumer_moves_to_a_new_connection_when_the_old_one_is_about_to_close():
    async with open_cluster() as cluster, connect(cluster.names.address) as mq:
        broker = cluster.broker
        cluster.store.append("t", 0, b"waiting")

        def pull(peer, frame):
            if peer is broker.peers[0]:
                return encode_response(frame, 14, {CLOSING: "true"})
            return broker.pull(peer, frame)

        broker.handlers[PULL] = pull
        async with mq.consumer("billing", "t", from_="first") as messages:
            assert b"waiting" == (await anext(messages)).body
            assert 2 == len(broker.peers)


async def test_a_server_that_hangs_just_after_a_response_is_abandoned(monkeypatch):
    monkeypatch.setattr(connection_module, "SILENCE_TIMEOUT_S", 0.02)
    monkeypatch.setattr(connection_module, "LIVENESS_WINDOW_S", 0.0)
    server = FakeServer()

    def respond_to_another_call(peer, frame):
        return encode_response(replace(frame, opaque=frame.opaque + 1), 0)

    server.handlers[GetBrokerRuntime.code] = respond_to_another_call
    async with running(server), open_connection("127.0.0.1", server.port) as connection:
        with pytest.raises(CallTimedOut):
            await connection.call(GetBrokerRuntime(), timeout_s=0.1)

        assert connection.closed


def test_the_backoff_stays_short_while_a_load_balancer_looks_for_the_leader():
    for error in (Unreachable("a:1", "refused"), ConnectionLost("reset")):
        pauses_s = [retry.consumer_pause_s(error, failures, 0.5) for failures in range(1, 70)]

        assert {0.075} == {round(pause_s, 3) for pause_s in pauses_s[: retry.QUICK_RECONNECTS]}
        assert pauses_s[-1] > 2
    assert retry.consumer_pause_s(ResponseError(16, "no permission"), 6, 0.5) > 2
