"""Forwards writes to the leader while this member may not write.

Clients cache a route for up to 30 seconds, so they keep sending to the old address after the leader
changes. A follower forwards such a request to the leader unchanged, and returns the leader's
response. If there is no leader, the request waits up to `forward_wait_ms` and is then rejected with
a code that makes every client retry. An isolated member rejects the request immediately, so that
clients can try another member without delay.

A write that can be sent immediately needs no task. A client connection has one task while any of
its writes have to wait.

Invariants:

- A forwarded request carries the name of the member that forwarded it, and is never forwarded
  again.
- A request is sent a second time only if the first leader definitely did not execute it. Either the
  request was never written to the connection, or the leader responded with SERVICE_NOT_AVAILABLE.
  Members use that code only for definite rejections. As an exception, a send request is also
  repeated if the next leader looks for duplicates. This exception helps the Go client and ordered
  producers, which do not retry automatically. The C++ client's send-backs are repeated too.
- During a handover, writes wait for the next leader, as they do during an election.
- One owner has at most `WINDOW_BYTES` in flight to the leader, so that it cannot congest the
  connection that all owners share.
- The writes on one connection keep their order (`forwarding_order`). An elected member is not ready
  while it has writes in flight to an earlier leader, and then handles its queued writes first.
- If the outcome of a request is unknown, the client is told so promptly. A deposed leader has
  `DEPOSED_GRACE_S` to respond. After that, the connection is aborted, and any requests still in
  transit are discarded. This matters because the client retries elsewhere, and a late write could
  undo newer ones. A write times out alone only if the leader has responded to a later one, which
  shows that the write is not in transit.
- For the same reason, a write that has waited through a freeze of this member is refused if it
  `can_be_outdated`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Any, Final, Never, Protocol, cast

import trio
from attrs import define, field
from msgspec.structs import replace

from dledger_py import native
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.forwarding import FORWARDED_BY, forwarded_fields
from dledger_py.actors import Inbox, SharedNursery
from dledger_py.broker.dialer import Dialer
from dledger_py.broker.errors import IllegalMessage, NoLeader, OutcomeUnknown, TooBusy
from dledger_py.broker.leadership.forwarding_order import ConnectionOrder, ForwardedWrite
from dledger_py.broker.leadership.links import RUN_BYTES_MAX, RUN_SENDS_MAX, Link, SendRun
from dledger_py.broker.leadership.uncertain_writer import UncertainWriter
from dledger_py.broker.owners import owner_name
from dledger_py.client.errors import ClientClosed, ClientError, Indefinite, Unreachable
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import RoleView
from dledger_py.limits import ReachedLimits, Usage
from dledger_py.native.interface import PublisherSecret
from dledger_py.remoting.router import (
    DeferredResponse,
    RequestContext,
    Response,
    ResponseWriter,
    refusal,
)
from dledger_py.remoting.stale_input import StaleRequest, can_be_outdated
from dledger_py.remoting.wire import progress
from dledger_py.remoting.wire.codes import (
    OUTCOME_UNKNOWN,
    PERMANENT_FIELD,
    RequestCode,
    ResponseCode,
)
from dledger_py.remoting.wire.frame import (
    FRAME_SIZE_MAX,
    WAS_ONE_WAY,
    Frame,
    encode_frame,
    render_fields,
)
from dledger_py.runtime.freezes import FreezeWatch

PENDING_MAX: Final = 10_000  # Requests that are forwarded or waiting.
# This equals the server's memory limit for incomplete frames.
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
WINDOW_BYTES: Final = 16 * 1024 * 1024  # A quarter of what the leader accepts from a connection.
RESPONSE_TIMEOUT_S: Final = 3.0  # The clients' send timeout. A slow transfer extends it.
# How long to wait for a deposed leader. It normally responds to all pending requests immediately.
DEPOSED_GRACE_S: Final = 0.05
DIAL_TIMEOUT_S: Final = 0.5  # The minimum time allowed for connecting to the leader.
RECONNECT_DELAY_S: Final = 0.05
"""The pause after the leader was unreachable or rejected the request."""
ORDERING_TIMEOUT_S: Final = 1.5
"""The minimum time that a write waits for earlier writes on its connection."""
STEPS_MAX: Final = 256  # How many waiting writes of a connection are handled before others run.


class LocalMember(Protocol):
    """A subset of `BrokerContext`, for components that cannot import that class."""

    @property
    def ledger(self) -> Ledger: ...
    @property
    def limits(self) -> ReachedLimits: ...
    def owner_of(self, context: RequestContext, *, topic: str) -> str: ...
    def view(self) -> RoleView: ...
    def no_leader_error(self) -> NoLeader: ...
    def client_address_of(self, node: str) -> str | None: ...
    def redispatch(self, connection: ResponseWriter, frame: Frame) -> None: ...
    def flush(self) -> None: ...
    def flush_now(self) -> None: ...


@define(eq=False)
class Forwarder:
    """Forwards requests to other members. The subclass `Leadership` maintains `leads`.

    This class is an actor because it owns the connections to those members.
    """

    node: str
    broker: LocalMember
    wait_ms: int
    freezes: FreezeWatch
    dialer: Dialer = field(factory=Dialer)
    leads: bool = field(default=False, init=False)
    """Whether this member may write: it is the leader and has applied all earlier entries."""
    in_flight: int = field(default=0, init=False)
    """The number of forwarded writes that are waiting for a response."""
    forwarded_count: int = field(default=0, init=False)
    """The number of writes forwarded since startup. This also numbers the attempts."""
    on_forwarding_ended: Callable[[], None] = field(default=lambda: None, init=False)
    """Called on an elected member once `in_flight` is zero, which may make the member ready."""
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)
    _links: dict[str, Link] = field(factory=dict)
    _dial_locks: dict[str, trio.Lock] = field(factory=dict)
    # The scopes that end once a member has stopped being the leader.
    _leader_scopes: dict[trio.CancelScope, str] = field(factory=dict)
    _orders: dict[int, ConnectionOrder] = field(factory=dict)  # By client connection id.
    _pending: Usage[str] = field(factory=Usage)
    _pending_bytes: Usage[str] = field(factory=Usage)
    _sent_bytes: Usage[str] = field(factory=Usage)
    _window_waiters: dict[str, dict[ConnectionOrder, None]] = field(factory=dict)  # By owner.

    @property
    def is_relaying(self) -> bool:
        """Whether a client is waiting for a forwarded write."""
        return bool(self._orders)

    def is_relaying_slowly(self) -> bool:
        """Check whether forwarded writes are waiting for a slow transfer that makes progress."""
        recently = trio.current_time() - 2 * progress.INTERVAL_S
        return self.in_flight > 0 and any(
            link.connection.transfers.progress_at > recently for link in self._links.values()
        )

    def relay(self, context: RequestContext, *, repeatable: bool = False) -> DeferredResponse[Any]:
        """Forward a request to the leader, and return the client's deferred response.

        `repeatable` means that executing the request a second time is harmless.

        **Raises** NoLeader if another member has already forwarded the request, and TooBusy if its
        owner has too many requests in progress.
        """
        if FORWARDED_BY in context.frame.fields:
            raise NoLeader(f"member {self.node} is not the leader")
        if self._nursery.current is None:
            raise TooBusy
        size, fields = context.frame.size, context.frame.fields
        # The compact header of a send calls the topic "b".
        owner = self.broker.owner_of(context, topic=fields.get("topic") or fields.get("b", ""))
        if not (
            self._pending.has_room(PENDING_MAX, owner)
            and self._pending_bytes.has_room(PENDING_BYTES_MAX, owner, size)
        ):
            self.broker.limits.record("forwarded_requests", owner)
            raise TooBusy
        order, now = self._order_of(context.connection), trio.current_time()
        write = ForwardedWrite(
            context=context,
            deferred=context.deferred(),
            order=order,
            owner=owner,
            repeatable=repeatable,
            freezes_before=self.freezes.count,
            received_at=now,
            waits_until=now + self.wait_ms / 1000,
            number=order.take_number(),
        )
        self._count_pending(owner, 1, size)
        order.unsent.append(write)
        if not (order.unsent[0] is write and self._has_turn(write) and self._try_send(write)):
            self._drain_soon(order)
        return write.deferred

    def relay_sends(
        self,
        connection: ResponseWriter,
        received: memoryview,
        requests_max: int,
        publisher_secret: PublisherSecret | None,
        is_repeatable: Callable[[Frame], bool],
    ) -> tuple[int, int]:
        """Forward the leading sends that `relay` would send immediately, as runs (see `links`).

        This has the contract of `BulkHandler.try_handle_bulk`. If `publisher_secret` is given, it
        also does the guard's work.
        """
        compiled, order = native.compiled, self._orders.get(connection.id)
        if not compiled or (order is not None and not order.may_send_run):
            return 0, 0
        # Within these totals, no owner's share matters.
        requests_max = min(requests_max, PENDING_MAX - self._pending.total, RUN_SENDS_MAX)
        room_bytes = min(
            PENDING_BYTES_MAX - self._pending_bytes.total, WINDOW_BYTES - self._sent_bytes.total
        )
        received = received[: max(0, min(room_bytes, RUN_BYTES_MAX))]
        requests = used_bytes = 0
        while used_bytes < len(received) and (link := self._link_with_room()):
            copied = compiled.forward_sends(
                received[used_bytes:],
                connection,
                requests_max - requests,
                link.next_id,
                self.node,
                _address_of(connection),
                publisher_secret,
                self.dialer.keys.forwarding_secrets if self.dialer.keys else (),
            )
            if copied is None:
                break
            size_bytes, user, topic, copies, originals = copied
            order, owner = self._order_of(connection), owner_name(user, "topic", topic)
            count = len(copies)
            self._count_pending(owner, count, size_bytes)
            run = _Run(
                link=link,
                ids=range(link.next_id, link.next_id + count),
                unanswered=count,
                forwarder=self,
                connection=connection,
                order=order,
                owner=owner,
                is_repeatable=is_repeatable,
                freezes_before=self.freezes.count,
                first_number=order.mark_run_sent(count),
                first_attempt=self._count_sent(link, owner, count, size_bytes),
            )
            link.start_run(run, copies, originals, RESPONSE_TIMEOUT_S)
            requests += count
            used_bytes += size_bytes
        return requests, used_bytes

    def serve_waiting(self) -> None:
        """Handle the queued writes once this member has been elected.

        These writes were waiting for a leader, so they are handled before any newer ones.
        """
        for order in list(self._orders.values()):
            while self.leads and order.unsent:
                self._serve_locally(order.unsent[0])

    def _serve_locally(self, write: ForwardedWrite) -> None:
        if rejection := self._rejection_if_outdated(write):
            self._give_up(write, rejection)
            return
        self._end(write)
        connection = write.context.connection
        if write.may_be_stored:
            connection = cast(ResponseWriter, UncertainWriter(connection))
        if not _is_abandoned(write):
            self.broker.redispatch(connection, write.context.frame)

    def _rejection_if_outdated(self, write: ForwardedWrite) -> Response[Any] | None:
        """Return a rejection if executing the write now could undo a later one."""
        self.freezes.check()
        if not can_be_outdated(write.context.frame.code):
            return None
        if write.freezes_before != self.freezes.count:
            return refusal(StaleRequest())
        if write.is_overtaken:
            return refusal(NoLeader("the leader rejected this request, but not a later one"))
        return None

    def discard_unsent(self) -> None:
        """Keep the requests that are in this member's send buffers from reaching other members."""
        for link in self._links.values():
            link.connection.abort_if_unsent(f"member {self.node} was frozen")

    async def relay_to_member(
        self, member: str, context: RequestContext, timeout_s: float
    ) -> Frame | None:
        """Forward a request to a specific member, which need not be the leader.

        Return the response, or None if the member is unreachable or does not respond in time. Even
        if the result is None, the member may have executed the request.
        """
        if self._nursery.current is None:
            return None
        connection = None
        try:
            with trio.move_on_after(DIAL_TIMEOUT_S):
                connection = (await self._link(member)).connection
            if connection is None:
                return None
            frame = _forwarded_frame(context, self.node, self.dialer.keys)
            return await connection.call_frame(frame, timeout_s=timeout_s)
        except Unreachable, Indefinite, ClientClosed:
            return None

    def role_changed(self) -> None:
        """Wake the waiting requests. Call this immediately when the role or the leader changes."""
        for order in self._orders.values():
            order.leader_changed()
        leader = self.broker.view().leader
        for scope, member in self._leader_scopes.items():
            if member == leader:
                scope.deadline = inf
            else:
                scope.deadline = min(scope.deadline, trio.current_time() + DEPOSED_GRACE_S)

    async def run(self, inbox: Inbox[Never]) -> None:
        """Forward requests until the actor is stopped."""
        async with self._nursery.open() as nursery:
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()

    # --- writes that have to wait -----------------------------------------------------------------

    def _drain_soon(self, order: ConnectionOrder) -> None:
        assert self._nursery.current is not None
        if not order.has_task:
            order.has_task = True
            self._nursery.current.start_soon(self._drain, order)

    async def _drain(self, order: ConnectionOrder) -> None:
        """Work on the oldest unsent write of a connection, until none is left."""
        steps = 0
        try:
            while order.unsent:
                await self._advance(order.unsent[0])
                if (steps := steps + 1) % STEPS_MAX == 0:
                    await trio.lowlevel.checkpoint()
        finally:
            order.has_task = False
            while order.unsent:  # The actor is stopping.
                self._end(order.unsent[0])

    async def _advance(self, write: ForwardedWrite) -> None:
        """Send, serve or refuse the write, or wait until that may have become possible."""
        now, leader, order = trio.current_time(), self.broker.view().leader, write.order
        if _is_abandoned(write):
            self._end(write)
        elif leader == write.failed_member and now >= write.waits_until:
            self._give_up(write)
        elif leader == write.failed_member and now < write.retry_at:
            await self._wait(order, write.retry_at)
        elif not self._has_turn(write):
            if self._is_window_full(write.owner):
                self._window_waiters.setdefault(write.owner, {})[order] = None
            await self._wait(order, inf)
        elif self.leads:
            self._serve_locally(write)
        elif outdated := self._rejection_if_outdated(write):
            self._give_up(write, outdated)
        elif leader is None or leader == self.node:
            if now >= write.waits_until or (leader is None and self.broker.ledger.alone):
                self._give_up(write)
            else:
                await self._wait(order, write.waits_until)
        elif not self._try_send(write):
            if not await self._wait_link(leader, write):
                _postpone(write, leader)
            self._refuse_overdue(order)

    def _has_turn(self, oldest: ForwardedWrite) -> bool:
        return oldest.order.may_send and not self._is_window_full(oldest.owner)

    def _is_window_full(self, owner: str) -> bool:
        return self._sent_bytes.of(owner) >= WINDOW_BYTES

    async def _wait(self, order: ConnectionOrder, until: float) -> None:
        with trio.move_on_at(min(until, *map(_overdue_at, order.unsent))):
            await order.wait_changed()
        self._refuse_overdue(order)

    def _refuse_overdue(self, order: ConnectionOrder) -> None:
        now = trio.current_time()
        for write in [write for write in order.unsent if now >= _overdue_at(write)]:
            if self._is_window_full(write.owner):
                self.broker.limits.record("forwarded_requests", write.owner)
                write.rejection = refusal(TooBusy())
            self._give_up(write)

    async def _wait_link(self, leader: str, write: ForwardedWrite) -> bool:
        """Wait until the link to the leader can accept a write, and return whether it can."""
        with self._cancel_if_deposed(leader), suppress(ClientError):
            with trio.move_on_at(max(write.waits_until, write.received_at + DIAL_TIMEOUT_S)):
                connection = (await self._link(leader)).connection
                await connection.wait_capacity(RESPONSE_TIMEOUT_S)
                return not connection.closed
        return False

    def _give_up(self, write: ForwardedWrite, rejection: Response[Any] | None = None) -> None:
        self._respond(write, rejection or write.rejection or refusal(self.broker.no_leader_error()))

    # --- attempts ---------------------------------------------------------------------------------

    def _link_with_room(self) -> Link | None:
        """Return the link to the leader, if it can accept a write immediately."""
        link = self._links.get(self.broker.view().leader or "")
        return None if not link or link.connection.closed or link.connection.is_congested else link

    def _try_send(self, write: ForwardedWrite) -> bool:
        """Send or refuse a write whose turn it is, unless it has to wait for the link."""
        if (link := self._link_with_room()) is None:
            return False
        opaque = link.connection.next_opaque()
        data = encode_frame(_forwarded_frame(write.context, self.node, self.dialer.keys, opaque))
        if len(data) > FRAME_SIZE_MAX:  # The leader would close the link, which all clients share.
            reason = f"the request is too large ({len(data)} bytes, maximum {FRAME_SIZE_MAX})"
            self._give_up(write, refusal(IllegalMessage(reason)))
            return True
        write.order.mark_sent(write)
        number = self._count_sent(link, write.owner, 1, write.context.frame.size)
        remaining_s = write.received_at + RESPONSE_TIMEOUT_S - trio.current_time()
        attempt = _Attempt(self, link, write, number)
        return link.connection.try_start(opaque, data, max(remaining_s, DEPOSED_GRACE_S), attempt)

    def _attempt_answered(self, attempt: _Attempt, reply: Frame) -> None:
        attempt.link.last_answered = max(attempt.link.last_answered, attempt.number)
        attempt.write.was_rejected = (
            reply.code == ResponseCode.SERVICE_NOT_AVAILABLE and PERMANENT_FIELD not in reply.fields
        )
        fields = render_fields(reply.fields)
        self._end_attempt(
            attempt,
            Response(body=reply.body, code=reply.code, remark=reply.remark, rendered=fields),
        )

    def _attempt_failed(self, attempt: _Attempt) -> None:
        """Handle a timeout or a lost connection in a task, which may then abort the connection."""

        async def handle() -> None:
            link = attempt.link
            if link.last_answered < attempt.number or self.broker.view().leader != link.member:
                link.abort()
            self._end_attempt(attempt, refusal(OutcomeUnknown()))
            self._after_responses()

        if self._nursery.current is None:
            self._end_attempt(attempt, refusal(OutcomeUnknown()))
        else:
            self._nursery.current.start_soon(handle)

    def _end_attempt(self, attempt: _Attempt, response: Response[Any]) -> None:
        """Pass the response on to the client, or queue the write again if that is safe."""
        write = attempt.write
        self._count_returned(attempt.link, write.owner, 1, write.context.frame.size)
        if self._nursery.current is None:  # The server has stopped before this actor.
            self._end(write)
            return
        if write.was_rejected:
            write.rejection = response
        elif write.repeatable and _is_outcome_unknown(response):
            write.may_be_stored = True
            write.waits_until = write.received_at + RESPONSE_TIMEOUT_S - DEPOSED_GRACE_S
        else:
            self._respond(write, response)
            return
        _postpone(write, attempt.link.member)
        write.order.requeue(write)
        self._drain_soon(write.order)

    def _after_responses(self) -> None:
        if not (self.in_flight or self.leads) and self.broker.view().leader == self.node:
            self.on_forwarding_ended()
        self.broker.flush()

    # --- accounting -------------------------------------------------------------------------------

    def _order_of(self, connection: ResponseWriter) -> ConnectionOrder:
        if (order := self._orders.get(connection.id)) is None:
            order = self._orders[connection.id] = ConnectionOrder(connection.id)
        return order

    def _count_pending(self, owner: str, count: int, size_bytes: int) -> None:
        self._pending.add(owner, count)
        self._pending_bytes.add(owner, size_bytes)

    def _count_sent(self, link: Link, owner: str, count: int, size_bytes: int) -> int:
        """Count writes that are being sent, and return the number of the first attempt."""
        self.in_flight += count
        link.in_flight += count
        self._sent_bytes.add(owner, size_bytes)
        self.forwarded_count += count
        return self.forwarded_count - count + 1

    def _count_returned(self, link: Link, owner: str, count: int, size_bytes: int) -> None:
        self.in_flight -= count
        link.in_flight -= count
        self._sent_bytes.add(owner, -size_bytes)
        for order in self._window_waiters.pop(owner, ()):
            order.wake()

    def _count_ended(self, order: ConnectionOrder, owner: str, count: int, size_bytes: int) -> None:
        self._count_pending(owner, -count, -size_bytes)
        if order.is_empty:
            del self._orders[order.connection_id]

    def _end(self, write: ForwardedWrite) -> None:
        write.order.end(write)
        self._count_ended(write.order, write.owner, 1, write.context.frame.size)

    def _respond(self, write: ForwardedWrite, response: Response[Any]) -> None:
        self._end(write)
        write.deferred.respond(_account_for_unknown_outcome(write, response))

    # --- links ------------------------------------------------------------------------------------

    @contextmanager
    def _cancel_if_deposed(self, member: str) -> Iterator[None]:
        """Cancel the block `DEPOSED_GRACE_S` after `member` stops being the leader."""
        with trio.CancelScope() as scope:
            self._leader_scopes[scope] = member
            try:
                yield
            finally:
                del self._leader_scopes[scope]

    async def _link(self, member: str) -> Link:
        """Return the link to a member, opening it if necessary.

        **Raises** Unreachable if the connection cannot be opened.
        """
        async with self._dial_locks.setdefault(member, trio.Lock()):
            if self._nursery.current is None:
                raise Unreachable(member, "this member is stopping")
            link = self._links.get(member)
            if link is None or link.connection.closed:
                link = await self._nursery.current.start(self._keep_link, member)
                self._links[member] = link
            return link

    async def _keep_link(self, member: str, task_status: trio.TaskStatus[Link]) -> None:
        address = self.broker.client_address_of(member)
        if address is None:
            raise Unreachable(member, "its client address is not known yet")
        async with self.dialer.open_for_clients(address, member) as connection:
            connection.before_write = self.freezes.check
            link = Link(member, connection, self._after_responses)
            task_status.started(link)
            while not connection.closed:
                with self._cancel_if_deposed(member):
                    await connection.wait_closed()
                if link.in_flight:
                    link.abort()


