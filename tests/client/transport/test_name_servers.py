"""Tests that connecting to something other than a name server fails quickly with a clear error."""

import logging
import socket
from collections.abc import Iterator

import anyio
import pytest

from dledger_py.client import (
    ClientError,
    InvalidAddress,
    NoNameServer,
    ResponseError,
    Unreachable,
    connect,
)
from dledger_py.client.environment import ClientEnvironment, dial
from dledger_py.client.transport import name_servers
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.other_protocols import detect_protocol
from dledger_py.client.transport.routes import parse_name_servers
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import encode_response
from tests.client.fake_broker import ROUTE, FakeBroker, FakeNameServer
from tests.client.fake_servers import FakeServer, on_both_loops, running

SERVICE_NOT_AVAILABLE = ResponseCode.SERVICE_NOT_AVAILABLE


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_servers, "STARTUP_WAIT_S", 0.05)


@pytest.fixture(scope="module")
def closed() -> Iterator[str]:
    """Reserve an address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


async def refusal(addresses: str) -> NoNameServer:
    with pytest.raises(NoNameServer) as caught:
        async with connect(addresses):
            pytest.fail("connected")
    assert isinstance(caught.value, Unreachable)
    assert caught.value.hint
    return caught.value


@on_both_loops
async def test_a_broker_is_not_accepted_as_a_name_server() -> None:
    broker = FakeBroker()
    async with running(broker):
        error = await refusal(broker.address)
    assert f"no name server at {broker.address} (this is a broker" in str(error)
    assert not error.retryable


@on_both_loops
async def test_a_name_server_after_a_broker_in_the_list_is_used() -> None:
    broker, names = FakeBroker(), FakeNameServer()
    async with running(broker, names), connect(f"{broker.address}; {names.address}"):
        assert names.requests


@pytest.mark.parametrize("fault", ["unknown host", "refusal", "no connection", "no response"])
async def test_even_a_short_timeout_leaves_time_for_the_next_name_server(fault, closed) -> None:
    names = FakeNameServer()
    with socket.create_server(("127.0.0.1", 0)) as silent:

        async def faulty_dial(host: str, port: int):
            if host != "mq1":
                return await dial(host, port)
            if fault == "unknown host":
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            if fault == "no connection":
                await anyio.sleep_forever()
            if fault == "refusal":
                return await dial(*parse_address(closed))
            return await dial(*silent.getsockname())

        environment = ClientEnvironment(dial=faulty_dial)
        async with (
            running(names),
            connect(f"dledger://mq1,{names.address}", timeout_s=0.9, environment=environment),
        ):
            assert names.requests


@on_both_loops
async def test_a_route_lookup_waits_for_a_name_server_that_is_loading_its_users() -> None:
    """A broker registers its users immediately after its routes."""
    broker, names = FakeBroker(), FakeNameServer()
    async with running(broker, names), connect(names.address) as mq:
        names.route("Orders", broker)
        respond, refusals = names.handlers[ROUTE], [SERVICE_NOT_AVAILABLE] * 2
        names.handlers[ROUTE] = lambda peer, frame: (
            encode_response(frame, refusals.pop()) if refusals else respond(peer, frame)
        )

        assert 1 == len(await mq.queues("Orders"))
        assert not refusals


@on_both_loops
async def test_a_route_lookup_fails_if_the_name_server_never_loads_its_users() -> None:
    names = FakeNameServer()
    async with running(names), connect(names.address) as mq:
        names.handlers[ROUTE] = lambda _, frame: encode_response(frame, SERVICE_NOT_AVAILABLE)

        with pytest.raises(ResponseError) as caught:
            await mq.queues("Orders")

    assert SERVICE_NOT_AVAILABLE == caught.value.code


def test_connect_fails_quickly_and_logs_if_all_name_servers_refuse_connections(
    closed: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        with anyio.fail_after(5):
            error = await refusal(closed)
        assert f"{closed} (Connection refused)" in str(error)
        assert error.retryable

    with caplog.at_level(logging.WARNING):
        anyio.run(run)
    (record,) = caplog.records
    assert closed in record.getMessage()
    assert "s for a name server" in record.getMessage()


@on_both_loops
async def test_connect_waits_for_a_name_server_that_starts_slightly_later() -> None:
    names = FakeNameServer()
    async with running(names):
        pass  # The server's port is known, and nothing listens on it.
    async with anyio.create_task_group() as tasks:

        async def start() -> None:
            async with running(names):
                await names.wait_for(lambda: bool(names.requests))
                await connected.wait()

        connected = anyio.Event()
        tasks.start_soon(start)
        async with connect(names.address, startup_wait_s=10):
            connected.set()


@on_both_loops
async def test_a_web_server_is_identified_in_the_error() -> None:
    server = FakeServer()
    server.handlers[105] = lambda peer, frame: b"HTTP/1.1 400 Bad Request\r\n\r\n"
    async with running(server):
        error = await refusal(server.address)
    assert "the server speaks HTTP" in str(error)


@pytest.mark.parametrize(
    "text, advice",
    [
        ("http://mq:9876", "expected host:port, not a URL"),
        ("mq", "'mq:9876'"),
        ("mq:9876/", "localhost:9876"),
        ("mq1:9876 mq2:9876", "separate several addresses with ';'"),
        ("", "localhost:9876"),
        (" ; ,", "localhost:9876"),
        ("mq:70000", "not in the form host:port"),
    ],
)
def test_an_invalid_address_is_rejected_with_advice(text: str, advice: str) -> None:
    with pytest.raises(InvalidAddress) as caught:
        parse_name_servers(text)
    assert isinstance(caught.value, ClientError)
    assert isinstance(caught.value, ValueError)
    assert advice in str(caught.value)


def test_address_lists_accept_both_separators_and_whitespace() -> None:
    assert parse_name_servers(" a:1 ; b:2,c:3 ;; a:1 ") == ("a:1", "b:2", "c:3")


@pytest.mark.parametrize(
    "data, name", [(b"HTTP/1.1 400", "HTTP"), (b"\x15\x03\x01\x00\x02", "TLS"), (b"??", None)]
)
def test_common_protocols_are_recognised(data: bytes, name: str | None) -> None:
    assert detect_protocol(data) == name
