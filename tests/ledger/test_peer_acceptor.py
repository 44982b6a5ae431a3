"""Tests for several groups that share one listener, with both fake and real ledgers."""

import socket
from collections.abc import Iterator
from contextlib import asynccontextmanager

import pytest
import structlog.testing
import trio
import trio.testing

from dledger_py.actors import Child, Supervisor
from dledger_py.ledger import Ledger, LedgerConfig
from dledger_py.ledger.peers.peer_acceptor import GroupAcceptor, PeerAcceptor
from dledger_py.ledger.peers.peer_frames import Hello, encode_hello
from dledger_py.ledger.peers.peer_listener import RequestServer, open_listener
from dledger_py.ledger.repair.fetch_frames import decode_refusal
from dledger_py.runtime.host import RealHost
from tests.ledger.conftest import TIMEOUT_S, Recorder
from tests.ledger.peer_links import FRAME, Inbox
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("instant_syncs")


def hello(group: str) -> bytes:
    return encode_hello(Hello(cluster="c", group=group, sender="n1", receiver="n0", incarnation=1))


@pytest.fixture
def peer_acceptor() -> Iterator[PeerAcceptor]:
    listener = open_listener("127.0.0.1", 0)
    yield PeerAcceptor(listener, RealHost())
    listener.close()


@pytest.fixture
def inboxes(peer_acceptor) -> dict[str, Inbox]:
    """Return the inboxes that replace the ledgers of groups a and b."""
    for group in "ab":
        peer_acceptor.expect(group)
    return {"a": Inbox(), "b": Inbox()}


@asynccontextmanager
async def running(*actors):
    children = [Child(f"actor {n}", lambda actor=actor: actor) for n, actor in enumerate(actors)]
    async with trio.open_nursery() as nursery:
        with trio.fail_after(TIMEOUT_S):
            await nursery.start(Supervisor("test", children).serve)
            yield
        nursery.cancel_scope.cancel()


def acceptor(peer_acceptor, inboxes, group) -> GroupAcceptor:
    return GroupAcceptor(peer_acceptor, group, lambda hello: inboxes[group])


async def dial(peer_acceptor) -> trio.SocketStream:
    return await trio.open_tcp_stream(*peer_acceptor.listener.getsockname())


async def test_frames_reach_the_group_that_their_hello_names(peer_acceptor, inboxes):
    acceptors = [acceptor(peer_acceptor, inboxes, group) for group in "ab"]
    async with running(peer_acceptor, *acceptors):
        streams = {group: await dial(peer_acceptor) for group in "ab"}
        for group, stream in streams.items():
            await stream.send_all(hello(group))
            await wait_until(lambda group=group: inboxes[group].events)
        # Both groups have the same sender, and neither connection closes the other.
        for (
            group,
            stream,
        ) in streams.items():
            await stream.send_all(FRAME[:-1] + group.encode())
            await wait_until(lambda group=group: inboxes[group].frames)
        for stream in streams.values():
            await stream.aclose()

    assert {"a": [(b"a", b"")], "b": [(b"b", b"")]} == {g: i.frames for g, i in inboxes.items()}


async def test_a_group_that_stops_closes_its_fetch_connections(peer_acceptor):
    async def echo(hello, stream):
        while await stream.receive() is not None:
            await stream.send(hello.group.encode())

    for group in "ab":
        peer_acceptor.expect(group)
    acceptors = [
        GroupAcceptor(peer_acceptor, group, lambda hello: RequestServer(echo)) for group in "ab"
    ]
    async with (
        running(peer_acceptor, *acceptors),
        await dial(peer_acceptor) as of_a,
        await dial(peer_acceptor) as of_b,
    ):
        for group, stream in {"a": of_a, "b": of_b}.items():
            await stream.send_all(hello(group) + FRAME)
            assert group.encode() == await stream.receive_some(1)
        peer_acceptor.close("a")
        await of_b.send_all(FRAME)

        assert b"" == await of_a.receive_some(1)
        assert b"b" == await of_b.receive_some(1)


async def test_connection_for_an_unknown_group_is_rejected(peer_acceptor, inboxes):
    async with running(peer_acceptor, *(acceptor(peer_acceptor, inboxes, group) for group in "ab")):
        stream = await dial(peer_acceptor)
        await stream.send_all(hello("c"))
        last_word = b"".join([received async for received in stream])
        await stream.aclose()

    assert (
        "'n1' requested group 'c', which is not open in this process (open groups: a, b)"
        == decode_refusal(last_word)
    )
    assert [] == inboxes["a"].events + inboxes["b"].events


