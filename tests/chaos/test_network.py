"""Tests how the fault-injecting network buffers, delivers and resets traffic between members."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from attrs import define
from trio.testing import MockClock, wait_all_tasks_blocked

from chaos.nemesis.network import Link, Network, open_network

DEADLINE_S = 20
HOLD_S = 0.2  # How long a test waits to confirm that nothing arrives.


@define(eq=False)
class Ends:
    """A connection from n0 to n1 through the network."""

    network: Network
    client: trio.SocketStream
    server: trio.SocketStream


@asynccontextmanager
async def connected() -> AsyncIterator[Ends]:
    with trio.fail_after(DEADLINE_S):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        host, port = listener.socket.getsockname()
        async with listener, open_network() as network:
            address = network.dialled("n0", "n1", f"{host}:{port}")
            assert address == network.dialled("n0", "n1", f"{host}:{port}")
            client = await trio.open_tcp_stream(host, int(address.rpartition(":")[2]))
            server = await listener.accept()
            async with client, server:
                yield Ends(network, client, server)


async def arrives(
    speaker: trio.SocketStream, listener: trio.SocketStream, word: bytes, within_s: float = HOLD_S
) -> bool:
    """Send some bytes, and check whether they arrive in time."""
    await speaker.send_all(word)
    with trio.move_on_after(within_s):
        return await receive_exactly(listener, len(word)) == word
    return False


async def receive_exactly(stream: trio.SocketStream, size: int) -> bytes:
    found = b""
    while len(found) < size and (more := await stream.receive_some(size - len(found))):
        found += more
    return found


async def test_both_directions_are_forwarded_until_each_side_closes() -> None:
    async with connected() as ends:
        large = bytes(range(256)) * 4096
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ends.client.send_all, large)
            assert large == await receive_exactly(ends.server, len(large))
        await ends.server.send_all(b"answer")
        assert b"answer" == await receive_exactly(ends.client, 6)
        await ends.client.send_eof()
        assert b"" == await ends.server.receive_some()


@pytest.mark.parametrize("deaf", [False, True])
async def test_blocking_one_direction_does_not_affect_the_other(deaf: bool) -> None:
    async with connected() as ends:
        blocked, open_ = (ends.client, ends.server), (ends.server, ends.client)
        if deaf:
            blocked, open_ = open_, blocked
        ends.network.cut_off("n0", ["n1"], outwards=not deaf, inwards=deaf)

        assert not await arrives(*blocked, b"first")
        assert not await arrives(*blocked, b"second")
        assert await arrives(*open_, b"word", DEADLINE_S)
        ends.network.heal()
        assert b"firstsecond" == await receive_exactly(blocked[1], 11)


async def test_a_dial_over_a_blocked_link_waits_and_connects_later() -> None:
    with trio.fail_after(DEADLINE_S):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        host, port = listener.socket.getsockname()
        async with listener, open_network() as network:
            address = network.dialled("n0", "n1", f"{host}:{port}")
            network.cut_off("n0", ["n1"])
            async with await trio.open_tcp_stream(host, int(address.rpartition(":")[2])) as client:
                await client.send_all(b"hello")
                with trio.move_on_after(HOLD_S) as waiting:
                    await listener.accept()
                assert waiting.cancelled_caught
                network.heal()
                async with await listener.accept() as server:
                    assert b"hello" == await receive_exactly(server, 5)


async def test_broken_connections_are_reset_on_both_sides() -> None:
    async with connected() as ends:
        ends.network.break_connections("n2")  # This is an unrelated member.
        assert await arrives(ends.client, ends.server, b"word", DEADLINE_S)
        ends.network.break_connections("n1")

        for stream in (ends.client, ends.server):
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()


async def test_a_dead_peer_is_seen_through_the_network() -> None:
    async with connected() as ends:
        await ends.server.aclose()

        assert b"" == await ends.client.receive_some()


async def test_bytes_arrive_after_the_delay(autojump_clock: MockClock) -> None:
    way = Link(delay_s=3.0)
    start = trio.current_time()
    await way.wait_arrival(start, 10)
    delayed = trio.current_time() - start
    await way.wait_arrival(start, 10)
    again = trio.current_time() - start

    assert (3.0, 3.0) == (delayed, again)  # A delay does not limit the data in flight.


async def test_a_throttled_link_limits_the_bytes_per_second(autojump_clock: MockClock) -> None:
    way = Link(bytes_per_s=1000)
    start = trio.current_time()
    for _ in range(3):
        await way.wait_arrival(start, 500)

    assert 1.5 == trio.current_time() - start


async def test_a_blocked_link_holds_back_data_that_is_already_in_flight() -> None:
    way = Link()
    arrived = trio.Event()

    async def travel() -> None:
        await way.wait_arrival(trio.current_time(), 1)
        arrived.set()

    async with trio.open_nursery() as nursery:
        way.close()
        nursery.start_soon(travel)
        await wait_all_tasks_blocked()
        way.open()
        way.close()
        await wait_all_tasks_blocked()
        held = not arrived.is_set()
        way.open()

    assert held
    assert arrived.is_set()