@define(eq=False)
class _Attempt:
    """The `ResponseHandler` of a write in flight."""

    forwarder: Forwarder
    link: Link
    write: ForwardedWrite
    number: int
    sent_at: float = 0.0
    due: float = 0.0
    deadline: float = 0.0

    def set_response(self, frame: Frame) -> None:
        self.forwarder._attempt_answered(self, frame)

    def fail(self, error: Exception) -> None:
        self.forwarder._attempt_failed(self)


@define(eq=False, kw_only=True)
class _Run(SendRun):
    """What the sends of a run would have in common as separate writes."""

    forwarder: Forwarder
    connection: ResponseWriter
    order: ConnectionOrder
    owner: str
    is_repeatable: Callable[[Frame], bool]
    freezes_before: int
    first_number: int
    first_attempt: int

    def succeed(self, last_index: int, count: int, size_bytes: int, responses: bytes) -> None:
        link = self.link
        link.last_answered = max(link.last_answered, self.first_attempt + last_index)
        self.forwarder._count_returned(link, self.owner, count, size_bytes)
        self.order.end_attempts(count, self.first_number + last_index)
        self.forwarder._count_ended(self.order, self.owner, count, size_bytes)
        self.connection.respond_all(count, size_bytes, responses)

    def detach(self, index: int, request: Frame) -> _Attempt:
        context = RequestContext(self.connection, request)
        write = ForwardedWrite(
            context=context,
            deferred=context.deferred(),
            order=self.order,
            owner=self.owner,
            repeatable=self.is_repeatable(request),
            freezes_before=self.freezes_before,
            received_at=self.sent_at,
            waits_until=self.sent_at + self.forwarder.wait_ms / 1000,
            number=self.first_number + index,
            is_in_flight=True,
        )
        return _Attempt(self.forwarder, self.link, write, self.first_attempt + index)


