"""Tests for a one-way link between two members, over real sockets."""

from collections.abc import Iterator

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.ledger.peers.peer_listener import PeerListener, open_listener
from dledger_py.runtime.host import RealHost
from tests.ledger.peer_links import FRAME, HELLO, Inbox, link_to, running
from tests.polling import wait_until


@pytest.fixture
def listener(reserved_port) -> Iterator:
    sock = open_listener("127.0.0.1", reserved_port)
    yield sock
    sock.close()


async def connected(link):
    with trio.fail_after(20):
        while not link.statistics().connected:
            await trio.lowlevel.checkpoint()


async def test_frames_arrive_in_order_after_the_hello(listener):
    inbox = Inbox()
    link = link_to(listener, [])
    acceptor = PeerListener(listener, lambda hello: inbox, RealHost())
    async with running(acceptor=acceptor, link=link):
        await connected(link)
        for number in range(40):
            link.send([FRAME[:-1], bytes([number])], len(FRAME))
        await wait_until(lambda: len(inbox.frames) == 40)
        assert ["found a"] == inbox.events

    assert [(bytes([number]), b"") for number in range(40)] == inbox.frames


async def test_unsent_frames_are_queued_and_frames_over_the_limit_are_dropped(
    listener,
):
    link = link_to(listener, [], buffer_max_bytes=3 << 20)
    async with running(link=link):
        await connected(link)
        hellos = link.statistics().frames_sent
        body = bytes(1 << 20)
        head = (len(body) + 5).to_bytes(4, "big") + b"\0\0\0\x01\x80"
        for _ in range(50):  # Nothing reads from the socket yet.
            link.send([head, body], len(head) + len(body))
        full = link.statistics()
        inbox = Inbox()
        acceptor = PeerListener(listener, lambda hello: inbox, RealHost())
        async with running(acceptor=acceptor):
            await wait_until(lambda: len(inbox.frames) == full.frames_sent - hellos)
            after = link.statistics()

    assert full.frames_dropped > 30
    assert 50 == full.frames_sent - hellos + full.frames_dropped
    assert full.buffered_bytes < 5 << 20
    assert 0 == after.buffered_bytes
    assert {(b"\x80", body)} == set(inbox.frames)  # No frame was split.


async def test_broken_connection_is_reported_immediately_and_redialled(listener):
    lost = []
    link = link_to(listener, lost)
    async with running(link=link):
        for count in (1, 2, 3):
            await trio.lowlevel.wait_readable(listener)
            sock, _ = listener.accept()
            await connected(link)
            sock.close()
            with trio.fail_after(20):
                while len(lost) < count:
                    await trio.lowlevel.checkpoint()

    assert ["b", "b", "b"] == lost


async def test_without_a_connection_frames_are_dropped_and_counted(listener):
    link = link_to(listener, [])
    link.send([FRAME], len(FRAME))

    assert 1 == link.statistics().frames_dropped


async def test_a_peer_that_was_seen_is_dialled_without_waiting(listener):
    port = listener.getsockname()
    link = link_to(listener, [], redial_max_s=10_000.0)
    listener.close()
    async with running(link=link):
        with trio.fail_after(20):
            while link.statistics().dials < 1:
                await trio.lowlevel.checkpoint()
            again = open_listener(port[0], port[1])
            while not link.statistics().connected:
                link.dial_now()
                await trio.lowlevel.checkpoint()
        again.close()


async def test_an_unreachable_peer_is_logged_once(listener, monkeypatch):
    monkeypatch.setattr("dledger_py.ledger.peers.peer_link.UNREACHABLE_WARNING_DELAY_S", 0.0)
    link = link_to(listener, [], redial_max_s=0.0)
    host, port = listener.getsockname()
    listener.close()
    with capture_logs() as logs:
        async with running(link=link):
            await wait_until(lambda: link.statistics().dials >= 4)

    (failure,) = [event for event in logs if event["event"] == "peer.not_reached"]
    assert ("b", f"{host}:{port}", "Connection refused") == (
        *(failure["peer"], failure["address"]),
        failure["reason"],
    )


async def test_a_connection_without_a_hello_is_closed(listener, monkeypatch):
    monkeypatch.setattr("dledger_py.ledger.peers.peer_listener.HELLO_TIMEOUT_S", 0.01)
    inbox = Inbox()
    async with running(acceptor=PeerListener(listener, lambda hello: inbox, RealHost())):
        stream = await trio.open_tcp_stream(*listener.getsockname())
        with trio.fail_after(20):
            assert b"" == await stream.receive_some(1)
        await stream.aclose()

    assert [] == inbox.events


async def test_connections_without_a_hello_beyond_the_limit_are_closed_immediately(
    listener, monkeypatch
):
    monkeypatch.setattr("dledger_py.ledger.peers.peer_listener.UNIDENTIFIED_CONNECTIONS_MAX", 2)
    inbox = Inbox()
    async with running(acceptor=PeerListener(listener, lambda hello: inbox, RealHost())):
        streams = [await trio.open_tcp_stream(*listener.getsockname()) for _ in range(3)]
        with trio.fail_after(20):
            assert b"" == await streams[2].receive_some(1)
        await streams[0].send_all(HELLO)
        await wait_until(lambda: inbox.events == ["found a"])
        for stream in streams:
            await stream.aclose()
