"""Decides whether this member may write, and forwards writes to the leader if it may not.

Clients keep a route for up to 30 seconds, so after a change of leader they still send to the old
address. A follower forwards such a request to the leader as it came, and returns the answer.
Without a leader the request waits for one, at most `forward_wait_ms`; then it is refused with the
code that makes every client try again. A member that hears no other member refuses at once, so that
clients lose no time before they try another.

Invariants:
- A forwarded request carries the name of the member that forwarded it, and is never forwarded
  again.
- A request is sent a second time only if the first leader certainly did nothing with it: the
  request was not written to the connection, or the leader answered SERVICE_NOT_AVAILABLE, which
  members use for definite refusals only. The exception is a send that the next leader would
  deduplicate: Go's client and ordered sends do not repeat it themselves.
- During a handover writes wait for the next leader, as they do during an election.
- The writes of one connection keep their order (`forwarding_order`).
- Where that is uncertain the client is told so, and soon: a deposed leader answers within
  `LAST_ANSWERS_S` or not at all. The connection is then closed, which discards what has not
  arrived: the client tries again elsewhere, and a commit that arrives after that would undo later
  ones.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from math import inf
from typing import Any, Final, Never, Protocol

import trio
from attrs import define, field, frozen
from msgspec.structs import replace

from dledger_py.access.forwarding import FORWARDED_BY, forwarded_fields
from dledger_py.actors import Inbox
from dledger_py.broker.dialer import Dialer
from dledger_py.broker.errors import NoLeader, OutcomeUnknown, TooBusy
from dledger_py.broker.leadership.forwarding_order import ConnectionOrder, ForwardedWrite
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
from dledger_py.remoting.commands.operations import PrepareToLead
from dledger_py.remoting.router import (
    Answer,
    DeferredResponse,
    RequestContext,
    ResponseWriter,
    refusal,
)
from dledger_py.remoting.wire.codes import LASTING, OUTCOME_UNKNOWN, ResponseCode
from dledger_py.remoting.wire.frame import Frame, render_fields

IN_HAND_MAX: Final = 10_000  # requests forwarded or waiting
IN_HAND_BYTES_MAX: Final = 256 * 1024 * 1024  # as the server allows incomplete frames altogether
ANSWER_TIMEOUT_S: Final = 3.0  # from when a request came: what clients themselves allow a send
LAST_ANSWERS_S: Final = 0.05  # for a deposed leader: it answers all waiting requests at once
DIAL_S: Final = 0.5  # time for a connection to the leader, if waiting for one allows no more
REDIAL_S: Final = 0.05  # pause after a leader that could not be reached or was none
TURN_S: Final = 1.5  # time for the connection's earlier writes, if `wait_ms` allows no more
PREPARE_S: Final = 1.0  # how long a handover waits for its successor to get ready
SETTLE_S: Final = 0.25  # how long a handover waits for the entries in flight
SETTLE_LOOK_S: Final = 0.001


@frozen(kw_only=True)
class LeadershipStatistics:
    """Requests forwarded to the leader, and those that wait for one, since the start."""

    forwarded: int
    refused: int
    in_hand: int


class LocalMember(Protocol):
    """What the parts of a `BrokerContext` use of it; they cannot import it."""

    @property
    def ledger(self) -> Ledger: ...
    def view(self) -> RoleView: ...
    def client_address_of(self, node: str) -> str | None: ...
    def redispatch(self, connection: ResponseWriter, frame: Frame) -> None: ...
    def flush(self) -> None: ...


@define(eq=False)
class Leadership:
    """Checks before every write; an actor, because it keeps connections to the other members."""

    node: str
    broker: LocalMember
    wait_ms: int
    dialer: Dialer = field(factory=Dialer)
    leads: bool = field(default=False, init=False)
    """Whether this member may write: it leads, and has applied all earlier entries."""
    on_handover: Callable[[], None] = field(default=lambda: None, init=False)
    """Called when the start or the end of a handover may have changed `leads`."""
    _handovers: int = field(default=0, init=False)
    _changed: trio.Event = field(factory=trio.Event)
    _nursery: trio.Nursery | None = None
    _connections: dict[str, Connection] = field(factory=dict)
    _dialling: dict[str, trio.Lock] = field(factory=dict)
    _asked: dict[trio.CancelScope, str] = field(factory=dict)  # requests to members that led
    _orders: dict[int, ConnectionOrder] = field(factory=dict)  # by the id of a client's connection
    _unstarted: deque[ForwardedWrite] = field(factory=deque)
    _numbers: Iterator[int] = field(factory=count)
    _in_hand: int = 0
    _in_hand_bytes: int = 0
    _forwarded: int = 0
    _refused: int = 0

    def relay(self, context: RequestContext, *, repeatable: bool = False) -> DeferredResponse[Any]:
        """Forward the request to the leader; the client is answered later. A `repeatable` request
        has no further effect if it is carried out a second time.

        Raises: NoLeader for a request that another member forwarded already, TooBusy.
        """
        if FORWARDED_BY in context.frame.fields:
            raise NoLeader(f"member {self.node} does not lead")
        size = context.frame.size
        if (
            self._nursery is None
            or self._in_hand >= IN_HAND_MAX
            or self._in_hand_bytes + size > IN_HAND_BYTES_MAX
        ):
            raise TooBusy
        write = ForwardedWrite(
            context=context,
            deferred=context.deferred(),
            repeatable=repeatable,
            came_at=trio.current_time(),
            number=next(self._numbers),
        )
        self._in_hand += 1
        self._in_hand_bytes += size
        if context.connection.id not in self._orders:
            self._orders[context.connection.id] = ConnectionOrder()
        self._orders[context.connection.id].add(write)
        self._unstarted.append(write)
        self._nursery.start_soon(self._carry)
        return write.deferred

    def serve_waiting(self) -> None:
        """Handle the writes that have waited for this member to lead, before any newer one."""
        for order in list(self._orders.values()):
            for write in order.unsent():
                if self.leads and not write.may_be_stored and not write.has_ended:
                    self._end(write, order)
                    if not write.deferred.abandoned:
                        self.broker.redispatch(write.context.connection, write.context.frame)

    async def ask(self, member: str, context: RequestContext, timeout_s: float) -> Frame | None:
        """The answer of another member to this request, whether it leads or not; None if it could
        not be asked or did not answer in time. It may have carried the request out in that case."""
        if self._nursery is None:
            return None
        connection = None
        try:
            with trio.move_on_after(DIAL_S):
                connection = await self._connection(member)
            if connection is None:
                return None
            return await connection.call_frame(self._forwarded_frame(context), timeout_s=timeout_s)
        except (Unreachable, Indefinite, ClientClosed):
            return None

    async def hand_over(self, successor: str) -> None:
        """Hand leadership over without failing a write: those in flight complete first, and new
        ones wait for the successor. **Raises** as `Ledger.transfer_leadership`."""
        ledger = self.broker.ledger
        await self._prepare(successor)
        self.broker.flush()
        self._count_handovers(+1)
        try:
            with trio.move_on_after(SETTLE_S):
                while ledger.has_pending_proposals:  # noqa: ASYNC110 - no event on the hot path
                    await trio.sleep(SETTLE_LOOK_S)
            await ledger.transfer_leadership(successor)
        finally:
            self._count_handovers(-1)

    async def _prepare(self, successor: str) -> None:
        """This only shortens the pause, so a failure is ignored. Earlier releases refuse it."""
        address = self.broker.client_address_of(successor)
        if address is None or successor == self.node:
            return
        with trio.move_on_after(PREPARE_S), suppress(ClientError):
            opening = self.dialer.open_as_server(*split_address(address, of=successor))
            async with opening as connection:
                await connection.call(PrepareToLead())

    def _count_handovers(self, change: int) -> None:
        self._handovers += change
        self.role_changed()
        self.on_handover()

    def role_changed(self) -> None:
        """Have waiting requests look for the leader again. To be called at once when the role or
        the leader changes."""
        view = self.broker.view()
        self.leads = view.role == "leader" and view.ready and not self._handovers
        self._changed.set()
        self._changed = trio.Event()
        leader = view.leader
        for asking, member in self._asked.items():
            if member == leader:
                asking.deadline = inf
            else:
                asking.deadline = min(asking.deadline, trio.current_time() + LAST_ANSWERS_S)

    def next_role_change(self) -> trio.Event:
        """An event that is set when this member's role or the leader changes."""
        return self._changed

    def statistics(self) -> LeadershipStatistics:
        return LeadershipStatistics(
            forwarded=self._forwarded, refused=self._refused, in_hand=self._in_hand
        )

    async def run(self, inbox: Inbox[Never]) -> None:
        """Forward requests until a stop is asked for."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            inbox.ready()
            await inbox.wait_closed()
            self._nursery = None
            nursery.cancel_scope.cancel()

    async def _carry(self) -> None:
        """Trio starts tasks in any order, so each one takes the oldest write that has no task."""
        write = self._unstarted.popleft()
        connection_id = write.context.connection.id
        try:
            answer = await self._answer(write)
        finally:
            if not write.has_ended:
                self._end(write, self._orders[connection_id])
        if answer is not None:
            write.deferred.answer(answer)
            self.broker.flush()

    def _end(self, write: ForwardedWrite, order: ConnectionOrder) -> None:
        order.end(write)
        self._in_hand -= 1
        self._in_hand_bytes -= write.context.frame.size
        if order.is_empty:
            del self._orders[write.context.connection.id]

    async def _answer(self, write: ForwardedWrite) -> Answer[Any] | None:
        """The answer; None if this member became the leader and answers by itself, or the client
        has disconnected."""
        deadline = write.came_at + self.wait_ms / 1000
        refused: Answer[Any] = refusal(NoLeader())
        while write.is_open():
            order = self._orders[write.context.connection.id]
            with trio.move_on_at(max(deadline, write.came_at + TURN_S)) as waiting:
                await order.wait_turn(write)
            if not write.is_open():
                break
            changed, leader = self._changed, self.broker.view().leader
            if waiting.cancelled_caught or (leader is None and self.broker.ledger.alone):
                return self._give_up(write, refused)
            if self.leads and not write.may_be_stored:
                self._end(write, order)
                self.broker.redispatch(write.context.connection, write.context.frame)
                break
            pause_until = deadline
            if leader is not None and (leader != self.node or self.leads):
                answer, final = await self._ask(leader, write, order, deadline)
                if answer is not None and write.repeatable and _is_outcome_unknown(answer):
                    write.may_be_stored = True
                    deadline = write.came_at + ANSWER_TIMEOUT_S - LAST_ANSWERS_S
                elif answer is not None and final:
                    return _as_far_as_known(write, answer)
                refused = answer or refused
                pause_until = min(trio.current_time() + REDIAL_S, deadline)
            if not write.is_open():
                break
            order.must_wait(write)
            with trio.move_on_at(pause_until):
                await changed.wait()
            if trio.current_time() >= deadline and write.is_open():
                return self._give_up(write, refused)
        return None

    def _give_up(self, write: ForwardedWrite, refused: Answer[Any]) -> Answer[Any]:
        self._refused += 1
        return _as_far_as_known(write, refused)

    async def _ask(
        self, leader: str, write: ForwardedWrite, order: ConnectionOrder, deadline: float
    ) -> tuple[Answer[Any] | None, bool]:
        """The leader's answer, and whether it is final: if not, the leader certainly did nothing
        with the request, and another may."""
        connection = self._connections.get(leader)
        if connection is None or connection.closed:
            connection = None
            try:
                with (
                    self._while_leading(leader),
                    trio.move_on_at(max(deadline, write.came_at + DIAL_S)),
                ):
                    connection = await self._connection(leader)
            except Unreachable:
                pass
        if connection is None or connection.closed or write.has_ended:
            return None, False
        self._forwarded += 1
        order.sent(write)
        left_s = max(write.came_at + ANSWER_TIMEOUT_S - trio.current_time(), LAST_ANSWERS_S)
        reply = None
        try:
            with self._while_leading(leader):
                reply = await connection.call_frame(
                    self._forwarded_frame(write.context), timeout_s=left_s
                )
        except (Indefinite, ClientClosed):  # closed by this member: it may have been written before
            pass
        if reply is None:
            connection.abort(lambda: ConnectionLost(f"{leader} did not answer"))
            return refusal(OutcomeUnknown()), True
        answer: Answer[Any] = Answer(
            body=reply.body,
            code=reply.code,
            remark=reply.remark,
            rendered=render_fields(reply.fields),
        )
        return answer, reply.code != ResponseCode.SERVICE_NOT_AVAILABLE or LASTING in reply.fields

    def _forwarded_frame(self, context: RequestContext) -> Frame:
        """The request as it is sent to another member: with the name of this one and the address of
        the client."""
        host, port = context.connection.remote[:2]
        fields = forwarded_fields(
            context.frame.fields, member=self.node, client=f"{host}:{port}", keys=self.dialer.keys
        )
        return replace(context.frame, fields=fields, flag=0)

    @contextmanager
    def _while_leading(self, member: str) -> Iterator[None]:
        """Cancel the block `LAST_ANSWERS_S` after this member has ceased to lead."""
        with trio.CancelScope() as asking:
            self._asked[asking] = member
            try:
                yield
            finally:
                del self._asked[asking]

    async def _connection(self, member: str) -> Connection:
        """The connection to a member; it is opened if there is none. Raises: Unreachable."""
        assert self._nursery is not None
        async with self._dialling.setdefault(member, trio.Lock()):
            connection = self._connections.get(member)
            if connection is None or connection.closed:
                connection = await self._nursery.start(self._keep_connection, member)
                self._connections[member] = connection
            return connection

    async def _keep_connection(self, member: str, task_status: trio.TaskStatus[Connection]) -> None:
        address = self.broker.client_address_of(member)
        if address is None:
            raise Unreachable(member, "its address for clients is not known yet")
        host, port = split_address(address, of=member)
        async with self.dialer.open_for_clients(host, port) as connection:
            task_status.started(connection)
            await connection.wait_closed()


def _is_outcome_unknown(answer: Answer[Any]) -> bool:
    return answer.code == OutcomeUnknown.code and OUTCOME_UNKNOWN in (answer.remark or "")


def _as_far_as_known(write: ForwardedWrite, answer: Answer[Any]) -> Answer[Any]:
    """A refusal says that nothing was stored, which is not known after an unknown outcome. To see
    the refusal, a member sends such a write over a connection even if it leads by itself."""
    if write.may_be_stored and answer.code != ResponseCode.SUCCESS:
        return refusal(OutcomeUnknown())
    return answer
