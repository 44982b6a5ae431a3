"""Tests that a name server responds to malformed requests with an error and keeps running."""

import random
from pathlib import Path
from typing import Any

import structlog
import trio

from dledger_py.client.transport.connection import open_connection
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.route_requests import GetClusterInfo
from tests.remoting.random_requests import EXCEPTION, random_body, random_fields, response_to

CODES = (
    *(100, 101, 102, 103, 104, 105, 106, 205, 206, 216, 217, 219, 224, 304, 311, 318, 319, 322),
    *(327, 901, 904, 9999),
)
ROUNDS = 40


async def test_requests_with_random_field_values_get_a_response(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("dledger_py.namesrv.apache_clients.GRACE_S", 3600)  # Keep the connection.
    rng = random.Random(5)
    problems: list[Any] = []
    server = NameServer(NamesrvConfig(listen="127.0.0.1:0", data_dir=tmp_path))
    async with trio.open_nursery() as nursery:
        ((host, port),) = await nursery.start(server.run)
        with structlog.testing.capture_logs() as logged:
            async with open_connection(host, port) as client:
                for _ in range(ROUNDS):
                    for code in CODES:
                        wire, body = random_fields(rng, code), random_body(rng, code)
                        frame = await response_to(client, code, wire, body)
                        if frame.code == 1 and EXCEPTION.match(frame.remark or ""):
                            problems.append((code, frame.remark, wire, body[:80]))
                await client.call(GetClusterInfo())
        nursery.cancel_scope.cancel()
    problems += [event for event in logged if event["log_level"] in ("error", "critical")]

    assert [] == problems
