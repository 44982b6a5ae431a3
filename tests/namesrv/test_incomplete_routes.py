"""A name server says when it may lack routes, and makes Java clients try another."""

import pytest
import trio

from dledger_py.client.errors import CallTimedOut
from dledger_py.client.transport.connection import open_connection
from dledger_py.namesrv import apache_clients
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.namesrv.records import RegistrationOrigin
from dledger_py.namesrv.routes import LEADERLESS_SCANS
from dledger_py.namesrv.sites import Standby
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.registrations import encode_registration
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import ClusterInfo, TopicRoute
from dledger_py.remoting.commands.routing import RegisterBroker
from dledger_py.remoting.wire.frame import Frame
from tests.namesrv.registrations import N0, N1, N2, registration
from tests.polling import PATIENCE_S


@pytest.fixture
async def server(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(apache_clients, "GRACE_S", 0.2)
    monkeypatch.setattr(apache_clients, "SCAN_INTERVAL_S", 0.01)
    server = NameServer(NamesrvConfig(listen="127.0.0.1:0", data_dir=tmp_path), lambda: 0)
    await nursery.start(server.run)
    return server


def dial(server):
    return open_connection(*server.server.addresses[0])


def register(server, connection, *arguments, **options):
    server.table.register(registration(*arguments, **options), connection=connection, now_ms=0)


async def query(connection, language: str, topic: str = "Orders") -> int:
    request = Frame(code=GetRoute.code, language=language, fields={"topic": topic})
    return (await connection.call_frame(request)).code


async def flags(server) -> list[bool | None]:
    async with dial(server) as connection:
        route = decode_body(TopicRoute, (await connection.call(GetRoute(topic="Orders"))).body)
        info = decode_body(ClusterInfo, (await connection.call(GetClusterInfo())).body)
    return [route.incomplete, info.incomplete]


async def test_responses_are_incomplete_while_a_group_is_lost_or_only_a_standby(server):
    register(server, -1, N0)
    register(server, -2, N1, broker_name="broker-b")
    assert [None, None] == await flags(server)
    server.table.remove_connection(-2)
    assert [True, True] == await flags(server)
    register(server, -2, N1, broker_name="broker-b")
    assert [None, None] == await flags(server)
    server.table.sites.register(-3, Standby(cluster="c", broker_name="z", address=N2, expires_ms=9))
    assert [True, True] == await flags(server)


async def test_followers_are_incomplete_only_after_longer_than_an_election(server):
    register(server, -1, N0)
    register(server, -2, N1, 1)
    server.table.remove_connection(-1)
    assert [None, None] == await flags(server)
    for _ in range(LEADERLESS_SCANS):
        server.table.expire(now_ms=0)
    assert [True, True] == await flags(server)


async def test_a_route_has_the_highest_term_of_its_group(server):
    origin = RegistrationOrigin(cluster="c")
    register(server, -1, N0, term=9, origin=origin)
    register(server, -2, N1, 2, term=8, origin=origin)

    assert [9] == [group.term for group in server.table.topic_route("Orders").broker_datas]


async def test_only_java_clients_without_a_route_and_their_unused_connections_are_closed(server):
    first = registration()
    with trio.fail_after(10):
        async with dial(server) as java, dial(server) as python:
            assert 17 == await query(python, "PYTHON")
            async with dial(server) as broker, dial(server) as satisfied:
                assert 17 == await query(java, "JAVA") == await query(broker, "JAVA")
                request = RegisterBroker(
                    broker_name="a", broker_addr=N0, cluster_name="c", broker_id=0
                )
                await broker.call(request, encode_registration(first.body))
                assert 0 == await query(satisfied, "JAVA")
                assert 17 == await query(satisfied, "JAVA", "Unknown")

                await java.wait_closed()
                async with dial(server) as reopened:
                    await reopened.wait_closed()

                for connection in (python, broker, satisfied):
                    assert 0 == await query(connection, "JAVA")


async def test_only_an_empty_name_server_lets_a_go_client_time_out_and_only_once(
    server, monkeypatch
):
    # A stall of the test process must not make the client close the connection as silent.
    monkeypatch.setattr("dledger_py.client.transport.connection.SILENCE_TIMEOUT_S", PATIENCE_S)
    async with dial(server) as go:
        request = Frame(code=GetRoute.code, language="GO", fields={"topic": "Orders"})
        with pytest.raises(CallTimedOut):
            await go.call_frame(request, timeout_s=0.2)
        assert 17 == await query(go, "GO")
        register(server, -1, N0)
        assert 17 == await query(go, "GO", "Unknown")
