"""Tests that one user or address cannot use up the gRPC port's connections or memory."""

from dledger_py.grpc.calls import GrpcStatus
from tests.grpc.wire import opening, request, serving
from tests.polling import wait_until


async def test_an_address_that_leaks_connections_does_not_lock_out_another():
    async with serving(connections_max=8) as running:
        for _ in range(8):
            leaked = await running.connect()
            await leaked.check()
        for _ in range(3):
            await (await running.connect()).closed()
        other = await running.connect(source="127.0.0.2")
        await other.check()

        assert {"grpc_connections": {"host 127.0.0.1": 3}} == running.server.reached.counts
        for client in (leaked, other):
            await client.stream.send_eof()
            await client.closed()
        await (await running.connect()).check()


async def test_a_user_who_leaks_connections_does_not_lock_out_another_at_the_same_address():
    async with serving(connections_max=8, authenticates=True) as running:

        async def log_in(user):
            client = await running.connect()
            await client.send(request(1, "/login", extra={"user": user}))
            return await client.status(1)

        statuses = [await log_in("a") for _ in range(12)]

        assert [GrpcStatus.OK] * 8 + [GrpcStatus.RESOURCE_EXHAUSTED] * 4 == statuses
        assert GrpcStatus.OK == await log_in("b")
        assert 4 == running.server.reached.counts["grpc_connections"]["user a"]


async def test_many_small_connections_are_closed_before_the_large_one_of_another_address():
    async with serving(memory_bytes=1 << 20) as running:
        server, other = running.server, await running.connect(source="127.0.0.2")
        await other.send(*(opening(stream, "/held") for stream in range(1, 30, 2)))
        await other.check()
        for _ in range(60):
            greedy = await running.connect()
            await greedy.send(opening(1, "/held"), opening(3, "/held"))
        await wait_until(lambda: server.reached.counts)

        await other.check()
        assert {"host 127.0.0.1"} == server.reached.counts["grpc_memory"].keys()
