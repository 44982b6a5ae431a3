"""The shapes of calls: each decodes its request, and runs a handler."""

from collections.abc import Awaitable, Callable
from typing import Generic, Protocol, TypeVar

from attrs import frozen
from google.protobuf.message import DecodeError, Message

from dledger_py.grpc.calls import GrpcCall, GrpcError, GrpcStatus
from dledger_py.proxy.callers import Caller

RequestT = TypeVar("RequestT", bound=Message)


class Method(Protocol):
    """One method of the service."""

    @property
    def response(self) -> Callable[..., Message]:
        """The class of its answers, which have a `status`."""

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        """**Raises** ProxyError, which becomes the last answer; GrpcError."""


@frozen
class Unary(Generic[RequestT]):
    """One request, and the answer that the handler returns."""

    request: type[RequestT]
    response: type[Message]
    handler: Callable[[Caller, RequestT], Awaitable[Message]]

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        response = await self.handler(caller, decode(self.request, await call.receive()))
        await call.send(response.SerializeToString())


@frozen
class Streaming(Generic[RequestT]):
    """One request, and the answers that the handler sends."""

    request: type[RequestT]
    response: type[Message]
    handler: Callable[[Caller, RequestT, GrpcCall], Awaitable[None]]

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        await self.handler(caller, decode(self.request, await call.receive()), call)


def decode(kind: type[RequestT], data: bytes | None) -> RequestT:
    """**Raises** GrpcError."""
    if data is None:
        raise GrpcError(GrpcStatus.INTERNAL, "the call has no request")
    try:
        return kind.FromString(data)
    except DecodeError:
        raise GrpcError(GrpcStatus.INTERNAL, f"the request is no {kind.__name__}") from None
