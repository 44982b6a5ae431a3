"""Serves a unary call that needs one broker request, without a task.

A task and its cancel scope would cost more than the rest of a send or an acknowledgement. The
request is sent while the call is being read, and the call is completed while the broker's response
is being read. The connection's own sweep detects a broker that does not respond.

Invariant: only the first attempt is made without a task. If it cannot be made immediately or has to
be repeated, the call continues in a task with the same request to the same broker group.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from dledger_py.grpc.calls import GrpcCall, TasklessCall
from dledger_py.proxy.brokers import Brokers, is_transient
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.connections import Connections
from dledger_py.proxy.methods import Translation, error_response
from dledger_py.proxy.owners import CURRENT_OWNER
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.wire.frame import Frame


class TasklessRequest:
    """A call's broker request. It implements `ResponseHandler` and `Cancellable`."""

    __slots__ = (
        "_brokers",
        "_call",
        "_fields",
        "_owner",
        "_pool",
        "_sent",
        "_translation",
        "deadline",
        "due",
        "sent_at",
    )

    sent_at: float
    due: float
    deadline: float

    def __init__(
        self, brokers: Brokers, call: TasklessCall, caller: Caller, translation: Translation
    ) -> None:
        """Send the request. **Raises** ProxyError if it is too large."""
        self._brokers = brokers
        self._call = call
        self._translation = translation
        broker, code, body = translation.broker, translation.code, translation.body
        self._fields = caller.signed(translation.fields, body)
        self._owner = owner = caller.owner
        pool = brokers.short_requests.acquire(owner, body)
        self._pool: Connections | None = pool
        try:
            self._sent = brokers.try_start(pool, broker, code, self._fields, body, self)
        except ProxyError:
            self._release()
            raise
        if self._sent is None:
            self._release()
            self._continue(
                partial(brokers.exchange, caller, broker, code, translation.fields, body)
            )

    def set_response(self, frame: Frame) -> None:
        self._release()
        if frame.code and is_transient(frame):
            assert self._sent is not None
            self._retry(f"{self._sent[0].address}: {frame.remark}")
            return
        try:
            response = self._response(frame)
        except Exception as error:  # This affects only the call, as it would in a task.
            self._call.fail(error)
        else:
            self._call.complete(response)

    def fail(self, error: Exception) -> None:
        self._release()
        self._retry(str(error))

    def cancel(self) -> None:
        self._release()
        if self._sent is not None:
            connection, opaque = self._sent
            connection.forget(opaque)

    def _release(self) -> None:
        if self._pool is not None:
            self._brokers.short_requests.release(self._owner, self._translation.body, self._pool)
            self._pool = None

    def _retry(self, reason: str) -> None:
        assert self._sent is not None
        brokers, request = self._brokers, self._translation
        error = brokers.record_failure(request.broker, self._sent[0].address, reason)
        arguments = request.broker, request.code, self._fields, request.body
        self._continue(partial(brokers.retry, error, self._call.deadline, *arguments))

    def _continue(self, exchange: Callable[[], Awaitable[Frame]]) -> None:
        async def serve(call: GrpcCall) -> None:
            CURRENT_OWNER.set(self._owner)
            outcome: Frame | ProxyError
            try:
                outcome = await exchange()
            except ProxyError as error:
                outcome = error
            await call.send(self._response(outcome))

        self._call.continue_in_task(serve)

    def _response(self, outcome: Frame | ProxyError) -> bytes:
        try:
            return self._translation.respond(outcome).SerializeToString()
        except ProxyError as error:
            return error_response(self._call, error)
