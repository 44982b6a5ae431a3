"""Adapters for unary and streaming methods, which decode a request and call its handler."""

from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from attrs import frozen
from google.protobuf.message import DecodeError, Message

from dledger_py.grpc.calls import GrpcCall, GrpcError, GrpcStatus
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.wire.frame import Frame

PATH: Final = "/apache.rocketmq.v2.MessagingService/"

_RESPONSE_TYPES: Final[dict[str, Callable[..., Message]]] = {
    PATH + method.name: getattr(rpc, method.output_type.name)
    for method in rpc.DESCRIPTOR.services_by_name["MessagingService"].methods
}
"""The class of each method's responses, which has a `status` field."""


class Method(Protocol):
    """A method of the gRPC service."""

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        """Handle one call.

        **Raises** ProxyError to send a final response with an error status, or GrpcError to fail
        the call.
        """


class Translation(Protocol):
    """The single broker request that a call needs, and the conversion of its outcome."""

    @property
    def broker(self) -> str: ...

    @property
    def code(self) -> int: ...

    @property
    def fields(self) -> dict[str, str]: ...

    @property
    def body(self) -> bytes: ...

    def respond(self, outcome: Frame | ProxyError, /) -> Message:
        """Return the call's response, given the broker's response or the reason for its absence.

        **Raises** ProxyError to respond with only an error status.
        """


@frozen
class Unary[RequestT: Message]:
    """A method with one request, whose handler returns the response."""

    request: type[RequestT]
    handler: Callable[[Caller, RequestT], Awaitable[Message]]
    translate: Callable[[Caller, bytes], Translation | None] | None = None
    """An alternative to `handler` that takes the serialised request and does not block. It may
    raise the same errors. If it returns None, it has had no effect, and `handler` is called.
    """

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        response = await self.handler(caller, decode(self.request, await call.receive()))
        await call.send(response.SerializeToString())


@frozen
class Streaming[RequestT: Message]:
    """A method with one request, whose handler streams the responses."""

    request: type[RequestT]
    handler: Callable[[Caller, RequestT, GrpcCall], Awaitable[None]]

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        await self.handler(caller, decode(self.request, await call.receive()), call)


def error_response(call: GrpcCall, error: ProxyError) -> bytes:
    """Return the serialised response that contains only the error's status."""
    return _RESPONSE_TYPES[call.method](status=error.status).SerializeToString()


def decode[RequestT: Message](kind: type[RequestT], data: bytes | None) -> RequestT:
    """Parse a request message.

    **Raises** GrpcError if the request is missing or malformed.
    """
    if data is None:
        raise GrpcError(GrpcStatus.INTERNAL, "the call has no request message")
    try:
        return kind.FromString(data)
    except DecodeError:
        raise GrpcError(
            GrpcStatus.INTERNAL, f"the request is not a valid {kind.__name__}"
        ) from None
