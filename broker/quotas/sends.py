"""Applies quotas to sends, by delaying them and then by rejecting them.

No response makes Apache's remoting producers pause. They either resend immediately or fail
(`DefaultMQProducerImpl.sendDefaultImpl`). Only a later response can slow them down. A send
that exceeds a quota is therefore charged and held until the quota covers it. If that would take
longer than `QUOTA_WAIT_MS`, the send is rejected, and the rejection is delayed too.

Invariants:
- Only the leader charges a send, so a forwarded send is charged once.
- One user's sends to one topic are stored in their order of arrival, even if the quota changes.
- A send that is rejected here, or that fails the handler's checks, is not charged.
- A send to a retry topic counts against the user's quota, unless `returns` exempts it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import structlog
from attrs import define, field

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.actors import FailStop
from dledger_py.broker.quotas.budgets import Budget, Budgets, longest_wait
from dledger_py.broker.quotas.returns import Returns
from dledger_py.broker.state import names
from dledger_py.remoting.commands.remarks import QUOTA_WAIT_MS
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.router import (
    Connection,
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    ResponseWriter,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import RESPONSE, encode_head
from dledger_py.remoting.wire.message import RECORD_OVERHEAD, MalformedRecord, batch_items

log = structlog.get_logger()

REJECTION_DELAY_MS: Final = 500
"""How long a rejection is delayed. A Java producer's three attempts fit in its 3 s timeout."""

DELAYED_MAX: Final = 4096
DELAYED_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limits on the delayed sends of one connection. Further sends are rejected immediately.

