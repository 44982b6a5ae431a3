"""Tests of bursts: the order and the bounds of admission, and the outcome of unwritten sends."""

from types import SimpleNamespace

import anyio
import pytest
import trio
from attrs import define, field

from dledger_py.client import ClientError, SendRefused, SendUncertain, sync
from dledger_py.client.produce import admission as module
from dledger_py.client.produce.admission import Admission, Destination
from dledger_py.client.produce.encoded_send import encode_send
from dledger_py.client.queues import Queue
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.route_tables import TopicRoute
from dledger_py.client.transport.thread_calls import Call
from tests.client.fake_broker import SEND, connected
from tests.client.fake_servers import on_both_loops

MB = 1_000_000
BODY = bytes(MB)
QUEUES = (Queue("t", "up", 0), Queue("t", "down", 0))
ROUTE = TopicRoute("t", {}, QUEUES, QUEUES, QUEUES)
UP, DOWN = "b", "a"  # The message groups of these two queues.


@define
class Burst:
    """Sends through an `Admission` to brokers that need a second, or that never respond."""

    routes: SimpleNamespace = field(factory=lambda: SimpleNamespace(get_cached={"t": ROUTE}.get))
    started: list[int] = field(factory=list)
    outcomes: dict[int, tuple[str, float]] = field(factory=dict)
    in_flight: int = 0
    in_flight_max: int = 0

    async def run(self, groups, body=BODY, timeout_s=None):
        admission = Admission(self.routes, str, 10, None)
        async with trio.open_nursery() as nursery:
            numbered = enumerate(groups)
            for _ in groups:  # Trio starts tasks in any order, so each takes the next number.
                nursery.start_soon(self._send, admission, numbered, body, timeout_s)
        assert not admission._lines
        assert not admission.is_busy()
        return self

    async def _send(self, admission, numbered, body, timeout_s):
        (number, group), line, left_s = next(numbered), None, timeout_s or 10
        try:
            if admission.is_busy():
                line, left_s = await admission.wait(Destination("t", group, None), timeout_s)
            self.started.append(number)
            sending = self._store(group, left_s)
            await admission.hold(line, encode_send("id", "t", body), sending)
            self.outcomes[number] = "stored", trio.current_time()
        except ClientError as error:
            self.outcomes[number] = type(error).__name__, trio.current_time()

    async def _store(self, group, left_s):
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight, self.in_flight_max)
        await trio.sleep(left_s if group == DOWN else 1)
        self.in_flight -= 1
        if group == DOWN:
            raise SendUncertain("t", "id", "no response")

    def count(self, outcome):
        return sum(outcome == name for name, _ in self.outcomes.values())


@pytest.mark.parametrize("body, count, limit", [(BODY, 200, 11), (b"x", 2600, 2400)], ids=[0, 1])
async def test_a_burst_of_any_duration_succeeds_in_order_within_the_bounds(
    autojump_clock, body, count, limit
):
    burst = await Burst().run([UP] * count, body)
    assert count == burst.count("stored")
    assert list(range(count)) == burst.started
    assert limit / 2 < burst.in_flight_max <= limit


async def test_an_explicit_timeout_includes_the_wait(autojump_clock):
    burst = await Burst().run([UP] * 200, timeout_s=3)
    assert 0 < burst.count("stored") == 200 - burst.count("SendRefused") < 40
    assert trio.current_time() <= 3


async def test_sends_that_wait_for_a_silent_broker_are_refused_in_time(autojump_clock):
    burst = await Burst().run([DOWN] * 100)
    assert burst.in_flight_max == burst.count("SendUncertain") == 100 - burst.count("SendRefused")
    assert trio.current_time() <= 10


@pytest.mark.parametrize("is_route_known", [True, False])
async def test_a_silent_broker_group_does_not_hold_up_the_other(autojump_clock, is_route_known):
    burst = Burst()

    async def find_route():
        await trio.sleep(0.1)
        burst.routes.on_keys_moved(ROUTE)

    async with trio.open_nursery() as nursery:
        if not is_route_known:
            burst.routes.get_cached = {}.get
            nursery.start_soon(find_route)
        await burst.run([DOWN] * 50 + [UP] * 10)
    assert all(burst.outcomes[number] < ("stored", 9) for number in range(50, 60))
    assert 10 == burst.count("stored")
    assert list(range(50, 60)) == [number for number in burst.started if number >= 50]


@pytest.fixture
def _one_at_a_time(monkeypatch):
    monkeypatch.setattr(module, "IN_FLIGHT_BYTES_MAX", 1)
    monkeypatch.setattr(module, "BUSY_BYTES", 0)


@pytest.mark.usefixtures("_one_at_a_time")
@on_both_loops
async def test_every_kind_of_send_waits_before_it_is_encoded_and_may_be_cancelled():
    unencodable = object()
    async with connected() as (cluster, mq), anyio.create_task_group() as tasks:
        await mq.send("t", b"connects")
        cluster.broker.handlers[SEND] = lambda peer, frame: None
        for _ in range(2):
            tasks.start_soon(mq.send, "t", b"is never answered")
        await cluster.broker.wait_for(lambda: len(cluster.broker.requests_of(SEND)) == 3)
        for send in (mq.send, mq.send_batch, mq.send_oneway, mq.request):
            with pytest.raises(SendRefused, match="waited behind earlier sends"):
                await send("t", unencodable, timeout_s=0.01)
        with anyio.move_on_after(0.01):
            await mq.send("t", b"is cancelled")
        tasks.cancel_scope.cancel()
    assert not mq._admission._lines


@pytest.mark.usefixtures("_one_at_a_time")
def test_a_thread_waits_beyond_the_default_timeout_while_sends_succeed(servers, monkeypatch):
    expired_waits, ends_within = [False, False], Call.ends_within

    def expire_twice(call, timeout_s):
        return expired_waits.pop() if expired_waits else ends_within(call, timeout_s)

    monkeypatch.setattr(Admission, "is_busy", lambda _: True)
    with sync.connect(servers.address) as mq:
        monkeypatch.setattr(Call, "ends_within", expire_twice)
        assert mq.send("t", b"x").message_id
    assert not expired_waits


@pytest.mark.parametrize("is_congested", [False, True])
async def test_a_send_that_was_never_written_is_refused(monkeypatch, is_congested):
    async with connected() as (cluster, mq):
        await mq.send("t", b"connects")
        connection = mq._services.pool.get_if_open(cluster.broker.address)
        connection.bypass_socket(lambda: None)  # Nothing takes the requests from the buffer.
        if is_congested:
            monkeypatch.setattr("dledger_py.client.transport.connection.OUT_BYTES_MAX", -1)
        with pytest.raises(SendRefused):
            await mq.send("t", b"never written", timeout_s=0.1)
        assert b"never written" not in connection.take_unsent()


async def test_a_write_wakes_only_the_callers_that_fit(monkeypatch):
    monkeypatch.setattr("dledger_py.client.transport.connection.OUT_BYTES_MAX", 1)
    checks, is_congested = [], Connection.is_congested.fget
    monkeypatch.setattr(
        Connection, "is_congested", property(lambda self: checks.append(1) or is_congested(self))
    )
    async with connected() as (cluster, mq):
        await mq.send("t", b"connects")
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(mq.send, "t", b"x")
    assert 201 == len(cluster.store.unique_ids)
    assert len(checks) < 200 * 10
