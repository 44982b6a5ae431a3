"""The proposer, through which the broker adds all its entries to the replicated log.

Frequent operations are collected in batches. When the pacer starts a replication round, each batch
turns its requests into entries, and all those entries share one append and one sync. Frequent
operations that need an entry of their own join the round through `submit_with_round`. Rare
operations, such as an operator's changes, pass a single command to `Proposer.propose`, which does
not wait for a round.

See also: `pacing` decides when a round starts.
"""

from collections.abc import Callable, Sequence
from math import inf
from operator import attrgetter, call
from typing import Any, Final, Protocol

import trio
from attrs import define, field

from dledger_py.broker.errors import (
    GroupNotFound,
    IllegalOperation,
    InvalidParameter,
    NoLeader,
    OutcomeUnknown,
    TooBusy,
    TooManySubscriptions,
    TopicNotFound,
)
from dledger_py.broker.proposing.pacing import Pacer
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.closing import AdvanceRetirement, SetClosed
from dledger_py.broker.state.commands.peers import PlaceTopic, RemovePeer
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteTopic,
    EnsureGroups,
    EnsureTopics,
    PutTopic,
)
from dledger_py.broker.state.commands.versions import unconditional
from dledger_py.broker.state.replies import Declined, Reason, Reply
from dledger_py.ledger import Ledger
from dledger_py.ledger.errors import Busy, Indefinite, LedgerError, NotLeader
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.runtime.alarm import Alarm

ROUTE_COMMANDS: Final = (
    AdvanceRetirement,
    EnsureGroups,
    EnsureTopics,
    RemovePeer,
    SetClosed,
)
"""The commands that may change routes. The broker responds only after it has registered the change
with the name servers, because the client's next step is to request the route.
"""

_WAITING: Final = attrgetter("waiting")


Applied = Callable[[Any], None]
Failed = Callable[[Exception], None]

Proposal = tuple[bytes, Callable[[object], None]]
"""An entry's payload, and the callback for its outcome."""


class Batch(Protocol):
    """Requests that were accepted but not yet proposed."""

    @property
    def waiting(self) -> int:
        """The number of requests that are waiting for the next round."""

    def propose(self) -> None:
        """Pass the batch's entries to `Proposer.submit`. A full batch may call this itself."""


class MessageBatch(Batch, Protocol):
    """The batch of messages from producers."""

    record_bytes: int


def _ignore(_outcome: object) -> None:
    pass


