"""A server with a small service, and a client that can send arbitrary frames, valid or not."""

import socket
import ssl
from collections import defaultdict
from contextlib import ExitStack, asynccontextmanager, suppress

import hpack
import trio
from attrs import Factory, define
from hyperframe.frame import Frame

from dledger_py.grpc import frames as f
from dledger_py.grpc.calls import GrpcError, GrpcStatus
from dledger_py.grpc.frames import encode_frame as frame
from dledger_py.grpc.limits import GrpcLimits
from dledger_py.grpc.server import GrpcServer
from dledger_py.grpc.tls import TlsAcceptor

HELLO = f.PREFACE + frame(f.SETTINGS, 0, 0)


def fields(path, extra=None):
    defaults = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "test"}
    return {**defaults, "content-type": "application/grpc", **(extra or {})}


def block(path="/echo", extra=None):
    literals = [(name, value, True) for name, value in fields(path, extra).items()]
    return hpack.Encoder().encode(literals, huffman=False)


def opening(stream, path="/echo", extra=None):
    return frame(f.HEADERS, f.END_HEADERS, stream, block(path, extra))


def prefixed(message):
    return b"\0" + len(message).to_bytes(4) + message


def data(stream, content):
    starts = range(0, len(content), 16384)
    return b"".join(frame(f.DATA, 0, stream, content[at : at + 16384]) for at in starts)


def end(stream):
    return frame(f.DATA, f.END_STREAM, stream)


def request(stream, path="/echo", message=b"hi", extra=None):
    return opening(stream, path, extra) + data(stream, prefixed(message)) + end(stream)


def window(stream, increment):
    return frame(f.WINDOW_UPDATE, 0, stream, increment.to_bytes(4))


def settings(**values):
    return frame(f.SETTINGS, 0, 0, f.encode_settings({f.Setting[k]: v for k, v in values.items()}))


def reset(stream):
    return frame(f.RST_STREAM, 0, stream, f.ErrorCode.CANCEL.to_bytes(4))


@define
class Echo:
    """A service that echoes every message, unless the path selects another behaviour."""

    calls: list = Factory(list)
    release: trio.Event = Factory(trio.Event)
    cancelled: trio.Event = Factory(trio.Event)

    taskless: list = Factory(list)
    abandoned: int = 0

    def try_start(self, call, request):
        match call.method:
            case "/now":
                call.complete(request)
            case "/later":
                self.taskless.append(call)
                return self
            case "/early-bug":
                raise KeyError("secret")
        return None

    def cancel(self):
        self.abandoned += 1

    async def serve(self, call):
        self.calls.append(call)
        try:
            match call.method:
                case "/held":
                    await self.release.wait()
                case "/login":
                    call.mark_authenticated(call.metadata.get("user", "shop"))
                case "/zeros":
                    await call.send(bytes(int(await call.receive())))
                case "/words":
                    await call.send(*(await call.receive()).split(b" "))
                case "/endless":
                    while True:
                        await call.send(bytes(50_000))
                case "/refuse":
                    async with trio.open_nursery():
                        raise GrpcError(GrpcStatus.NOT_FOUND, (await call.receive()).decode())
                case "/bug":
                    raise KeyError("secret")
            while (message := await call.receive()) is not None:
                await call.send(message)
        except trio.Cancelled:
            self.cancelled.set()
            raise


class Client:
    def __init__(self, stream):
        self.stream = stream
        self.frames = []
        self.headers = defaultdict(dict)
        self.data = defaultdict(bytes)
        self._ended = set()
        self._decoder = hpack.Decoder()
        self._rest = b""
        self._next_id = 100_001

    async def send(self, *parts):
        with suppress(trio.BrokenResourceError):
            await self.stream.send_all(b"".join(parts))

    async def read(self):
        """Read and record frames. Return False if the connection has closed."""
        try:
            received = await self.stream.receive_some()
        except trio.BrokenResourceError:
            return False
        rest = memoryview(self._rest + received)
        while len(rest) >= 9 + int.from_bytes(rest[:3]):
            found, size = Frame.parse_frame_header(rest[:9])
            found.parse_body(rest[9 : 9 + size])
            rest = rest[9 + size :]
            self.frames.append(found)
            if found.type == f.HEADERS:
                self.headers[found.stream_id].update(self._decoder.decode(found.data))
            elif found.type == f.DATA:
                self.data[found.stream_id] += found.data
            if "END_STREAM" in found.flags or found.type == f.RST_STREAM:
                self._ended.add(found.stream_id)
        self._rest = bytes(rest)
        return bool(received)

    def seen(self, kind, stream=0):
        return [frame for frame in self.frames if (frame.type, frame.stream_id) == (kind, stream)]

    async def wait_for(self, kind, stream=0, count=1):
        while len(self.seen(kind, stream)) < count:
            assert await self.read(), self.seen(f.GOAWAY)
        return self.seen(kind, stream)[-1]

    async def status(self, stream):
        while stream not in self._ended:
            assert await self.read(), self.seen(f.GOAWAY)
        return GrpcStatus(int(self.headers[stream].get("grpc-status", GrpcStatus.UNKNOWN)))

    async def check(self, path="/echo"):
        """Check that a call succeeds, which shows that all earlier frames were handled."""
        stream = self._next_id = self._next_id + 2
        await self.send(request(stream, path))
        assert (GrpcStatus.OK, prefixed(b"hi")) == (await self.status(stream), self.data[stream])

    async def closed(self):
        """Read until the connection closes, and return the last GOAWAY, if any."""
        while await self.read():
            pass
        return (self.seen(f.GOAWAY) or [None])[-1]


@define
class Running:
    port: int
    sockets: ExitStack
    service: Echo = None
    server: GrpcServer = None
    stop: trio.Event = Factory(trio.Event)

    async def connect(self, hello=HELLO, *, tls=None, source="127.0.0.1"):
        stream = await trio.open_tcp_stream("127.0.0.1", self.port, local_address=source)
        self.sockets.enter_context(stream.socket)
        if tls:
            stream = trio.SSLStream(stream, tls, server_hostname="localhost", https_compatible=True)
        client = Client(stream)
        await client.send(hello)
        return client


def any_certificate():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context


@asynccontextmanager
async def serving(*, tls=None, file=None, authenticates=False, **limits):
    service, acceptor = Echo(), TlsAcceptor(tls, file)
    server = GrpcServer(service, acceptor, GrpcLimits(**limits), authenticates=authenticates)
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as sockets:
        running = Running(listener.getsockname()[1], sockets, service, server)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run, listener, running.stop)
            with trio.fail_after(60):
                yield running
            nursery.cancel_scope.cancel()
    assert 0 == server.budget.used_bytes
    assert not any(call._connection.call_bytes for call in service.calls + service.taskless)
