"""Sends requests to a member without running the event loop, as if the member were frozen."""

import socket

import trio

from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.remoting.wire.schema import encode
from tests.broker.running_brokers import GROUP
from tests.remoting.echo_server import Client


def commit(offset: int) -> UpdateConsumerOffset:
    return UpdateConsumerOffset(
        consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=offset
    )


def encoded(request, body: bytes = b"", **how) -> bytes:
    return encode_request(request.code, 1, encode(request), body, **how)


def send_nowait(address: tuple[str, int], data: bytes) -> Client:
    """Connect and send. The caller must close the client's stream."""
    sock = socket.create_connection(address)
    sock.sendall(data)
    return Client(trio.SocketStream(trio.socket.from_stdlib_socket(sock)))