async def test_no_connection_is_accepted_before_every_group_has_registered(peer_acceptor, inboxes):
    async with running(peer_acceptor, acceptor(peer_acceptor, inboxes, "a")):
        stream = await dial(peer_acceptor)
        await stream.send_all(hello("a") + FRAME)
        await trio.testing.wait_all_tasks_blocked(0.01)
        before = list(inboxes["a"].events)
        async with running(acceptor(peer_acceptor, inboxes, "b")):
            await wait_until(lambda: inboxes["a"].frames)
        await stream.aclose()

    assert [] == before


async def test_stopped_group_receives_no_frames_and_the_other_group_continues(
    peer_acceptor, inboxes
):
    async with running(peer_acceptor, acceptor(peer_acceptor, inboxes, "a")):
        async with running(acceptor(peer_acceptor, inboxes, "b")):
            streams = {group: await dial(peer_acceptor) for group in "ab"}
            for group, stream in streams.items():
                await stream.send_all(hello(group))
                await wait_until(lambda group=group: inboxes[group].events)
        assert b"" == await streams["b"].receive_some(1)
        with structlog.testing.capture_logs() as logged:
            again = await dial(peer_acceptor)
            await again.send_all(hello("b"))
            assert b"" == await again.receive_some(1)
            await again.aclose()
        await streams["a"].send_all(FRAME)
        await wait_until(lambda: inboxes["a"].frames)
        for stream in streams.values():
            await stream.aclose()

    assert ["found n1"] == inboxes["b"].events  # The peer is not reported as lost.
    assert [] == logged  # Stopping a group does not cause a warning.


async def test_stopping_group_drops_frames_from_the_same_iteration(peer_acceptor, inboxes):
    """Both readers wake up together, and the first to run stops the other reader's group."""
    acceptors = [acceptor(peer_acceptor, inboxes, group) for group in "ab"]
    sockets = {
        group: socket.create_connection(peer_acceptor.listener.getsockname()) for group in "ab"
    }
    others = {"a": "b", "b": "a"}
    async with running(peer_acceptor, *acceptors):
        for group, sock in sockets.items():
            sock.sendall(hello(group))
            await wait_until(lambda group=group: inboxes[group].events)
            inboxes[group].receive = lambda peer, frames, group=group: (
                inboxes[group].frames.extend(frames),
                peer_acceptor.close(others[group]),
            )
        for sock in sockets.values():
            sock.sendall(FRAME)
        await trio.testing.wait_all_tasks_blocked()
    for sock in sockets.values():
        sock.close()

    assert 1 == len(inboxes["a"].frames + inboxes["b"].frames)


def test_two_groups_with_the_same_name_are_rejected(peer_acceptor, inboxes):
    with pytest.raises(ValueError, match="already has a group named 'a'"):
        peer_acceptor.expect("a")


async def test_ledgers_of_two_groups_share_a_listener_without_mixing(tmp_path):
    nodes = ("n0", "n1", "n2")
    listeners = {node: open_listener("127.0.0.1", 0) for node in nodes}
    peers = {n: "{}:{}".format(*sock.getsockname()) for n, sock in listeners.items()}
    acceptors = {node: PeerAcceptor(sock, RealHost()) for node, sock in listeners.items()}
    ledgers, machines = {}, {}
    for group in "ab":
        for node in nodes:
            machines[group, node] = Recorder()
            ledgers[group, node] = Ledger(
                LedgerConfig(
                    node=node,
                    peers=peers,
                    group=group,
                    data_dir=str(tmp_path / node / group),
                    election_timeout_ms=400,
                    heartbeat_ms=40,
                ),
                machines[group, node],
                peer_acceptor=acceptors[node],
            )
    news = trio.Event()

    def tell(view=None) -> None:
        nonlocal news
        news.set()
        news = trio.Event()

    for ledger in ledgers.values():
        ledger.on_role_change(tell)
        ledger.after_turn(tell)
    async with running(*acceptors.values(), *ledgers.values()):
        for group in "ab":
            mine = {node: ledgers[group, node] for node in nodes}
            while not (ready := [m for m in mine.values() if m.view.ready]):
                await news.wait()
            await ready[0].commit(group.encode())
            while any(len(machines[group, node].commands) < 1 for node in nodes):
                await news.wait()
    for sock in listeners.values():
        sock.close()

    assert {key: [key[0].encode()] for key in machines} == {
        key: machine.commands for key, machine in machines.items()
    }
