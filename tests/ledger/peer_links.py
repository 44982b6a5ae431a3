"""Both ends of a connection between peers, without a ledger."""

from contextlib import asynccontextmanager, closing
from random import Random

import trio

from dledger_py.actors import Child, Supervisor
from dledger_py.ledger.peers.peer_frames import CHANNEL_FETCH, Hello, encode_hello
from dledger_py.ledger.peers.peer_link import PeerLink
from dledger_py.ledger.repair.fetch_client import FetchConnection, dial_channel
from dledger_py.runtime.host import RealHost

HELLO = encode_hello(Hello(cluster="c", group="g", sender="a", receiver="b", incarnation=1))
FRAME = b"\0\0\0\x05" + b"\0\0\0\x01" + b"\x80"


def hello_to(member, **other):
    sender = sender_of(member)
    names = {"cluster": "dledger", "group": "broker-a", "sender": sender, "receiver": member.name}
    directory_id = directory_id_of(member, sender)
    return Hello(
        channel=CHANNEL_FETCH, incarnation=1, **{**names, "directory_id": directory_id, **other}
    )


def directory_id_of(member, sender):
    return member.ledger.members._reported_details[sender].directory_id


def sender_of(member):
    return next(name for name in ("n0", "n1") if name != member.name)


class Inbox:
    """Records what a listener reports."""

    def __init__(self):
        self.frames = []
        self.events = []

    def receive(self, peer, frames):
        self.frames += frames

    def receiving(self, peer):
        pass

    def found(self, hello):
        self.events.append(f"found {hello.sender}")

    def lost(self, peer):
        self.events.append(f"lost {peer}")


def link_to(sock, lost, **settings):
    return PeerLink(
        "b",
        [sock.getsockname()],
        lambda: HELLO,
        **{
            "buffer_max_bytes": 1 << 20,
            "connect_timeout_s": 1.0,
            "redial_max_s": 0.1,
            "host": RealHost(Random(0)),
            "on_lost": lost.append,
            **settings,
        },
    )


@asynccontextmanager
async def running(**actors):
    children = [
        Child(name.replace("_", " "), lambda actor=actor: actor) for name, actor in actors.items()
    ]
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("test", children).serve)
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_fetch(hello, addresses, host, credentials=None, proof=None):
    """Connect to a member's fetch channel with a hello that the test has chosen."""
    with closing(await dial_channel(hello, addresses, host, credentials, proof)) as stream:
        yield FetchConnection(hello.receiver, stream)
