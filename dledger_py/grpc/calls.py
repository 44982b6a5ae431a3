"""What a service sees of gRPC: a call, and the error that ends one."""

from collections.abc import Mapping
from enum import IntEnum
from typing import Protocol


class GrpcCall(Protocol):
    """One call of any shape. Messages are serialized protobuf."""

    @property
    def method(self) -> str:
        """The path: ``/package.Service/Method``."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """The request's headers, with names in lower case."""

    @property
    def remote(self) -> tuple[str, int]:
        """The client's host and port."""

    @property
    def deadline(self) -> float:
        """When the server cancels the call, on Trio's clock; ``inf`` without a timeout."""

    async def receive(self) -> bytes | None:
        """The next message, or ``None`` after the client's last.

        A message counts against the server's memory until the next ``receive`` or the call's end.
        """

    async def send(self, message: bytes, /) -> None:
        """Send a message. Several tasks may send at once, and a cancelled send sends nothing.

        Blocks: while the client has not taken this call's earlier messages.
        """

    def mark_authenticated(self) -> None:
        """Lift the limits for unauthenticated clients from this call's connection."""


class Service(Protocol):
    """Answers calls."""

    async def serve(self, call: GrpcCall, /) -> None:
        """Answer one call in a task of its own; returning ends it with the status ``OK``.

        A reset, the deadline and a lost connection cancel the task.
        """


class GrpcStatus(IntEnum):
    """The status codes of gRPC."""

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
    """Refused: ends the call with this status and message."""

    def __init__(self, status: GrpcStatus, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
