"""Replays the recorded requests of real clients and checks that the responses are unchanged.

`record.py` saved the requests and the shapes of the responses, so these tests do not need the
clients.
"""

import base64
import json
import struct
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.running_brokers import brokers, dial
from tests.interop.shapes import shape
from tests.polling import PATIENCE_S

RECORDED = sorted((Path(__file__).parent / "recorded").glob("*.json"))
ONE_WAY = 2


class Peer:
    """The client's end of one connection."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._rest = b""

    async def ask(self, header: bytes, body: bytes) -> None:
        size = struct.pack(">II", 4 + len(header) + len(body), len(header))
        await self.stream.send_all(size + header + body)

    async def answer(self, opaque: int) -> dict[str, object]:
        """Return the shape of the response, ignoring any requests that the broker sends first."""
        while True:
            header, body = await self._frame()
            parsed = json.loads(header)
            if parsed["flag"] & 1 and parsed["opaque"] == opaque:
                return shape(parsed, body)

    async def _frame(self) -> tuple[bytes, bytes]:
        size, header_size = struct.unpack(">II", await self._take(8))
        rest = await self._take(size - 4)
        return rest[:header_size], rest[header_size:]

    async def _take(self, size: int) -> bytes:
        while len(self._rest) < size:
            chunk = await self.stream.receive_some()
            assert chunk, "the broker has closed the connection"
            self._rest += chunk
        taken, self._rest = self._rest[:size], self._rest[size:]
        return taken


@pytest.mark.parametrize("path", RECORDED, ids=lambda path: path.stem)
async def test_recorded_requests_get_the_recorded_responses(path: Path, tmp_path: Path) -> None:
    recording = json.loads(path.read_text())  # noqa: ASYNC240
    async with brokers(tmp_path, 1) as group:
        await group.start()
        leader = await group.wait_leader()
        async with dial(leader) as tool:
            for topic in recording["topics"]:
                await tool.call(
                    CreateTopic(topic=topic, read_queue_nums=16, write_queue_nums=16, perm=6)
                )
        async with AsyncExitStack() as opened:
            peers: dict[int, Peer] = {}
            for exchange in recording["exchanges"]:
                number = exchange["connection"]
                if number not in peers:
                    stream = await trio.open_tcp_stream(*leader.address)
                    peers[number] = Peer(await opened.enter_async_context(stream))
                await _replay(peers[number], exchange)


async def _replay(peer: Peer, exchange: dict[str, Any]) -> None:
    header = exchange["header"].encode()
    request = json.loads(header)
    await peer.ask(header, base64.b64decode(exchange["body"]))
    if request["flag"] & ONE_WAY:
        return
    with trio.fail_after(PATIENCE_S):
        answer = await peer.answer(request["opaque"])

    assert exchange["answer"] == answer, exchange["header"]


def test_recordings_exist() -> None:
    assert RECORDED
