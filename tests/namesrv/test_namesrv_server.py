"""Tests of a name server on a real socket and as a separate process."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from dledger_py.actors import FailStop
from dledger_py.client.transport.connection import Connection, open_connection
from dledger_py.cluster.errors import ServerFailed
from dledger_py.cluster.servers import ServerProcess
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.namesrv.kv_file import KvFile
from dledger_py.namesrv.records import RoutePolicy
from dledger_py.remoting.commands import routing
from dledger_py.remoting.commands.registrations import RegisterBody, encode_registration
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.topics import TopicConfig, TopicTable

TOPICS = encode_registration(
    RegisterBody(
        topic_config_serialize_wrapper=TopicTable(
            topic_config_table={name: TopicConfig(topic_name=name) for name in ("A", "B")}
        )
    )
)


@asynccontextmanager
async def running(
    directory: Path, *, expiry_scan_ms: int = 5000, clock: list[int] | None = None
) -> AsyncIterator[tuple[NameServer, int]]:
    config = NamesrvConfig(listen="127.0.0.1:0", data_dir=directory, expiry_scan_ms=expiry_scan_ms)
    server = NameServer(config) if clock is None else NameServer(config, lambda: clock[0])
    async with trio.open_nursery() as nursery:
        addresses = await nursery.start(server.run)
        yield server, addresses[0][1]
        nursery.cancel_scope.cancel()


async def register(connection: Connection, name: str = "broker-a") -> None:
    request = routing.RegisterBroker(
        broker_name=name, broker_addr="10.0.0.1:1", cluster_name="c", broker_id=0
    )
    await connection.call(request, TOPICS)


async def test_a_broker_is_in_the_route_until_its_connection_closes(tmp_path: Path) -> None:
    codes = []
    with trio.fail_after(30):
        async with running(tmp_path) as (_, port), open_connection("127.0.0.1", port) as client:
            async with open_connection("127.0.0.1", port) as broker:
                await register(broker)
                known = await client.call(GetRoute(topic="A"))
            while 17 not in codes:  # The server notices a closed connection one iteration later.
                answer = await client.call(GetRoute(topic="A"), accept=(0, 17))
                codes.append(answer.code)

    assert b'"brokerAddrs":{"0":"10.0.0.1:1"}' in known.body


async def test_a_silent_broker_expires(tmp_path: Path) -> None:
    clock = [0]
    with trio.fail_after(30):
        async with (
            running(tmp_path, expiry_scan_ms=1, clock=clock) as (server, port),
            open_connection("127.0.0.1", port) as broker,
        ):
            await register(broker)
            before = server.table.member_count
            clock[0] = 120_001
            while server.table.member_count:
                await trio.lowlevel.checkpoint()

    assert before == 1


async def test_entries_survive_a_restart(tmp_path: Path) -> None:
    entry = {"namespace": "ns", "key": "k"}
    with trio.fail_after(30):
        async with running(tmp_path) as (_, port), open_connection("127.0.0.1", port) as client:
            await client.call(routing.PutSetting(**entry, value="v"))
        async with running(tmp_path) as (_, port), open_connection("127.0.0.1", port) as client:
            reply = await client.call(routing.GetSetting(**entry))

    assert reply.header.value == "v"
    assert os.listdir(tmp_path) == ["kvConfig.json"]


def test_an_unreadable_kv_file_aborts_startup(tmp_path: Path) -> None:
    (tmp_path / "kvConfig.json").write_text("{")

    with pytest.raises(FailStop, match=r"kvConfig\.json"):
        KvFile(tmp_path).load()


def test_the_process_announces_readiness_and_stops_on_a_signal(tmp_path: Path) -> None:
    read_end, write_end = os.pipe()
    command = [sys.executable, "-m", "namesrv", "--set", "listen=127.0.0.1:0"]
    with (
        subprocess.Popen(
            [*command, "--set", f"data_dir={tmp_path}"],
            pass_fds=(write_end,),
            env={**os.environ, "DLEDGER_READY_FD": str(write_end)},
            stderr=subprocess.PIPE,
        ) as process,
        os.fdopen(read_end) as ready,
    ):
        os.close(write_end)
        line = json.loads(ready.readline())
        process.send_signal(signal.SIGTERM)
        code = process.wait(timeout=20)

    assert line["addresses"][0].startswith("127.0.0.1:")
    assert code == 0


@pytest.mark.parametrize(
    "settings, code, words",
    [
        (["listen=127.0.0.1:{taken}"], 70, "is in use"),
        (["listen=nonsense"], 78, "expected host:port"),
        (["liten=x:1"], 78, "did you mean listen"),
        (["log_level=loud"], 78, "log_level = 'loud'"),
        (["listen=127.0.0.1:0", "data_dir={used}"], 70, "another process is using this directory"),
        (["listen=127.0.0.1:0", "data_dir={file}/below"], 70, "cannot use data directory"),
    ],
)
async def test_a_failed_startup_reports_the_reason_in_one_line(
    nursery: trio.Nursery, tmp_path: Path, settings: list[str], code: int, words: str
) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        KvFile(tmp_path / "used").locked(),
    ):
        port = taken.getsockname()[1]
        file = tmp_path / "file"
        file.touch()
        named = {"taken": port, "used": tmp_path / "used", "file": file}
        options = [w for s in settings for w in ("--set", s.format(**named))]
        arguments = ["--set", f"data_dir={tmp_path}", *options]
        server = ServerProcess("namesrv", "dledger_py.namesrv", arguments, tmp_path / "log")
        with pytest.raises(ServerFailed):
            await server.start(nursery, timeout_s=60)
    printed = server.log_path.read_text()

    assert server.exit_code == code
    assert words in printed
    assert "Traceback" not in printed
    lines = [line for line in printed.splitlines() if "process.started" not in line]
    assert 1 == len(lines)


@pytest.mark.parametrize(
    "settings, complaint",
    [
        ({"log_level": "loud"}, "log_level = 'loud': expected one of debug, info"),
        ({"expiry_scan_ms": 10**9}, "expiry_scan_ms = 1000000000: must be between 1 and 120000"),
        ({"listen": "9876"}, "listen = '9876': expected host:port"),
    ],
)
def test_invalid_settings_are_rejected(settings, complaint) -> None:
    with pytest.raises(ValueError, match=complaint):
        NamesrvConfig(**settings)


async def test_changed_settings_survive_a_restart(tmp_path: Path) -> None:
    async def shown(client: Connection) -> str:
        return (await client.call(routing.GetNamesrvConfig())).body.decode()

    with trio.fail_after(30):
        async with running(tmp_path) as (_, port), open_connection("127.0.0.1", port) as client:
            await client.call(
                routing.UpdateNamesrvConfig(), b"orderMessageEnable=true\nenableTopicList=false"
            )
        async with running(tmp_path) as (_, port), open_connection("127.0.0.1", port) as client:
            kept = await shown(client)
            await client.call(routing.UpdateNamesrvConfig(), b"orderMessageEnable=\n")
            left = await shown(client)
        async with running(tmp_path) as (_, port), open_connection("127.0.0.1", port) as client:
            last = await shown(client)

    assert "orderMessageEnable=true\n" in kept
    assert f"kvConfigPath={tmp_path}/kvConfig.json\n" in kept
    assert "orderMessageEnable=false\n" in left
    assert "orderMessageEnable=false\n" in last
    assert "enableTopicList=false\n" in last


@pytest.mark.parametrize("text", ["", "[]", '{"enableTopicList":"no"}', '{"colour":true}'])
async def test_unreadable_saved_settings_are_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "namesrv-settings.json").write_text(text)

    with trio.fail_after(30):
        async with running(tmp_path) as (server, _):
            assert server.table.policy == RoutePolicy()
