"""The interface between the gRPC server and a service: calls, status codes and errors."""

from collections.abc import Awaitable, Callable, Mapping
from enum import IntEnum
from typing import Protocol


class GrpcCall(Protocol):
    """A unary or streaming call. Its messages are serialised protobuf."""

    @property
    def method(self) -> str:
        """The request path, in the form ``/package.Service/Method``."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """The request headers, with lower-case names."""

    @property
    def remote(self) -> tuple[str, int]:
        """The client's host and port."""

    @property
    def deadline(self) -> float:
        """The time on Trio's clock at which the call is cancelled, or ``inf`` for no timeout."""

    async def receive(self) -> bytes | None:
        """Return the next message, or ``None`` once the client has finished sending.

        A message is charged to the server's memory budget until the next ``receive`` or the end of
        the call.
        """

    async def send(self, *messages: bytes) -> None:
        """Send one or more messages, which share their frames.

        Several tasks may send concurrently, and a cancelled send has no effect.

        **Blocks** while the call's previous messages are waiting for flow control.
        """

    def mark_authenticated(self, user: str) -> None:
        """If this call's connection is unauthenticated, count it as one of the user's connections.

        **Raises** GrpcError if the user has too many. The connection then stays unauthenticated.
        """

    def probe_peer(self) -> None:
        """Close this call's connection from now on if the client's machine stops responding.

        The probes are answered by the client's kernel, so a client that is only busy is unaffected.
        """

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        """Call `callback` when this call's connection closes, or immediately if it has closed.

        The callback replaces any earlier one of the connection. It is not called while the server
        is shutting down.
        """


class Cancellable(Protocol):
    """The work that a service has started for a call."""

    def cancel(self) -> None:
        """Abandon the work, because the call has ended."""


class TasklessCall(GrpcCall, Protocol):
    """A unary call that has no task. The service ends it by calling one of these methods once."""

    def complete(self, message: bytes, /) -> None:
        """Send the only response message, followed by the status ``OK``."""

    def fail(self, error: Exception, /) -> None:
        """End the call as if `Service.serve` had raised this exception."""

    def continue_in_task(self, serve: Callable[[GrpcCall], Awaitable[None]], /) -> None:
        """Handle the rest of the call in a task, in which `serve` acts like `Service.serve`."""


class Service(Protocol):
    """Handles gRPC calls."""

    def try_start(self, call: TasklessCall, request: bytes, /) -> Cancellable | None:
        """Start a call without a task, or return None to have it passed to `serve`.

        The server offers a call if its only message has arrived together with its headers. The
        result is cancelled in the same cases as the task of `serve`. The service may also end the
        call before it returns, in which case the result is ignored.
        """

    async def serve(self, call: GrpcCall, /) -> None:
        """Handle one call. Returning normally completes the call with the status ``OK``.

        Each call runs in a separate task, which is cancelled if the stream is reset, the deadline
        passes or the connection is lost.
        """


class GrpcStatus(IntEnum):
    """The standard gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """Raised to reject a call. The call ends with this status and message."""

    def __init__(self, status: GrpcStatus, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
