"""Tests of `dledger dev` as a user runs it, including the code path for macOS."""

import sys
from pathlib import Path

import pytest
import trio
from attrs import evolve

from dledger_py.actors import FailStop
from dledger_py.client import connect
from dledger_py.client.transport.addresses import parse_address
from dledger_py.dev.app import serve
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.runtime.settings import SettingsError
from tests.dev.running import DLEDGER, FREE_PORTS, WAIT_S, dev, running, stop, wait_line, wait_page
from tests.grpc import wire

WITHOUT_LINUX = (sys.executable, str(Path(__file__).with_name("without_linux.py")))
BODY = bytes(range(256)) * 12_000  # This is more than a socket accepts in one call.


async def route_by_grpc_over_tls(address):
    plain = await trio.open_tcp_stream(*parse_address(address))
    async with trio.SSLStream(plain, wire.any_certificate(), https_compatible=True) as stream:
        client = wire.Client(stream)
        request = rpc.QueryRouteRequest(topic={"name": "Orders"}).SerializeToString()
        method = "/apache.rocketmq.v2.MessagingService/QueryRoute"
        await client.send(wire.HELLO, wire.request(1, method, request, {"x-mq-client-id": "test"}))
        await client.status(1)
        return rpc.QueryRouteResponse.FromString(client.data[1][5:])


@pytest.mark.e2e
async def test_three_nodes_work_without_linux_system_calls_and_keep_their_data(tmp_path):
    options = ("--port", "0", "--nodes", "3", "--data", str(tmp_path))
    with dev(*options, program=WITHOUT_LINUX) as addresses, trio.fail_after(WAIT_S):
        async with connect(addresses["namesrv"], timeout_s=WAIT_S) as mq:
            await mq.send("Orders", BODY)
            async with mq.consumer("first", "Orders", from_="first") as messages:
                assert BODY == (await anext(messages)).body
        while not (await route_by_grpc_over_tls(addresses["grpc"])).message_queues:
            pass  # An election is in progress.
        wait_page(addresses["metrics"], "n2")
        wait_page(addresses["console"], "broker-a")

    with running(*DLEDGER, "dev", *options) as again, trio.fail_after(WAIT_S):
        async with (
            connect(wait_line(again, "name server").split()[-1], timeout_s=WAIT_S) as mq,
            mq.consumer("second", "Orders", from_="first") as messages,
        ):
            assert BODY == (await anext(messages)).body
        assert 0 == stop(again)
    with pytest.raises(ValueError, match="created with --nodes 3"):
        evolve(FREE_PORTS, data=tmp_path).cluster_options()


@pytest.mark.parametrize(
    "option", ["port", "broker_port", "grpc_port", "metrics_port", "control_port"]
)
async def test_startup_fails_if_a_requested_port_is_in_use(option, taken_port):
    with trio.fail_after(WAIT_S), pytest.raises(FailStop, match=f"{taken_port} .* in use"):
        await serve(evolve(FREE_PORTS, **{option: taken_port}))


def test_a_default_port_is_used_only_if_it_is_free_and_wanted(taken_port, reserved_port):
    usual = evolve(FREE_PORTS, port=9876)

    assert reserved_port == usual.choose_port("--grpc-port", None, reserved_port)
    assert 0 == usual.choose_port("--grpc-port", None, taken_port)
    assert 0 == FREE_PORTS.choose_port("--grpc-port", None, reserved_port)


@pytest.mark.parametrize("name", ["flusch", "listen", "metrics.listen"])
async def test_a_setting_that_cannot_take_effect_is_rejected(name):
    with trio.fail_after(WAIT_S), pytest.raises(SettingsError, match=name):
        await serve(evolve(FREE_PORTS, settings={name: "127.0.0.1:0"}))
