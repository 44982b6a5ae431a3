"""Tests that `[::]` serves every address family that the machine has."""

import errno
import socket
from contextlib import closing

import pytest

from dledger_py.ledger.peers.peer_listener import open_listener as open_peer_listener
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.listeners import open_listener
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.port_checks import ListenAddress, listen_at
from dledger_py.worker.process.endpoint import open_listener as open_worker_listener
from tests.remoting.echo_server import serving


class SocketWithoutIpv6(socket.socket):
    """A socket of a kernel that was started with `ipv6.disable=1`."""

    def __init__(self, family=-1, *arguments, **options):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        super().__init__(family, *arguments, **options)


@pytest.mark.parametrize("has_ipv6", [True, False])
@pytest.mark.parametrize("port", ["remoting", "peers", "gRPC, metrics and console", "worker"])
async def test_every_port_accepts_each_family_that_the_kernel_has(port, has_ipv6, monkeypatch):
    if not has_ipv6:
        monkeypatch.setattr(socket, "socket", SocketWithoutIpv6)
    match port:
        case "remoting":
            listener = await open_listener(RealHost(), "::", 0)
        case "peers":
            listener = open_peer_listener("::", 0)
        case "worker":
            listener = open_worker_listener("::", 0)
        case _:
            listener = listen_at(ListenAddress(setting="listen", host="::", port=0))

    with closing(listener):
        for host in ["127.0.0.1", "::1"] if has_ipv6 else ["127.0.0.1"]:
            with socket.create_connection((host, listener.getsockname()[1])) as client:
                assert host == client.getpeername()[0]


async def test_both_ends_of_an_ipv4_connection_to_an_ipv6_port_have_ipv4_addresses():
    async with serving(None, (("::ffff:127.0.0.1", 0),)) as served:
        client = await served.connect()
        await client.send(encode_request(DeleteTopic.code, 1, {"topic": "T"}))
        await client.receive_frames()

        connection = served.handler.connections[-1]
        assert "127.0.0.1" == connection.remote[0] == connection.local[0]
