"""Idle connections never use the descriptors that a server needs for its own work."""

import json
import re
import socket
import sys
from contextlib import ExitStack, closing
from functools import partial

import pytest
import trio
from starlette.applications import Starlette
from structlog.testing import capture_logs

from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.ports import PortReservations
from dledger_py.console.web_server import serve_app
from dledger_py.ledger.peers import peer_listener
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.runtime import descriptors, process
from dledger_py.runtime.descriptors import (
    FIRST_REQUEST_TIMEOUT_S,
    ConnectionBudget,
    connection_budget,
)
from dledger_py.runtime.host import RealHost
from tests.broker.running_brokers import send
from tests.dev.running import fetch, running, stop, wait_line
from tests.grpc.wire import serving
from tests.ledger.peer_links import HELLO, Inbox
from tests.ledger.peer_links import running as running_actors
from tests.machine.servers import PATIENCE_S
from tests.polling import wait_until

FILE_LIMIT = 512


async def test_broker_opens_files_and_serves_probes_at_its_connection_limit(tmp_path):
    process.raise_file_limit()
    with closing(PortReservations()) as ports, ExitStack() as stack:
        port, metrics = ports.reserve_any_with_vip(), ports.reserve_any()
        settings = [
            *(f"listen=127.0.0.1:{port}", f"metrics.listen=127.0.0.1:{metrics}", "namesrv=[]"),
            *(f"data_dir={tmp_path}", "ledger.segment_size_bytes=1048576", "flush=async"),
        ]
        limited = f'ulimit -Sn 64; ulimit -Hn {FILE_LIMIT}; exec "$@" 2>&1'
        command = [sys.executable, "-m", "dledger_py.broker", *(f"--set={s}" for s in settings)]
        broker = stack.enter_context(running("sh", "-c", limited, "sh", *command))
        wait_line(broker, "broker.started")
        async with open_connection("127.0.0.1", port) as client:
            create = CreateTopic(topic="t", read_queue_nums=1, write_queue_nums=1, perm=6)
            await client.call(create, timeout_s=PATIENCE_S)
            for number in range(FILE_LIMIT + 50):
                address = ("127.0.0.1", port - 2 * (number % 2))
                stack.enter_context(socket.create_connection(address))
            warning = json.loads(wait_line(broker, "connections.refused"))
            for _ in range(4):  # Each iteration starts a new log file.
                await send(client, "t", bytes(1 << 20))
        text = fetch(f"http://127.0.0.1:{metrics}/metrics")

        assert 0 == stop(broker)
    assert FILE_LIMIT // 4 == warning["connections_max"]
    assert re.search(r'dledger_client_connections_refused_total{port="remoting"} [1-9]\d\d', text)


async def test_idle_connection_is_evicted_but_an_active_connection_is_not(mock_clock):
    budget, closed = ConnectionBudget(limit=2), []

    def connect(name):
        return budget.acquire("remoting", name, partial(closed.append, name))

    with capture_logs() as logs:
        connect("in use").used = True
        connect("silent")
        assert connect("too early") is None
        mock_clock.jump(FIRST_REQUEST_TIMEOUT_S)
        connect("new").used = True
        mock_clock.jump(FIRST_REQUEST_TIMEOUT_S)
        assert connect("one too many") is None

    assert (["silent"], 2, 3) == (closed, budget.connections, budget.refused["remoting"])
    assert ["connections.refused"] == [line["event"] for line in logs]


async def test_grpc_and_the_console_share_one_budget(monkeypatch):
    budget = connection_budget()
    budget.limit = 1
    monkeypatch.setattr(descriptors, "FIRST_REQUEST_TIMEOUT_S", PATIENCE_S)
    with socket.create_server(("127.0.0.1", 0)) as pages:
        async with serving() as grpc, trio.open_nursery() as nursery:
            nursery.start_soon(serve_app, Starlette(), pages, None)
            to_grpc = partial(trio.open_tcp_stream, "127.0.0.1", grpc.port)
            to_console = partial(trio.open_tcp_stream, *pages.getsockname())
            async with await to_console() as silent:
                await wait_until(lambda: budget.connections)
                for connect in (to_grpc, to_console):
                    async with await connect() as refused:
                        assert b"" == await refused.receive_some()
                monkeypatch.setattr(descriptors, "FIRST_REQUEST_TIMEOUT_S", 0)
                async with await to_grpc() as replacing:
                    assert b"" == await silent.receive_some()
                    async with await to_console() as browser:
                        assert b"" == await replacing.receive_some()
                        await browser.send_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
                        assert b" 404 " in await browser.receive_some()
                        async with await to_grpc() as refused:
                            assert b"" == await refused.receive_some()
            await wait_until(lambda: not budget.connections)
            nursery.cancel_scope.cancel()

    assert {"grpc": 3, "console": 2} == budget.refused


@pytest.mark.parametrize(("idle_from", "silent_s"), [("127.0.0.2", PATIENCE_S), ("127.0.0.1", 0)])
async def test_idle_connections_do_not_lock_a_member_out_of_the_peer_port(
    monkeypatch, idle_from, silent_s
):
    monkeypatch.setattr(peer_listener, "UNIDENTIFIED_CONNECTIONS_MAX", 2)
    monkeypatch.setattr(peer_listener, "FIRST_REQUEST_TIMEOUT_S", silent_s)
    inbox = Inbox()
    with closing(peer_listener.open_listener("127.0.0.1", 0)) as port, ExitStack() as sockets:
        address = port.getsockname()
        listener = peer_listener.PeerListener(port, lambda hello: inbox, RealHost())
        for _ in range(2):
            sockets.enter_context(socket.create_connection(address, source_address=(idle_from, 0)))
        async with running_actors(acceptor=listener), await trio.open_tcp_stream(*address) as peer:
            await peer.send_all(HELLO)
            await wait_until(lambda: inbox.events)

            assert ["found a"] == inbox.events