They are a quarter of the server's limits for a connection. A proxy, a follower or a Java process
sends for many producers over one connection, and one of them must not fill it.
"""

_DELAYED_KEY: Final = "sends delayed by quotas"

SendResult = Response[Any] | DeferredResponse[Any]
Store = Callable[[SendMessage, RequestContext], SendResult]

RejectedSend = tuple[int, int]
"""The id (`opaque`) and the size of a request. The compiled code builds these."""


@define(eq=False)
class _Delayed:
    """The delayed sends of one connection."""

    requests: int = 0
    size_bytes: int = 0

    def add(self, requests: int, size_bytes: int) -> None:
        self.requests += requests
        self.size_bytes += size_bytes


class _HeldSend(NamedTuple):
    due_ms: int
    request: SendMessage
    context: RequestContext
    store: Store
    budgets: Sequence[Budget]
    messages: int
    size_bytes: int


class _Rejections(NamedTuple):
    """The encoded responses to sends that were rejected together."""

    due_ms: int
    connection: ResponseWriter
    requests: int
    request_bytes: int
    responses: bytes


@define(eq=False)
class SendThrottle:
    """Decides whether each send is stored immediately, stored later or rejected."""

    _budgets: Budgets
    _returns: Returns
    _on_wait: Callable[[], None]
    held: dict[tuple[str, str], deque[_HeldSend]] = field(factory=dict, init=False)
    """The sends that wait for their quota, keyed by topic and user. No queue is empty."""
    rejections: deque[_Rejections] = field(factory=deque, init=False)

    def admit(
        self, request: SendMessage, context: RequestContext, user: str, store: Store
    ) -> SendResult:
        """Call `store` now or later, or reject the send. `user` is empty if there is none."""
        budgets = self._budgets.for_send(request.topic, user)
        if not (budgets or self.held):
            return store(request, context)
        body = context.frame.body
        if names.is_retry_topic(request.topic):
            size_bytes = charged_bytes(request.topic, request.properties, body, 1)
            if self._returns.exempt_copy(user, request, size_bytes):
                return store(request, context)
            budgets = self._budgets.for_user(user, "send")  # A retry topic has no quota.
        wait_ms, slowest = longest_wait(budgets)
        if slowest is not None and must_reject(wait_ms, context.connection):
            _mark_throttled(context)
            return self._reject_one(slowest, context)
        messages = _count_batch(body) if request.batch else 1
        size_bytes = charged_bytes(request.topic, request.properties, body, messages)
        for budget in budgets:
            budget.charge(messages, size_bytes)
        due_ms = self._budgets.monotonic_ms() + wait_ms
        send = _HeldSend(due_ms, request, context, store, budgets, messages, size_bytes)
        if slowest is not None:
            self._budgets.count_throttled(slowest, "delayed")
        elif (request.topic, user) not in self.held:
            return _store(send)
        _mark_throttled(context)
        self.held.setdefault((request.topic, user), deque()).append(send)
        self._on_wait()
        _delayed(context.connection).add(1, context.frame.size)
        return context.deferred()  # `store` creates the one that is completed.

    def release_due(self, now_ms: float) -> None:
        """Store the sends that are due, and queue the due rejections for the next flush."""
        for key, sends in list(self.held.items()):
            while sends and sends[0].due_ms <= now_ms:
                _release(sends.popleft())
            if not sends:
                self.held.pop(key, None)
        rejections = self.rejections
        while rejections and rejections[0].due_ms <= now_ms:
            _due_ms, connection, requests, request_bytes, responses = rejections.popleft()
            _delayed(connection).add(-requests, -request_bytes)
            connection.respond_all(requests, request_bytes, responses)

    def refuse_held(self, error: Refused) -> None:
        """Respond to all held sends with an error, and refund their charges."""

        def refuse(_request: SendMessage, _context: RequestContext) -> SendResult:
            raise error.with_traceback(None)

        for sends in self.held.values():
            for send in sends:
                _release(send._replace(store=refuse))
        self.held.clear()

    def reject(
        self,
        connection: ResponseWriter,
        budget: Budget,
        sends: Sequence[RejectedSend],
        serialization: int,
    ) -> None:
        """Respond to sends with SYSTEM_BUSY, after a delay unless the connection is full."""
        self._budgets.count_throttled(budget, "rejected", len(sends))
        code, remark = int(ResponseCode.SYSTEM_BUSY), budget.remark
        heads, request_bytes = [], 0
        for opaque, size_bytes in sends:
            heads.append(encode_head(code, RESPONSE, opaque, b"", remark, 0, serialization))
            request_bytes += size_bytes
        responses = len(sends), request_bytes, b"".join(heads)
        if _is_full(connection):
            connection.respond_all(*responses)
        else:
            _delayed(connection).add(len(sends), request_bytes)
            due_ms = budget.refilled_ms + REJECTION_DELAY_MS
            self.rejections.append(_Rejections(due_ms, connection, *responses))
            self._on_wait()

    def _reject_one(self, budget: Budget, context: RequestContext) -> SendResult:
        frame = context.frame
        if frame.is_one_way:
            self._budgets.count_throttled(budget, "rejected")
            return Response(code=ResponseCode.SYSTEM_BUSY)
        self.reject(context.connection, budget, [(frame.opaque, frame.size)], frame.serialization)
        return context.deferred()  # `reject` responds without it.


def charged_bytes(topic: str, properties: str, body: bytes, messages: int) -> int:
    """Return the bytes that a send counts as, which is about the size of its records."""
    overhead_bytes = messages * (RECORD_OVERHEAD + len(topic))
    return len(body) + len(properties.encode()) + overhead_bytes


def must_reject(wait_ms: int, connection: Connection) -> bool:
    """Check whether a send that has to wait this long for its quota is rejected instead."""
    return wait_ms > QUOTA_WAIT_MS or _is_full(connection)


def _mark_throttled(context: RequestContext) -> None:
    """Let the server read the connection less often, unless it belongs to a proxy or a follower."""
    if BORN_HOST not in context.frame.fields:
        context.connection.mark_throttled(1)


def _store(send: _HeldSend) -> SendResult:
    try:
        return send.store(send.request, send.context)
    except Refused:
        for budget in send.budgets:
            budget.charge(-send.messages, -send.size_bytes)
        raise


def _release(send: _HeldSend) -> None:
    """Store a held send, and handle its errors as the server would."""
    context = send.context
    _delayed(context.connection).add(-1, -context.frame.size)
    try:
        result = _store(send)
    except FailStop:
        raise
    except Exception as error:
        if not isinstance(error, Refused):
            log.exception("broker.handler_failed", code=context.frame.code)
        context.deferred().refuse(error)
        return
    if isinstance(result, Response):
        context.deferred().respond(result)


def _delayed(connection: Connection) -> _Delayed:
    delayed: _Delayed | None = connection.attributes.get(_DELAYED_KEY)
    if delayed is None:
        delayed = connection.attributes[_DELAYED_KEY] = _Delayed()
    return delayed


def _is_full(connection: Connection) -> bool:
    delayed = _delayed(connection)
    return delayed.requests >= DELAYED_MAX or delayed.size_bytes >= DELAYED_BYTES_MAX


def _count_batch(body: bytes) -> int:
    try:
        return sum(1 for _item in batch_items(body))
    except MalformedRecord:  # The handler rejects the batch, with the reason.
        return 1
