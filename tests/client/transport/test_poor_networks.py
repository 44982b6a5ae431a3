"""The client on a slow link, and behind a NAT that forgets its connections, with real brokers."""

from functools import partial

import anyio
import pytest
import trio
from anyio.abc import ByteStream

from chaos.nemesis.network import open_network
from dledger_py.client import connect
from dledger_py.client.environment import ClientEnvironment, dial
from dledger_py.client.errors import CallTimedOut, SendUncertain
from dledger_py.client.pop import consumer
from dledger_py.client.transport import connection as connection_module
from dledger_py.client.transport import dead_connections
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.wire import progress
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.admin.broker_groups import open_groups
from tests.client.fake_servers import FakeServer, running
from tests.polling import PATIENCE_S, wait_until


class _Stream(ByteStream):
    """A connection through a NAT, which drops everything once it has forgotten the connection."""

    def __init__(self, stream):
        self._stream, self.is_forgotten, self.sent_bytes = stream, False, 0

    @property
    def extra_attributes(self):
        return self._stream.extra_attributes

    async def send(self, item):
        self.sent_bytes += len(item)
        if not self.is_forgotten:
            await self._stream.send(item)

    async def receive(self, max_bytes=65536):
        data = await self._stream.receive(max_bytes)
        if self.is_forgotten:
            await anyio.sleep_forever()
        return data

    async def send_eof(self):
        raise NotImplementedError

    async def aclose(self):
        if not self.is_forgotten:
            await self._stream.aclose()


class _Route:
    """The way from a client to all servers."""

    def __init__(self, network):
        self._network, self.streams = network, []
        self.environment = ClientEnvironment(dial=self._dial)

    async def _dial(self, host, port):
        host, _, port = self._network.dialled("client", "server", f"{host}:{port}").partition(":")
        self.streams.append(_Stream(await dial(host, int(port))))
        return self.streams[-1]

    @property
    def sent_bytes(self):
        return sum(stream.sent_bytes for stream in self.streams)

    def slow_down(self, bytes_per_s):
        self._network.link("client", "server").bytes_per_s = bytes_per_s
        self._network.link("server", "client").bytes_per_s = bytes_per_s

    def forget(self):
        for stream in self.streams:
            stream.is_forgotten = True


@pytest.fixture
async def site(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("t", "a", queues=1)
        yield site


@pytest.fixture
async def route():
    async with open_network() as network:
        yield (route := _Route(network))
        for stream in route.streams:
            stream.is_forgotten = False
            await anyio.aclose_forcefully(stream)


@pytest.fixture
async def mq(site, route):
    servers = site.admin.name_servers
    async with connect(servers, timeout_s=PATIENCE_S, environment=route.environment) as mq:
        yield mq


@pytest.fixture
def quick_probes(monkeypatch):
    monkeypatch.setattr(dead_connections, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(connection_module, "SILENCE_TIMEOUT_S", 0.3)


@pytest.mark.not_awkward("slow-link", reason="the test has its own slow link")
@pytest.mark.parametrize(("count", "size"), [(1, 3_000_000), (30, 100_000)])
async def test_a_slow_transfer_is_transmitted_once(mq, route, count, size):
    await mq.queues("t")
    route.slow_down(1_000_000)

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(mq.send, "t", bytes(size))

    assert count * size < route.sent_bytes < count * size + 50_000


async def test_a_transfer_that_makes_progress_still_ends_at_the_timeout_of_its_send(mq, route):
    await mq.send("t", "first")
    route.slow_down(200_000)

    with pytest.raises(SendUncertain):
        await mq.send("t", bytes(3_000_000), timeout_s=1)


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_message_that_a_forgotten_connection_took_arrives_on_the_next_one(
    site, mq, route, quick_probes, monkeypatch, ordered
):
    monkeypatch.setattr(consumer, "LONG_POLL_MARGIN_S", 3600)
    members = [member.broker.context for member in site.groups["a"].members.values()]
    async with mq.pop_consumer("g", "t", invisible_s=300, ordered=ordered) as messages:
        await wait_until(lambda: any(member.held_pops.waiting for member in members))
        route.forget()
        await site.client.send("t", "lost on the way")

        message = await anext(messages)
        message.ack()

    assert (b"lost on the way", 0) == (message.body, message.reconsume_times)


async def test_a_keyed_pop_on_a_forgotten_connection_takes_no_later_message(
    site, mq, route, quick_probes
):
    members = [member.broker.context for member in site.groups["a"].members.values()]

    def count_waiting():
        return sum(member.held_pops.waiting for member in members)

    options = {"invisible_s": 300, "ordered": True, "order_by": "message_group"}
    async with mq.pop_consumer("g", "t", **options) as messages:
        await wait_until(lambda: count_waiting() == 1)
        route.forget()
        await wait_until(lambda: count_waiting() >= 2)
        async with trio.open_nursery() as nursery:
            for key in "abc":
                nursery.start_soon(partial(site.client.send, "t", key, group=key))

        received = [await anext(messages) for _ in "abc"]
        for message in received:
            message.ack()

    assert [b"a", b"b", b"c"] == sorted(message.body for message in received)


async def test_idle_connections_are_replaced_together_with_a_dead_one(mq, route, quick_probes):
    async with mq.pop_consumer("g", "t"):
        pool = mq._services.pool

        def open_connections():
            return list(filter(None, map(pool.get_if_open, pool._connections)))

        await wait_until(lambda: len(open_connections()) > 1)  # A stall can fail the quick probes.
        old_connections = open_connections()
        route.forget()

        await wait_until(lambda: all(connection.closed for connection in old_connections))

    assert len(old_connections) > 1  # The connection to the name server is idle.


async def test_a_lost_call_ends_on_a_connection_that_is_always_busy():
    server = FakeServer()
    server.handlers[901] = lambda peer, frame: None
    server.handlers[902] = lambda peer, frame: progress.NOTICE + encode_response(frame, 0)

    async def keep_busy():
        while True:
            await connection.call_frame(Frame(code=902), timeout_s=PATIENCE_S)

    async with (
        running(server),
        open_connection("127.0.0.1", server.port) as connection,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(keep_busy)
        with trio.fail_after(PATIENCE_S), pytest.raises(CallTimedOut):
            await connection.call_frame(Frame(code=901), timeout_s=0.1)
        nursery.cancel_scope.cancel()
