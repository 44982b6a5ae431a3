"""A client without credentials, which keeps trying every port on which a machine listens."""

import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn

import trio
from attrs import define, field

from chaos.secure.machines import Machine, Network
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import open_connection
from dledger_py.ledger.peers.peer_frames import Hello, encode_array, encode_hello
from dledger_py.proxy.proto import definition_pb2, service_pb2
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.route_requests import GetClusterInfo

ATTEMPT_TIMEOUT_S: Final = 2.0
ROUND_PAUSE_S: Final = 0.5

Attempt = Callable[[Machine, int, bool], Awaitable[bool]]
"""Returns whether a request to this port, with or without TLS, was served."""


@define(eq=False)
class Stranger:
    """Records its attempts by port, and each port that has served it."""

    network: Network
    attempts: Counter[int] = field(factory=Counter, init=False)
    served: set[str] = field(factory=set, init=False)

    async def run(self) -> NoReturn:
        while True:
            for machine in list(self.network.machines):
                for port in await _public_ports(machine):
                    await self._try(machine, port)
            await trio.sleep(ROUND_PAUSE_S)

    async def _try(self, machine: Machine, port: int) -> None:
        if port not in ATTEMPTS:
            self.served.add(f"{machine.name} listens on the unexpected port {port}")
            return
        for with_tls in (False, True):
            self.attempts[port] += 1
            with trio.move_on_after(ATTEMPT_TIMEOUT_S):
                if await ATTEMPTS[port](machine, port, with_tls):
                    self.served.add(f"{machine.name}:{port} served a client without credentials")

    @property
    def findings(self) -> list[str]:
        untried = [f"port {port} was never tried" for port in ATTEMPTS if not self.attempts[port]]
        return [*sorted(self.served), *untried]


async def _public_ports(machine: Machine) -> list[int]:
    """Return the ports that do not listen only on loopback, or none if the machine is off."""
    command = machine.inside("ss", "--listening", "--tcp", "--numeric", "--no-header")
    result = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    addresses = (line.split()[3].rpartition(":") for line in result.stdout.decode().splitlines())
    return [int(port) for host, _, port in addresses if not host.startswith(("127.", "[::1]"))]


def _trusting_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def _try_remoting(machine: Machine, port: int, with_tls: bool) -> bool:
    tls = _trusting_context() if with_tls else None
    request = GetClusterInfo() if port == 9876 else GetBrokerRuntime()
    with suppress(ClientError):
        async with open_connection(machine.address, port, tls=tls) as connection:
            await connection.call(request)
            return True
    return False


async def _try_grpc(machine: Machine, port: int, with_tls: bool) -> bool:
    body = service_pb2.QueryRouteRequest(topic={"name": "TBW102"}).SerializeToString()
    scheme, option = ("https", "--http2") if with_tls else ("http", "--http2-prior-knowledge")
    url = f"{scheme}://{machine.address}:{port}/apache.rocketmq.v2.MessagingService/QueryRoute"
    options = ["--silent", "--insecure", "--noproxy", "*", option, "--data-binary", "@-"]
    result = await trio.run_process(
        ["curl", *options, "--header", "content-type: application/grpc", url],
        stdin=b"\0" + len(body).to_bytes(4) + body,
        capture_stdout=True,
        check=False,
    )
    code = service_pb2.QueryRouteResponse.FromString(result.stdout[5:]).status.code
    return bool(result.stdout) and code not in (
        definition_pb2.UNAUTHORIZED,
        definition_pb2.FORBIDDEN,
    )


async def _try_peer(machine: Machine, port: int, with_tls: bool) -> bool:
    """Ask for the member's clock, which an open member tells any process that knows its name."""
    request, response_start = encode_array([1]), b"\x84\x02"
    for node in ("n0", "n1", "n2", "n3"):
        hello = Hello(
            cluster="dledger",
            group="broker-a",
            channel="clock",
            sender="n9",
            receiver=node,
            incarnation=1,
        )
        with suppress(OSError, trio.BrokenResourceError):
            stream: trio.abc.Stream = await trio.open_tcp_stream(machine.address, port)
            if with_tls:
                stream = trio.SSLStream(stream, _trusting_context(), https_compatible=True)
            async with stream:
                await stream.send_all(encode_hello(hello) + request)
                if (await stream.receive_some())[8:].startswith(response_start):
                    return True
    return False


ATTEMPTS: Final[dict[int, Attempt]] = {
    9876: _try_remoting,
    10909: _try_remoting,
    10911: _try_remoting,
    8081: _try_grpc,
    10912: _try_peer,
}
