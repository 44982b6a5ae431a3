"""Tests for running the proxy inside a broker, as a separate process, and in a local cluster."""

from contextlib import ExitStack, asynccontextmanager, closing
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.actors import FailStop, crash_series
from dledger_py.broker.node import _start_proxy
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.start_checks import check_start, proxy_settings_error
from dledger_py.client.local_addresses import LocalBroker
from dledger_py.cluster.layout import MemberPorts, fixed_grpc_ports, reserve_grpc
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from dledger_py.cluster.servers import ServerProcess
from dledger_py.cluster.state import known_ports
from dledger_py.embedded import Options, open_cluster
from dledger_py.grpc import frames
from dledger_py.grpc.calls import GrpcStatus
from dledger_py.proxy import app, service
from dledger_py.proxy.config import GrpcSettings, ProxyConfig
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.runtime.client_tls import TlsSettings
from dledger_py.runtime.group_layout import GROUP_STEP
from tests.grpc.wire import HELLO, Echo, Running, any_certificate, end, opening, request


def test_default_port_uses_the_brokers_host():
    assert "127.0.0.1:8081" == BrokerConfig().proxy_config().listen
    assert ("::1", 8081) == BrokerConfig(listen="[::1]:10911").proxy_config().listen_address
    assert None is BrokerConfig(grpc=GrpcSettings(enabled=False)).proxy_config()
    assert None is BrokerConfig(namesrv=()).proxy_config()


@pytest.mark.parametrize("kind", [GrpcSettings, ProxyConfig])
@pytest.mark.parametrize("name, value", [("listen", "8081"), ("memory_bytes", 1)])
def test_error_names_the_invalid_setting(kind, name, value):
    with pytest.raises(ValueError, match=name):
        kind(**{name: value})


def test_settings_that_prevent_the_proxy_from_running_are_explained():
    enforcing = TlsSettings(mode="enforcing", certificate="a.pem", key="a.key")

    assert "grpc.listen" in proxy_settings_error(BrokerConfig(listen="127.0.0.1:8083"))
    assert "tls.connect" in proxy_settings_error(BrokerConfig(tls=enforcing))


async def test_default_port_in_use_causes_only_a_warning(taken_port, monkeypatch, nursery):
    monkeypatch.setattr("dledger_py.broker.settings.config.DEFAULT_PORT", taken_port)
    with capture_logs() as lines:
        await _start_proxy(BrokerConfig(), LocalServers(), nursery)

    assert ["proxy.not_started"] == [line["event"] for line in lines]


async def test_configured_port_in_use_fails_startup(taken_port, reserved_port, tmp_path):
    taken, free = f"127.0.0.1:{taken_port}", f"127.0.0.1:{reserved_port}"
    grpc = GrpcSettings(listen=taken)

    with pytest.raises(FailStop, match=r"\(grpc.listen\): the port is in use"):
        check_start(BrokerConfig(listen=free, vip=False, data_dir=tmp_path, grpc=grpc))
    with pytest.raises(FailStop, match="the port is in use"):
        await app.serve(ProxyConfig(listen=taken))


async def test_failed_proxy_is_restarted_and_shutdown_lets_calls_finish(monkeypatch, mock_clock):
    failures = [RuntimeError("a bug")]

    @asynccontextmanager
    async def open_service(name_servers, *, access, tls, local_servers, environment):
        if failures:
            raise failures.pop()
        echo, proxy = Echo(), SimpleNamespace(reached=None)
        yield SimpleNamespace(
            try_start=echo.try_start, serve=echo.serve, proxy=proxy, supervisor=None
        )

    monkeypatch.setattr(service, "open_service", open_service)
    monkeypatch.setattr(crash_series, "FIRST_PAUSE_S", 0)
    config = ProxyConfig(listen="127.0.0.1:0")
    listener = app.open_port(config, "listen")
    with ExitStack() as sockets, capture_logs() as lines:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(app.serve_in_broker, config, listener)
            client = await Running(listener.getsockname()[1], sockets).connect(HELLO + opening(1))
            await client.check()
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await client.wait_for(frames.GOAWAY)
                await client.send(end(1))
                assert GrpcStatus.OK == await client.status(1)
            mock_clock.rate = 1

    assert ["grpc server", "proxy"] == [
        line["actor"] for line in lines if line["event"] == "actor.crashed"
    ]


