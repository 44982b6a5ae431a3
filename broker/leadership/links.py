"""A connection on which a member forwards requests, and the runs of sends in flight on it.

A *run* consists of consecutive sends of one client that the compiled code has copied from one read.
They share a timeout and have no objects of their own. The compiled code also copies their
successful responses. A send with any other outcome is detached from its run, and continues as an
ordinary forwarded write.

Invariant: the sends of runs have negative request ids, which the connection itself never uses.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from attrs import define, field

from dledger_py import native
from dledger_py.client.errors import ConnectionLost
from dledger_py.client.transport.connection import Connection, ResponseHandler
from dledger_py.native.interface import Originals
from dledger_py.remoting.wire.frame import Frame, Framer, head_parts

RUN_SENDS_MAX: Final = 1024
RUN_BYTES_MAX: Final = 1024 * 1024  # This exceeds one read, so only large frames are left out.
FIRST_ID: Final = 1 - 2**31  # The ids count up to zero, and then start again.

_SUCCESS_TEMPLATE: Final = head_parts(b"{%s}")


@define(eq=False, kw_only=True)
class SendRun(ABC):
    """A run in flight. For the connection, it is one call with the id of the first send."""

    link: Link
    ids: range
    unanswered: int
    sent_at: float = field(default=0.0, init=False)
    due: float = field(default=0.0, init=False)
    deadline: float = field(default=0.0, init=False)

    @abstractmethod
    def succeed(self, last_index: int, count: int, size_bytes: int, responses: bytes) -> None:
        """Pass on the responses to `count` sends, the latest of which has `last_index`."""

    @abstractmethod
    def detach(self, index: int, request: Frame) -> ResponseHandler:
        """Turn a send into a write of its own that is in flight, and return its handler."""

    def set_response(self, frame: Frame) -> None:
        """Fail, because the connection sees a run's response only if invalid data follows it."""
        self.fail(ConnectionLost(f"{self.link.member} sent an invalid frame"))

    def fail(self, error: Exception) -> None:
        self.link.fail_run(self, error)


class Link(Framer):
    """The connection to one member. As that connection's framer, it sees the responses first."""

    def __init__(self, member: str, connection: Connection, after_read: Callable[[], None]) -> None:
        super().__init__()
        self.member = member
        self.connection = connection
        self.in_flight = 0
        """The number of writes that are waiting for a response."""
        self.last_answered = 0
        """The number of the latest attempt that has received a response."""
        self.next_id = FIRST_ID
        self._after_read = after_read
        self._originals: Originals = {}
        self._runs: dict[int, SendRun] = {}  # By first id.
        connection.framer = self

    def abort(self) -> None:
        """Reset the connection, so that no request in transit is executed later."""
        self.connection.abort(lambda: ConnectionLost(f"{self.member} did not respond"))

    def start_run(
        self, run: SendRun, copies: list[bytes], originals: Originals, timeout_s: float
    ) -> None:
        """Send a run whose ids start at `next_id`. The connection must have room."""
        ids = run.ids
        self.next_id = ids.stop if ids.stop + RUN_SENDS_MAX < 0 else FIRST_ID
        self._runs[ids.start] = run
        self._originals.update(originals)
        is_sent = self.connection.try_start(ids.start, b"".join(copies), timeout_s, run)
        assert is_sent

    def fail_run(self, run: SendRun, error: Exception) -> None:
        """Fail the unanswered sends of a run that the connection has given up."""
        del self._runs[run.ids.start]
        for request_id in run.ids:
            if request_id in self._originals:
                self._detach(run, request_id).fail(error)

    def feed(self, data: bytes | bytearray | memoryview) -> list[Frame]:
        """Deliver the frames in `data`, so that `after_read` follows all of them."""
        try:
            others = []
            for frame in super().feed(self._relay(data) if self._runs else data):
                if frame.is_response and (original := self._originals.get(frame.opaque)):
                    run = self._count_answered(original[0], 1)
                    self._detach(run, frame.opaque).set_response(frame)
                else:
                    others.append(frame)
            self.connection.deliver(others)
        finally:
            self._after_read()
        return []

    def _relay(self, data: bytes | bytearray | memoryview) -> bytes | bytearray | memoryview:
        """Pass on the successful responses to runs, and return the other data."""
        if self.pending_bytes:
            view = memoryview(data)
            tail_bytes = self.first_frame_bytes(view)
            if (completed := self.pop_completed_frame(view[:tail_bytes])) is None:
                return data
            data = b"".join((completed, view[tail_bytes:]))
        assert native.compiled, "only the compiled code starts runs"
        answered, rest = native.compiled.relay_responses(
            bytes(data), self._originals, _SUCCESS_TEMPLATE
        )
        for first_id, highest_id, count, size_bytes, responses in answered:
            run = self._count_answered(first_id, count)
            run.succeed(highest_id - first_id, count, size_bytes, responses)
        return rest

    def _count_answered(self, first_id: int, count: int) -> SendRun:
        run, transfers = self._runs[first_id], self.connection.transfers
        transfers.answered_until = max(transfers.answered_until, run.sent_at)
        run.unanswered -= count
        if not run.unanswered:
            del self._runs[first_id]
            self.connection.forget(first_id)
        return run

    def _detach(self, run: SendRun, request_id: int) -> ResponseHandler:
        first_id, _client_id, data = self._originals.pop(request_id)
        (request,) = Framer().feed(data)
        return run.detach(request_id - first_id, request)
