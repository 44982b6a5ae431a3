"""Forwards writes to the leader while this member may not write.

Clients cache a route for up to 30 seconds, so they keep sending to the old address after the leader
changes. A follower forwards such a request to the leader unchanged, and returns the leader's
response. If there is no leader, the request waits up to `forward_wait_ms` and is then rejected with
a code that makes every client retry. An isolated member rejects the request immediately, so that
clients can try another member without delay.

Invariants:

- A forwarded request carries the name of the member that forwarded it, and is never forwarded
  again.
- A request is sent a second time only if the first leader definitely did not execute it. Either the
  request was never written to the connection, or the leader responded with SERVICE_NOT_AVAILABLE.
  Members use that code only for definite rejections. As an exception, a send request is also
  repeated if the next leader would deduplicate it. This exception helps the Go client and ordered
  producers, which do not retry automatically.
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
- For the same reason, a write that has waited through a freeze of this member is refused.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from math import inf
from typing import Any, Final, Never, Protocol, cast

import trio
from attrs import define, field, frozen
from msgspec.structs import replace

from dledger_py.access.forwarding import FORWARDED_BY, forwarded_fields
from dledger_py.actors import Inbox, SharedNursery
from dledger_py.broker.dialer import Dialer
from dledger_py.broker.errors import NoLeader, OutcomeUnknown, TooBusy
from dledger_py.broker.leadership.forwarding_order import ConnectionOrder, ForwardedWrite
from dledger_py.broker.leadership.uncertain_writer import UncertainWriter
from dledger_py.client.errors import (
    ClientClosed,
    ClientError,
    ConnectionLost,
    Indefinite,
    Unreachable,
)
from dledger_py.client.transport.connection import Connection
from dledger_py.ledger.config import split_address
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import RoleView
from dledger_py.limits import ReachedLimits, Usage
from dledger_py.remoting.router import (
    DeferredResponse,
    RequestContext,
    Response,
    ResponseWriter,
    refusal,
)
from dledger_py.remoting.stale_input import StaleRequest
from dledger_py.remoting.wire import progress
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, PERMANENT_FIELD, ResponseCode
from dledger_py.remoting.wire.frame import Frame, render_fields
from dledger_py.runtime.freezes import FreezeWatch

PENDING_MAX: Final = 10_000  # Requests that are forwarded or waiting.
# This equals the server's memory limit for incomplete frames.
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
WINDOW_BYTES: Final = 16 * 1024 * 1024  # A quarter of what the leader accepts from a connection.
RESPONSE_TIMEOUT_S: Final = 3.0  # The clients' send timeout. A slow transfer extends it.
# How long to wait for a deposed leader. It normally responds to all pending requests immediately.
DEPOSED_GRACE_S: Final = 0.05
DIAL_TIMEOUT_S: Final = 0.5  # The minimum time allowed for connecting to the leader.
RECONNECT_DELAY_S: Final = (
    0.05  # The pause after the leader was unreachable or rejected the request.
)
ORDERING_TIMEOUT_S: Final = (
    1.5  # The minimum time that a write waits for earlier writes on its connection.
)


@frozen(kw_only=True)
class LeadershipStatistics:
    """Counts of pending requests, and of requests forwarded or rejected since startup."""

    forwarded: int
    refused: int
    pending: int


class LocalMember(Protocol):
    """A subset of `BrokerContext`, for components that cannot import that class."""

    @property
    def ledger(self) -> Ledger: ...
    @property
    def limits(self) -> ReachedLimits: ...
    def owner_of(self, context: RequestContext, *, topic: str) -> str: ...
    def view(self) -> RoleView: ...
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
    on_forwarding_ended: Callable[[], None] = field(default=lambda: None, init=False)
    """Called on an elected member once `in_flight` is zero, which may make the member ready."""
    _changed: trio.Event = field(factory=trio.Event)
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)
    _connections: dict[str, Connection] = field(factory=dict)
    _dial_locks: dict[str, trio.Lock] = field(factory=dict)
    # The member that each request in flight was sent to.
    _leader_calls: dict[trio.CancelScope, str] = field(factory=dict)
    _orders: dict[int, ConnectionOrder] = field(factory=dict)  # By client connection id.
    _unstarted_writes: deque[ForwardedWrite] = field(factory=deque)
    _numbers: Iterator[int] = field(factory=count)
    _pending: Usage[str] = field(factory=Usage)
    _pending_bytes: Usage[str] = field(factory=Usage)
    _sent_bytes: Usage[str] = field(factory=Usage)
    _window_opened: dict[str, trio.Event] = field(factory=dict)  # By owner.
    _forwarded: int = 0  # This also numbers the attempts.
    _last_answered_attempt: int = 0
    _refused: int = 0

    @property
    def is_relaying(self) -> bool:
        """Whether a client is waiting for a forwarded write."""
        return bool(self._orders)

    def is_relaying_slowly(self) -> bool:
        """Check whether forwarded writes are waiting for a slow transfer that makes progress."""
        recently = trio.current_time() - 2 * progress.INTERVAL_S
        return self.in_flight > 0 and any(
            connection.transfers.progress_at > recently for connection in self._connections.values()
        )

    def relay(self, context: RequestContext, *, repeatable: bool = False) -> DeferredResponse[Any]:
        """Forward a request to the leader, and return the client's deferred response.

        `repeatable` means that executing the request a second time has no further effect.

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
        write = ForwardedWrite(
            context=context,
            deferred=context.deferred(),
            owner=owner,
            repeatable=repeatable,
            freezes_before=self.freezes.count,
            received_at=trio.current_time(),
            number=next(self._numbers),
        )
        self._pending.add(owner)
        self._pending_bytes.add(owner, size)
        if context.connection.id not in self._orders:
            self._orders[context.connection.id] = ConnectionOrder()
        self._orders[context.connection.id].add(write)
        self._unstarted_writes.append(write)
        self._nursery.current.start_soon(self._forward_next)
        return write.deferred

    def serve_waiting(self) -> None:
        """Handle the queued writes once this member has been elected.

        These writes were waiting for a leader, so they are handled before any newer ones.
        """
        for order in list(self._orders.values()):
            for write in order.unsent():
                if self.leads and not write.has_ended:
                    self._serve_locally(write, order)

    def _serve_locally(self, write: ForwardedWrite, order: ConnectionOrder) -> None:
        self._end(write, order)
        connection = write.context.connection
        if write.may_be_stored:
            connection = cast(ResponseWriter, UncertainWriter(connection))
        if rejection := self._rejection_if_outdated(write):
            write.deferred.respond(self._give_up(write, rejection))
        elif not write.deferred.abandoned:
            self.broker.redispatch(connection, write.context.frame)

    def _rejection_if_outdated(self, write: ForwardedWrite) -> Response[Any] | None:
        """Return a rejection if executing the write now could undo a later one."""
        self.freezes.check()
        if write.freezes_before != self.freezes.count:
            return refusal(StaleRequest())
        if write.is_overtaken:
            return refusal(NoLeader("the leader rejected this request, but not a later one"))
        return None

    def discard_unsent(self) -> None:
        """Keep the requests that are in this member's send buffers from reaching other members."""
        for connection in self._connections.values():
            connection.abort_if_unsent(f"member {self.node} was frozen")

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
                connection = await self._connection(member)
            if connection is None:
                return None
            return await connection.call_frame(self._forwarded_frame(context), timeout_s=timeout_s)
        except (Unreachable, Indefinite, ClientClosed):
            return None

    def role_changed(self) -> None:
        """Wake the waiting requests. Call this immediately when the role or the leader changes."""
        view = self.broker.view()
        self._changed.set()
        self._changed = trio.Event()
        for order in self._orders.values():
            order.leader_changed()
        leader = view.leader
        for scope, member in self._leader_calls.items():
            if member == leader:
                scope.deadline = inf
            else:
                scope.deadline = min(scope.deadline, trio.current_time() + DEPOSED_GRACE_S)

    def statistics(self) -> LeadershipStatistics:
        return LeadershipStatistics(
            forwarded=self._forwarded, refused=self._refused, pending=self._pending.total
        )

    async def run(self, inbox: Inbox[Never]) -> None:
        """Forward requests until the actor is stopped."""
        async with self._nursery.open() as nursery:
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()

    async def _forward_next(self) -> None:
        """Forward the oldest write that no other task is forwarding.

        The write is not passed as an argument, because Trio may start tasks in any order.
        """
        write = self._unstarted_writes.popleft()
        connection_id = write.context.connection.id
        try:
            response = await self._forward(write)
        finally:
            if not write.has_ended:
                self._end(write, self._orders[connection_id])
        if response is not None:
            write.deferred.respond(response)
            self._check_forwarding_ended()
            self.broker.flush()

    def _check_forwarding_ended(self) -> None:
        if not (self.in_flight or self.leads) and self.broker.view().leader == self.node:
            self.on_forwarding_ended()

    def _end(self, write: ForwardedWrite, order: ConnectionOrder) -> None:
        self.in_flight -= write.is_in_flight
        order.end(write)
        self._pending.add(write.owner, -1)
        self._pending_bytes.add(write.owner, -write.context.frame.size)
        if order.is_empty:
            del self._orders[write.context.connection.id]

    async def _forward(self, write: ForwardedWrite) -> Response[Any] | None:
        """Forward a write, retrying where that is safe, and return the response for the client.

        Return None if the client has disconnected, or if this member became the leader and handled
        the write itself.
        """
        deadline = write.received_at + self.wait_ms / 1000
        rejection: Response[Any] = refusal(NoLeader())
        while write.is_open():
            order = self._orders[write.context.connection.id]
            with trio.move_on_at(
                max(deadline, write.received_at + ORDERING_TIMEOUT_S)
            ) as turn_scope:
                await order.wait_turn(write)
                while write.is_open() and self._sent_bytes.of(write.owner) >= WINDOW_BYTES:
                    await self._window_opened.setdefault(write.owner, trio.Event()).wait()
                    await order.wait_turn(write)
            if not write.is_open():
                break
            if outdated := self._rejection_if_outdated(write):
                return self._give_up(write, outdated)
            role_change, leader = self._changed, self.broker.view().leader
            if turn_scope.cancelled_caught and self._sent_bytes.of(write.owner) >= WINDOW_BYTES:
                self.broker.limits.record("forwarded_requests", write.owner)
                return self._give_up(write, refusal(TooBusy()))
            is_alone = leader is None and self.broker.ledger.alone
            if turn_scope.cancelled_caught or is_alone:
                return self._give_up(write, rejection)
            if self.leads:
                self._serve_locally(write, order)
                break
            pause_until = deadline
            if leader is not None and leader != self.node:
                connection = self._connections.get(leader)
                if connection is not None and not (connection.closed or connection.is_congested):
                    response = await self._send_to_leader(connection, leader, write, order)
                    if write.was_rejected:
                        rejection = response
                    elif write.repeatable and _is_outcome_unknown(response):
                        write.may_be_stored = True
                        deadline = write.received_at + RESPONSE_TIMEOUT_S - DEPOSED_GRACE_S
                    else:
                        return _account_for_unknown_outcome(write, response)
                elif await self._wait_connection(leader, write, deadline):
                    continue  # The leader or the next write may have changed meanwhile.
                pause_until = min(trio.current_time() + RECONNECT_DELAY_S, deadline)
            if write.has_ended:
                break
            self.in_flight -= write.is_in_flight
            order.requeue(write)
            self._check_forwarding_ended()
            with trio.move_on_at(pause_until):
                await role_change.wait()
            if trio.current_time() >= deadline and write.is_open():
                return self._give_up(write, rejection)
        return None

    def _give_up(self, write: ForwardedWrite, rejection: Response[Any]) -> Response[Any]:
        self._refused += 1
        return _account_for_unknown_outcome(write, rejection)

    async def _wait_connection(self, leader: str, write: ForwardedWrite, deadline: float) -> bool:
        """Wait until the connection to the leader can accept a write, and return whether it can.

        Writes that waited for capacity inside `call_frame` would continue in any order.
        """
        with self._cancel_if_deposed(leader), suppress(ClientError):
            with trio.move_on_at(max(deadline, write.received_at + DIAL_TIMEOUT_S)):
                connection = await self._connection(leader)
                await connection.wait_capacity(RESPONSE_TIMEOUT_S)
                return not connection.closed
        return False

    async def _send_to_leader(
        self, connection: Connection, leader: str, write: ForwardedWrite, order: ConnectionOrder
    ) -> Response[Any]:
        """Send a write to the leader, set `write.was_rejected`, and return the response."""
        self._forwarded += 1
        self.in_flight += 1
        write.was_rejected = False
        order.mark_sent(write)
        remaining_s = max(
            write.received_at + RESPONSE_TIMEOUT_S - trio.current_time(), DEPOSED_GRACE_S
        )
        reply, size_bytes, attempt = None, write.context.frame.size, self._forwarded
        self._sent_bytes.add(write.owner, size_bytes)
        try:
            with self._cancel_if_deposed(leader):
                reply = await connection.call_frame(
                    self._forwarded_frame(write.context), timeout_s=remaining_s
                )
        except (Indefinite, ClientClosed):  # The request may already have been written.
            pass
        finally:
            self._sent_bytes.add(write.owner, -size_bytes)
            if (opened := self._window_opened.pop(write.owner, None)) is not None:
                opened.set()
        if reply is None:
            if self._last_answered_attempt < attempt or self.broker.view().leader != leader:
                connection.abort(lambda: ConnectionLost(f"{leader} did not respond"))
            return refusal(OutcomeUnknown())
        self._last_answered_attempt = max(self._last_answered_attempt, attempt)
        write.was_rejected = (
            reply.code == ResponseCode.SERVICE_NOT_AVAILABLE and PERMANENT_FIELD not in reply.fields
        )
        return Response(
            body=reply.body,
            code=reply.code,
            remark=reply.remark,
            rendered=render_fields(reply.fields),
        )

    def _forwarded_frame(self, context: RequestContext) -> Frame:
        """Copy the request, adding this member's name and the client's address."""
        host, port = context.connection.remote[:2]
        fields = forwarded_fields(
            context.frame.fields, member=self.node, client=f"{host}:{port}", keys=self.dialer.keys
        )
        return replace(context.frame, fields=fields, flag=0)

    @contextmanager
    def _cancel_if_deposed(self, member: str) -> Iterator[None]:
        """Cancel the block `DEPOSED_GRACE_S` after `member` stops being the leader."""
        with trio.CancelScope() as scope:
            self._leader_calls[scope] = member
            try:
                yield
            finally:
                del self._leader_calls[scope]

    async def _connection(self, member: str) -> Connection:
        """Return the connection to a member, opening it if necessary.

        **Raises** Unreachable if the connection cannot be opened.
        """
        async with self._dial_locks.setdefault(member, trio.Lock()):
            if self._nursery.current is None:
                raise Unreachable(member, "this member is stopping")
            connection = self._connections.get(member)
            if connection is None or connection.closed:
                connection = await self._nursery.current.start(self._keep_connection, member)
                self._connections[member] = connection
            return connection

    async def _keep_connection(self, member: str, task_status: trio.TaskStatus[Connection]) -> None:
        address = self.broker.client_address_of(member)
        if address is None:
            raise Unreachable(member, "its client address is not known yet")
        host, port = split_address(address, owner=member)
        async with self.dialer.open_for_clients(host, port) as connection:
            connection.before_write = self.freezes.check
            task_status.started(connection)
            await connection.wait_closed()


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
