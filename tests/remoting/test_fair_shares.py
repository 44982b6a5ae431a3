"""Tests that one user or address cannot use up a server's connections or memory."""

import struct
from math import inf

import pytest
import trio

from dledger_py.remoting.memory_budget import MemoryBudget
from dledger_py.remoting.server import ServerLimits
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.runtime.descriptors import FIRST_REQUEST_TIMEOUT_S, connection_budget
from tests.polling import wait_until
from tests.remoting.echo_server import SEND_FIELDS, ask, serving
from tests.remoting.tls_clients import OTHER_ADDRESS, plain

GREEDY = "host 127.0.0.1"


@pytest.fixture(autouse=True)
def nothing_stalls(monkeypatch):
    monkeypatch.setattr("dledger_py.remoting.memory_budget.STALLED_S", inf)


def send(size_bytes):
    """Encode a request that stays in progress."""
    return encode_request(310, 1, SEND_FIELDS, bytes(size_bytes))


@pytest.mark.parametrize("limit", ["connections", "open_files"])
async def test_an_address_that_leaks_connections_does_not_lock_out_another(limit):
    connection_budget().limit = 10 if limit == "open_files" else None
    limits = ServerLimits(connections_max=8 if limit == "connections" else 100)
    async with serving(limits) as served:
        leaked = []
        for _ in range(8):
            leaked.append(await plain(served))
            await leaked[-1].works()
        for _ in range(3):
            await (await served.connect()).wait_closed()
        other = await plain(served, OTHER_ADDRESS)
        await other.works()

        assert {limit: {GREEDY: 3}} == served.server.reached.counts
        for client in (other, leaked[0]):
            await client.stream.aclose()
        await wait_until(lambda: served.connections() == 7)
        await (await plain(served)).works()


async def test_clients_behind_a_load_balancer_have_their_own_shares():
    async with serving(
        ServerLimits(connections_max=8), proxy_protocol_from=["127.0.0.1"]
    ) as served:

        async def connect(source):
            client = await plain(served)
            await client.send(f"PROXY TCP4 {source} 127.0.0.1 4711 10911\r\n".encode())
            return client

        for _ in range(8):
            await (await connect("192.0.2.1")).works()
        await (await connect("192.0.2.1")).wait_closed()
        await (await connect("192.0.2.2")).works()

        assert {"connections": {"host 192.0.2.1": 1}} == served.server.reached.counts


async def test_an_address_at_its_share_replaces_only_its_own_unused_connection(mock_clock):
    connection_budget().limit = 10
    async with serving() as served:
        other = await plain(served, OTHER_ADDRESS)
        oldest, *_ = [await plain(served) for _ in range(7)]
        mock_clock.jump(FIRST_REQUEST_TIMEOUT_S)
        mock_clock.rate = 1
        await (await plain(served)).works()

        await oldest.wait_closed()
        await other.works()


async def test_large_requests_of_others_are_served_while_an_address_uses_all_memory():
    budget = MemoryBudget(1_000_000)
    async with serving(budget=budget) as served:
        while not budget.exceeded:
            waiting = len(served.handler.waiting)
            await (await plain(served)).send(send(60_000))
            await wait_until(lambda waiting=waiting: len(served.handler.waiting) > waiting)
        greedy, other = await plain(served), await plain(served, OTHER_ADDRESS)
        await greedy.send(ask(1, body=bytes(10_000)))
        assert [ResponseCode.SYSTEM_BUSY] == [frame.code for frame in await greedy.receive_frames()]

        used_bytes, request = budget.used_bytes, ask(1, body=bytes(100_000))
        await other.send(request[:50_000])
        await wait_until(lambda: budget.used_bytes > used_bytes, timeout_s=20)
        await other.send(request[50_000:])
        assert [0] == [frame.code for frame in await other.receive_frames()]
        assert {GREEDY} == served.server.reached.counts["client_memory"].keys()


async def test_long_polls_of_others_are_not_paused_while_an_address_uses_most_memory():
    budget = MemoryBudget(8 << 20)
    async with serving(budget=budget) as served:
        for count in range(1, 9):
            await (await plain(served)).send(send(990_000))
            await wait_until(lambda count=count: len(served.handler.waiting) == count)
        greedy, other = await plain(served), await plain(served, OTHER_ADDRESS)
        for client in (greedy, other):
            await client.send(send(1) * 80)
        await other.works()
        await wait_until(lambda: served.server.reached.counts, timeout_s=20)

        assert 8 + 32 + 80 == len(served.handler.waiting)
        assert {GREEDY} == served.server.reached.counts["client_memory"].keys()


async def test_many_small_connections_are_closed_before_the_large_one_of_another_address():
    budget = MemoryBudget(1_000_000)
    prefix = struct.pack(">II", 10_000_000, 100)
    async with serving(budget=budget) as served:
        other, request = await plain(served, OTHER_ADDRESS), ask(1, body=bytes(200_000))
        await other.send(request[:150_000])
        with trio.fail_after(20):
            while not served.server.reached.counts:
                await (await plain(served)).send(prefix, bytes(20_000))
        await other.send(request[150_000:])

        assert [0] == [frame.code for frame in await other.receive_frames()]
        assert {GREEDY} == served.server.reached.counts["client_memory"].keys()