def _postpone(write: ForwardedWrite, failed_member: str) -> None:
    write.failed_member = failed_member
    write.retry_at = min(trio.current_time() + RECONNECT_DELAY_S, write.waits_until)


def _overdue_at(write: ForwardedWrite) -> float:
    """Return when a write stops waiting for its turn."""
    return max(write.waits_until, write.received_at + ORDERING_TIMEOUT_S)


def _is_abandoned(write: ForwardedWrite) -> bool:
    """Check whether the client has disconnected, and may have superseded the write since."""
    return write.deferred.abandoned and can_be_outdated(write.context.frame.code)


def _is_outcome_unknown(response: Response[Any]) -> bool:
    return response.code == OutcomeUnknown.code and OUTCOME_UNKNOWN in (response.remark or "")


def _account_for_unknown_outcome(write: ForwardedWrite, response: Response[Any]) -> Response[Any]:
    """Replace a rejection with `OutcomeUnknown` if an earlier attempt may have stored the write.

    A rejection tells the client that nothing was stored, which would be wrong in that case.
    `UncertainWriter` does the same for a write that this member handles itself.
    """
    if write.may_be_stored and response.code != ResponseCode.SUCCESS:
        return refusal(OutcomeUnknown())
    return response


def _forwarded_frame(
    context: RequestContext, member: str, keys: ClusterKeys | None, opaque: int = 0
) -> Frame:
    """Copy a request, adding the forwarding member's name and the client's address.

    The copy always needs a response. A flag marks a one-way commit, because a new field would break
    the client's signature. Sends are not marked, because the compiled path accepts no flags.
    """
    frame, client = context.frame, _address_of(context.connection)
    fields = forwarded_fields(frame.fields, member=member, client=client, keys=keys)
    is_marked = frame.is_one_way and frame.code == RequestCode.UPDATE_CONSUMER_OFFSET
    return replace(frame, fields=fields, flag=WAS_ONE_WAY if is_marked else 0, opaque=opaque)


def _address_of(connection: ResponseWriter) -> str:
    """Return a client's address in the form that a forwarded request carries."""
    return f"{connection.remote[0]}:{connection.remote[1]}"