@define(eq=False)
class Proposer:
    """Proposes log entries, and turns the ledger's errors into errors for clients."""

    _ledger: Ledger
    _registrar: Registrar
    pacer: Pacer
    messages: MessageBatch = field(init=False)
    """This field is set after construction, because the batch depends on the proposer."""
    verdicts: Batch = field(init=False)
    """The batch of transaction verdicts, which is set in the same way."""
    when_reported: Callable[[Callable[[], None]], None] = field(default=call, init=False)
    """Calls a function once the other broker groups know this group's topics."""
    report_again: Callable[[Sequence[str]], None] = field(default=_ignore, init=False)
    """Has these topics reported to the other broker groups."""
    on_round: Callable[[], None] = field(init=False)
    """Called when a round starts, so that further requests can join the batches."""
    batches: list[Batch] = field(factory=list, init=False)
    """All batches, in the order in which their entries appear in a round."""
    _round: list[Proposal] | None = field(default=None, init=False)
    """The entries of the round that is being assembled."""
    _queued: list[tuple[bytes, Applied, Failed]] = field(factory=list, init=False)
    """The entries from `submit_with_round` that are waiting for the next round."""
    _alarm: Alarm = field(factory=Alarm, init=False)
    _alarm_due_ns: int = field(default=0, init=False)
    """The pacer's `due_ns` for which the alarm is set, or 0."""

    def propose_batches(self) -> None:
        """Start a round if one is due. Call this at the end of each event-loop iteration."""
        pacer, waiting = self.pacer, self._waiting()
        if not waiting:
            pacer.due_ns = 0
        elif pacer.is_due(waiting) or pacer.is_large_round_due(self.messages.record_bytes):
            self._start_round(waiting)
        elif pacer.due_ns != self._alarm_due_ns:
            self._alarm_due_ns = pacer.due_ns
            self._alarm.set(trio.current_time() + pacer.remaining_s())

    def propose_batches_now(self) -> None:
        """Start a round for any batched requests, regardless of the load."""
        if waiting := self._waiting():
            self._start_round(waiting)

    async def run_timer(self, flush: Callable[[], None]) -> None:
        """Call `flush` whenever batched requests have waited long enough, until cancelled."""
        while True:
            await self._alarm.wait()
            self._alarm_due_ns = 0
            flush()

    def _waiting(self) -> int:
        return sum(map(_WAITING, self.batches), len(self._queued))

    def _start_round(self, requests: int) -> None:
        proposals: list[Proposal] = []
        self._round = proposals
        try:
            self.propose_queued()
            self.on_round()
            for batch in filter(_WAITING, self.batches):
                batch.propose()
        finally:
            self._round = None
        last_payload, complete_last = proposals[-1]
        started_ns = self.pacer.start()

        def complete_round(outcome: object) -> None:
            self.pacer.complete(started_ns, requests, self._waiting())
            complete_last(outcome)

        proposals[-1] = last_payload, complete_round
        if self._alarm_due_ns:
            self._alarm_due_ns = 0
            self._alarm.set(inf)
        self._ledger.propose_all(proposals)

    def submit(self, payload: bytes, applied: Applied = _ignore, failed: Failed = _ignore) -> None:
        """Propose an encoded command without waiting for batched messages.

        It follows the entries from earlier calls of `submit_with_round`.

        Exactly one callback is called later. `applied` receives the state machine's reply, which
        may be `Declined`, once the entry is durable on a quorum and applied. Otherwise `failed`
        receives the error to send to the client.
        """

        def complete(outcome: object) -> None:
            if isinstance(outcome, LedgerError):
                failed(_client_error(outcome))
            else:
                applied(outcome)

        if self._queued:
            self.propose_queued()
        if self._round is None:
            self._ledger.propose(payload, complete)
        else:
            self._round.append((payload, complete))

    def submit_with_round(self, payload: bytes, applied: Applied, failed: Failed) -> None:
        """Like `submit`, but let the entry share the next round, as a batched request does."""
        self._queued.append((payload, applied, failed))

    def propose_queued(self) -> None:
        """Propose the entries that are waiting for the next round."""
        queued, self._queued = self._queued, []
        for entry in queued:
            self.submit(*entry)

    async def commit(self, command: Command) -> Reply:
        """Propose a command for a background task, and return its reply once it is applied.

        **Raises** `LedgerError` if the command was refused or its outcome is unknown.
        """
        reply: Reply = await self._ledger.commit(encode_command(command))
        return reply

    async def apply(self, payload: bytes) -> Reply:
        """Propose an encoded command for a handler's task, and return the reply, even if declined.

        **Raises** the error to send to the client.
        """
        outcomes: list[Reply | Exception] = []
        finished = trio.Event()

        def finish(outcome: Reply | Exception) -> None:
            outcomes.append(outcome)
            finished.set()

        self.submit(payload, finish, finish)
        await finished.wait()
        if isinstance(outcomes[0], Exception):
            raise outcomes[0]
        return outcomes[0]

    def propose(
        self,
        command: Command,
        applied: Callable[[Reply], None] = _ignore,
        failed: Callable[[Exception], None] = _ignore,
    ) -> None:
        """Propose any batched verdicts and messages, followed by this command.

        The callbacks work as in `submit`, except that a declined command counts as a failure.
        """
        self.verdicts.propose()
        self.messages.propose()
        change = unconditional(command)

        def complete(reply: Reply) -> None:
            if isinstance(reply, Declined):
                failed(_declined_error(reply))
            elif isinstance(change, PutTopic | PlaceTopic | DeleteTopic | RecordResize):
                if isinstance(change, PutTopic):  # Its time counts, even if nothing has changed.
                    self.report_again([change.name])
                # This group may stop next, so the others must be able to list its queues.
                self.when_published(lambda: applied(reply))
            elif isinstance(change, ROUTE_COMMANDS):
                self._registrar.when_registered(lambda: applied(reply))
            else:
                applied(reply)

        self.submit(encode_command(command), complete, failed)

    def when_published(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the name servers and the other broker groups know all topics."""
        self._registrar.when_registered(lambda: self.when_reported(callback))

    def propose_and_respond(
        self, commands: Sequence[Command], context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Propose the commands of a request, and respond when all of them have completed.

        If any command fails, the response is the first error. The other commands may still have
        been applied.
        """
        if not commands:
            return Response()
        deferred = context.deferred()
        self.propose_and_complete(commands, deferred)
        return deferred

    def propose_and_complete(
        self, commands: Sequence[Command], deferred: DeferredResponse[Any]
    ) -> None:
        """Propose one or more commands like `propose_and_respond`, and respond to `deferred`."""
        errors: list[Exception] = []
        remaining_count = len(commands)

        def finished(outcome: Reply | Exception) -> None:
            nonlocal remaining_count
            remaining_count -= 1
            if isinstance(outcome, Exception):
                errors.append(outcome)
            if remaining_count == 0 and errors:
                deferred.refuse(errors[0])
            elif remaining_count == 0:
                deferred.respond(Response())

        for command in commands:
            self.propose(command, finished, finished)


def _client_error(error: LedgerError) -> Exception:
    match error:
        case NotLeader():
            return NoLeader()
        case Busy():
            return TooBusy()
        case Indefinite():
            return OutcomeUnknown()
        case _:
            return error


def _declined_error(reply: Declined) -> Exception:
    match reply.reason:
        case Reason.TABLE_FULL | Reason.INVALID_ATTRIBUTE | Reason.EXISTS:
            return Refused(reply.detail)  # RocketMQ has no specific codes for these.
        case Reason.QUOTA_EXCEEDED:
            return TooManySubscriptions(reply.detail)
        case Reason.OUTDATED:
            return IllegalOperation(f"too late: {reply.detail}")
        case Reason.UNKNOWN_TOPIC:
            return Refused(reply.detail, code=TopicNotFound.code)
        case Reason.UNKNOWN_GROUP:
            return Refused(reply.detail, code=GroupNotFound.code)
        case Reason.UNKNOWN_USER:
            return Refused(reply.detail, code=ResponseCode.USER_NOT_EXIST)
        case Reason.FORBIDDEN:
            return Refused(reply.detail, code=ResponseCode.NO_PERMISSION)
        case _:
            return InvalidParameter(reply.detail)