def test_local_cluster_uses_8081_with_the_well_known_ports_unless_it_is_in_use(taken_port):
    n0 = MemberPorts(node="n0", host="127.0.0.1", ports=(10911,), peer_port=10912)
    n1 = MemberPorts(node="n1", host="127.0.0.1", ports=(10921,), peer_port=10922)

    assert {"n0": 8081, "n1": 8082} == fixed_grpc_ports((n0, n1))
    assert {"n1": 10923} == fixed_grpc_ports((n1,))
    with closing(PortReservations()) as ports:
        assert reserve_grpc(ports, n0, taken_port).grpc_port not in (0, taken_port)


async def send(port, tls=None):
    """Send a message and return the response code."""
    properties = pb.SystemProperties(message_id=f"{port}-{trio.current_time()}")
    message = pb.Message(topic={"name": "Orders"}, body=b"x", system_properties=properties)
    sent = rpc.SendMessageRequest(messages=[message]).SerializeToString()
    with ExitStack() as sockets, trio.fail_after(60):
        client = await Running(port, sockets).connect(tls=tls)
        await client.send(request(1, service.PATH + "SendMessage", sent, {"x-mq-client-id": "a"}))
        assert GrpcStatus.OK == await client.status(1)
    return rpc.SendMessageResponse.FromString(client.data[1][5:]).status.code


@pytest.mark.not_awkward("groups", reason="the added group is not one of the proxy's own brokers")
@pytest.mark.not_awkward("slow-link", reason="the links lead to the advertised addresses")
async def test_a_built_in_proxy_does_not_need_the_advertised_addresses():
    options = Options(nodes=3, advertise="127.0.0.2")  # The members listen only on 127.0.0.1.
    async with open_cluster(options) as cluster:
        assert pb.OK == await send(int(cluster.grpc_address.rpartition(":")[2]))


def test_a_built_in_proxy_knows_where_each_group_on_its_machine_listens():
    machine = BrokerConfig(members={"n0": "mq:20911"}, listen="[::]:10911", group_count=2)
    expected = (
        LocalBroker(advertised=("mq", 20911), listen=("::", 10911)),
        LocalBroker(advertised=("mq", 20911 + GROUP_STEP), listen=("::", 10911 + GROUP_STEP)),
    )
    first, second = machine.by_group()
    assert expected == first.proxy_config().local_brokers == second.local_brokers()


@pytest.mark.e2e
async def test_a_broker_and_a_separate_proxy_store_messages(tmp_path, reserved_port, nursery):
    async with LocalCluster(tmp_path, nodes=1).running() as cluster:
        port = cluster.layout.member("n0").grpc_port
        settings = [f"listen=127.0.0.1:{reserved_port}", f"namesrv={cluster.namesrv_address}"]
        arguments = ["proxy", *(f"--set={setting}" for setting in settings)]
        proxy = ServerProcess("proxy", "dledger_py.cli", arguments, tmp_path / "proxy.log")
        await cluster.wait_leader()
        await cluster.admin().update_topic("Orders", cluster=cluster.cluster_name)
        await proxy.start(nursery, timeout_s=120)
        try:
            assert pb.OK == await send(reserved_port) == await send(port, any_certificate())
        finally:
            await proxy.stop(grace_s=60)
        await cluster.stop("n0")
        await cluster.start("n0")  # The broker uses the certificate in its data directory.

        assert 0 == proxy.exit_code
        assert (tmp_path / "n0" / app.SELF_SIGNED_FILE).exists()
        assert (
            f"127.0.0.1:{known_ports(tmp_path)['n0'].grpc_port}"
            == cluster.grpc_endpoints.split(";")[0]
        )
