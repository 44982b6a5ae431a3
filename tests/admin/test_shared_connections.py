"""Tests of when administrative requests share a connection."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from dledger_py.admin import Admin, shared_connections
from dledger_py.admin.requests import requester
from dledger_py.admin.requests.shared_connections import REUSE_S, borrow
from dledger_py.client.errors import (
    CallTimedOut,
    ClientError,
    ConnectionLost,
    ResponseError,
    Unreachable,
)
from dledger_py.embedded import Options, ThreadedCluster
from dledger_py.remoting.wire.codes import ResponseCode


class FakeConnection:
    def __init__(self):
        self.closed = self.is_closing = False
        self.reason, self._ended = None, trio.Event()

    def end(self, reason=None):
        self.closed, self.reason = True, self.reason or reason
        self._ended.set()

    async def wait_closed(self):
        await self._ended.wait()


@asynccontextmanager
async def connect():
    connection = FakeConnection()
    try:
        yield connection
    finally:
        connection.end()


async def request(error=None, key="server"):
    """Borrow a connection, fail with the error if there is one, and return the connection."""
    with suppress(ClientError):
        async with borrow(key, connect) as connection:
            await trio.lowlevel.checkpoint()
            if error is not None:
                raise error
    return connection


@pytest.mark.parametrize(
    ("error", "is_reused"),
    [
        (None, True),
        (ResponseError(ResponseCode.TOPIC_NOT_EXIST, "no such topic"), True),
        (ResponseError(ResponseCode.SERVICE_NOT_AVAILABLE, "no leader"), False),
        (CallTimedOut("no response"), False),
    ],
)
async def test_a_connection_is_reused_unless_another_member_might_do_better(error, is_reused):
    async with shared_connections():
        first, second = await request(error), await request()
        await trio.testing.wait_all_tasks_blocked()

        assert (is_reused, is_reused) == (first is second, not first.closed)
        assert second is not await request(key="other user")
    assert second.closed


async def test_a_connection_that_the_server_has_closed_is_not_reused():
    async with shared_connections():
        (first := await request()).end()

        assert first is not await request()


async def test_an_old_connection_gets_no_requests_and_closes_after_its_last(autojump_clock):
    async with shared_connections():
        async with borrow("server", connect) as slow:
            await trio.sleep(2 * REUSE_S)
            newer = await request()
            assert slow is not newer
            assert not slow.closed
        await trio.sleep(2 * REUSE_S)

        assert (True, True) == (slow.closed, newer.closed)


async def test_each_request_gets_its_own_error_from_one_attempt_to_connect():
    attempts, errors = [], []

    @asynccontextmanager
    async def refuse():
        attempts.append(None)
        await trio.testing.wait_all_tasks_blocked()
        raise Unreachable("server", "refused", at_once=True)
        yield

    async def fail():
        with pytest.raises(Unreachable, match="refused") as failure:
            async with borrow("server", refuse):
                pass
        errors.append(failure.value)

    async with shared_connections():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            nursery.start_soon(fail)

        assert (1, 2) == (len(attempts), len(set(map(id, errors))))
        assert await request()


async def test_a_task_that_outlives_the_block_is_not_told_that_nothing_happened(nursery):
    connections = []

    async def outlive(task_status):
        async with borrow("server", connect) as connection:
            task_status.started()
            await connection.wait_closed()
        connections.extend([connection, await request()])

    async with shared_connections():
        await nursery.start(outlive)
    await trio.testing.wait_all_tasks_blocked()

    interrupted, later = connections
    assert isinstance(interrupted.reason(), ConnectionLost)
    assert later.reason is None


async def test_another_thread_does_not_use_the_block():
    async with shared_connections():
        own = await request()

        assert own is not await trio.to_thread.run_sync(trio.run, request)


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "aio"])
def test_a_call_or_a_block_connects_once_to_each_server(monkeypatch, run):
    ports, open_connection = [], requester.open_connection
    monkeypatch.setattr("dledger_py.admin.requests.shared_connections.REUSE_S", 3600)

    def record(host, port, **options):
        ports.append(port)
        return open_connection(host, port, **options)

    async def main():
        admin = Admin(cluster.address, 30)
        await admin.update_topic("Orders")
        assert 2 == len(ports)
        async with shared_connections():
            for _ in range(3):
                await admin.topic_status("Orders")
        assert 4 == len(ports)

    with ThreadedCluster(Options(nodes=1)) as cluster:
        monkeypatch.setattr(requester, "open_connection", record)
        run(main)
