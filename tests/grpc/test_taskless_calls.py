"""Tests for calls that the service handles without a task."""

from contextlib import nullcontext

import pytest
from structlog.testing import capture_logs
from trio.testing import wait_all_tasks_blocked

from dledger_py.grpc import frames
from dledger_py.grpc.calls import GrpcStatus
from tests.grpc.wire import (
    HELLO,
    data,
    end,
    opening,
    prefixed,
    request,
    reset,
    serving,
    settings,
    window,
)


@pytest.mark.parametrize("size", [0, 16_379, 16_380, 40_000])
async def test_a_complete_request_is_answered_without_calling_serve(size):
    async with serving() as running:
        client = await running.connect(HELLO + request(1, "/later"))
        await client.check()
        running.service.taskless[0].complete(bytes(size))

        assert GrpcStatus.OK == await client.status(1)
        assert prefixed(bytes(size)) == client.data[1]
        assert max(len(frame.data) for frame in client.seen(frames.DATA, 1)) <= 16_384
        await client.check("/now")
        assert (1, 0) == (len(running.service.calls), running.service.abandoned)


@pytest.mark.parametrize("fails", [False, True])
async def test_corked_output_is_sent_without_waking_a_task(fails):
    async with serving() as running:
        client = await running.connect(HELLO + request(1, "/later") + request(3, "/later"))
        await client.check()
        await wait_all_tasks_blocked()
        first, second = running.service.taskless

        def work():
            first.complete(b"hi")
            if fails:
                raise ValueError

        with pytest.raises(ValueError) if fails else nullcontext():
            running.server.cork(work)

        assert (0, False) == (first._connection.out_bytes, running.server._flusher._is_set)
        second.complete(b"hi")
        assert [GrpcStatus.OK] * 2 == [await client.status(1), await client.status(3)]


async def test_only_a_single_complete_message_is_offered():
    async with serving() as running:
        several = opening(1, "/later") + data(1, prefixed(b"a") * 2) + end(1)
        unfinished = opening(3, "/later") + data(3, prefixed(b"a"))
        compressed = opening(5, "/later") + data(5, b"\1" + prefixed(b"a")[1:]) + end(5)
        client = await running.connect(HELLO + several + unfinished + compressed)

        assert GrpcStatus.OK == await client.status(1)
        assert GrpcStatus.UNIMPLEMENTED == await client.status(5)
        assert not running.service.taskless


async def test_the_message_size_limit_applies():
    async with serving(message_bytes_max=1) as running:
        client = await running.connect(HELLO + request(1, "/now"))

        assert GrpcStatus.RESOURCE_EXHAUSTED == await client.status(1)


async def test_the_response_waits_for_flow_control():
    async with serving() as running:
        client = await running.connect(HELLO + settings(INITIAL_WINDOW_SIZE=3) + request(1, "/now"))
        await client.wait_for(frames.DATA, 1)
        assert 3 == len(client.data[1])
        await client.send(window(1, 4))

        assert (GrpcStatus.OK, prefixed(b"hi")) == (await client.status(1), client.data[1])


async def test_a_reset_cancels_the_work_and_a_late_response_is_dropped():
    async with serving() as running:
        client = await running.connect(HELLO + request(1, "/later"))
        await client.check()
        await client.send(reset(1))
        await client.check()
        running.service.taskless[0].complete(b"late")
        await client.check()

        assert (1, []) == (running.service.abandoned, client.seen(frames.HEADERS, 1))


async def test_each_call_expires_at_its_own_deadline():
    async with serving() as running:
        timeouts = {1: "1H", 3: "20m", 5: "1m"}
        calls = [request(n, "/later", extra={"grpc-timeout": text}) for n, text in timeouts.items()]
        client = await running.connect(HELLO + b"".join(calls))

        assert GrpcStatus.DEADLINE_EXCEEDED == await client.status(5) == await client.status(3)
        assert 2 == running.service.abandoned
        running.service.taskless[0].complete(b"")
        assert GrpcStatus.OK == await client.status(1)


async def test_a_bug_fails_only_its_call():
    async with serving() as running:
        with capture_logs() as lines:
            client = await running.connect(HELLO + request(1, "/early-bug"))
            assert GrpcStatus.INTERNAL == await client.status(1)
        await client.check()

    assert "grpc.call_failed" in [line["event"] for line in lines]


async def test_shutdown_cancels_the_work():
    async with serving(drain_s=0) as running:
        client = await running.connect(HELLO + request(1, "/later"))
        await client.check()
        running.stop.set()

        assert GrpcStatus.UNAVAILABLE == await client.status(1)
        assert 1 == running.service.abandoned
