"""Responds to a write that an earlier leader may already have stored."""

from typing import Any

from attrs import define

from dledger_py.broker.errors import OutcomeUnknown
from dledger_py.remoting.router import ResponseWriter, refusal, render_head
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Framer


@define(eq=False)
class UncertainWriter:
    """Stands in for the client's connection while a handler serves one such write.

    A rejection would tell the client that nothing was stored, so it becomes `OutcomeUnknown`.
    """

    _connection: ResponseWriter

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def respond(self, request_size: int, head: bytes, body: bytes) -> None:
        for frame in Framer().feed(head + body):  # A one-way request has no response frame.
            if frame.code != ResponseCode.SUCCESS:
                head = render_head(refusal(OutcomeUnknown()), frame.opaque, frame.serialization)
                body = b""
        self._connection.respond(request_size, head, body)

    def respond_all(self, _requests: int, request_bytes: int, responses: bytes) -> None:
        self.respond(request_bytes, responses, b"")
