"""Every call ends within its own timeout, whatever it has to wait for."""

import math
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from threading import Event

import pytest
import trio

from dledger_py.client import (
    CallTimedOut,
    ClientError,
    NoNameServer,
    SendRefused,
    SendUncertain,
    deadlines,
    sync,
)
from dledger_py.client.shared import SharedClient
from dledger_py.client.transport import loop_thread
from dledger_py.client.transport.routes import RouteCache
from tests.client.fake_broker import MAX_OFFSET, ROUTE, SEND, connected
from tests.client.threaded_servers import Servers

LONG_S = 30
"""A timeout that no test waits for."""


def ignore(_peer, _frame):
    return None


def seconds_until(error, call):
    started_at = time.monotonic()
    with pytest.raises(error):
        call()
    return time.monotonic() - started_at


def test_threads_do_not_take_turns_to_start_a_shared_client(servers: Servers) -> None:
    servers.cluster.names.handlers[ROUTE] = ignore
    mq = SharedClient(servers.address, timeout_s=0.5)
    with ThreadPoolExecutor(8) as threads:
        waits = threads.map(seconds_until, [NoNameServer] * 8, [partial(mq.send, "t", b"x")] * 8)

    assert max(waits) < 3


def test_a_short_timeout_ends_the_wait_for_a_shared_client(servers: Servers) -> None:
    names = servers.cluster.names
    respond, names.handlers[ROUTE] = names.handlers[ROUTE], ignore
    mq = SharedClient(servers.address, timeout_s=LONG_S)
    for call in (mq.send, mq.transaction):
        assert seconds_until(NoNameServer, partial(call, "t", b"x", timeout_s=0.01)) < 5

    names.handlers[ROUTE] = respond
    assert "t" == mq.send("t", b"x").topic
    mq.close()


def test_the_calls_in_a_time_limit_share_it(servers: Servers) -> None:
    with sync.connect(servers.address, timeout_s=LONG_S) as mq:
        mq.send("t", b"x")
        servers.cluster.broker.handlers |= {SEND: ignore, MAX_OFFSET: ignore}
        with deadlines.time_limit(0.3):
            assert seconds_until(SendUncertain, partial(mq.send, "t", b"x")) < 5
            assert seconds_until(CallTimedOut, partial(mq.max_offset, "t", 0)) < 5


def test_a_time_limit_does_not_pass_to_the_tasks_of_a_call(servers: Servers) -> None:
    async def inherited_limit(_client):
        return deadlines.remaining_s()

    with sync.connect(servers.address) as mq, deadlines.time_limit(LONG_S):
        assert math.inf == mq._call(inherited_limit)


def test_a_call_does_not_wait_for_a_blocked_event_loop(servers: Servers, monkeypatch) -> None:
    monkeypatch.setattr(loop_thread, "BLOCKED_LOOP_S", 0)
    is_blocked, may_continue = Event(), Event()
    with sync.connect(servers.address) as mq:
        mq._thread.call_soon(lambda: is_blocked.set() or may_continue.wait(LONG_S))
        is_blocked.wait()
        with pytest.raises(CallTimedOut, match="event loop"):
            mq.send("t", b"x", timeout_s=0.01)
        may_continue.set()


async def test_a_route_lookup_counts_towards_the_timeout(monkeypatch) -> None:
    async def never_responds(_routes, _topic):
        await trio.sleep_forever()

    async def fails(call, *arguments):
        with pytest.raises(ClientError):
            await call(*arguments)

    async with connected(timeout_s=LONG_S) as (_, mq):
        mq._timeout_s = 0.01
        monkeypatch.setattr(RouteCache, "_query", never_responds)
        with trio.move_on_after(5) as too_long:
            async with trio.open_nursery() as calls:
                calls.start_soon(fails, mq.queues, "t")
                calls.start_soon(fails, mq.pull, "t", 0, 0)
                calls.start_soon(fails, mq.min_offset, "t", 0)
                calls.start_soon(fails, mq.max_offset, "t", 0)
                calls.start_soon(fails, mq.search_offset, "t", 0, datetime.now(UTC))
                calls.start_soon(fails, mq.committed_offset, "g", "t", 0)
                calls.start_soon(fails, mq.commit_offset, "g", "t", 0, 0)
                calls.start_soon(fails, mq.reset_offset, "g", "t", "first")
                calls.start_soon(
                    fails, partial(mq.ensure_topic, queues=1, message_type="FIFO"), "t"
                )

    assert not too_long.cancelled_caught


async def test_a_send_has_one_timeout_for_its_lookup_and_its_connection(
    monkeypatch, mock_clock
) -> None:
    async def slow_lookup(_topic, **_options):
        await trio.sleep(0.9)
        return route

    async def never_connects(_address):
        await trio.sleep_forever()

    async with connected(timeout_s=LONG_S) as (_, mq):
        routes, pool = mq._services.routes, mq._services.pool
        route = await routes.get("t")
        monkeypatch.setattr(routes, "get_cached", lambda _topic: None)
        monkeypatch.setattr(routes, "get", slow_lookup)
        monkeypatch.setattr(pool, "get", never_connects)
        started_at, mock_clock.autojump_threshold = trio.current_time(), 0
        with pytest.raises(SendRefused):
            await mq.send("t", b"x", timeout_s=1)

        assert 1 == pytest.approx(trio.current_time() - started_at)
