"""Proposes commands one by one: changes by operators, groups and topics that clients need."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from attrs import define

from dledger_py.broker.errors import (
    GroupNotFound,
    IllegalOperation,
    InvalidParameter,
    TopicNotFound,
)
from dledger_py.broker.produce.put_batch import PutBatch
from dledger_py.broker.proposing.pipeline import Proposer, refusal_of
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, EnsureTopics, PutTopic
from dledger_py.broker.state.replies import Declined, Reason, Reply
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.router import Answer, DeferredResponse, Refused, RequestContext
from dledger_py.remoting.wire.codes import ResponseCode

Refusal = Exception

CREATING: Final = (EnsureGroups, EnsureTopics, PutTopic)
"""Commands that may create topics. Their clients ask a name server for the route next."""


@define(eq=False)
class Proposals:
    """Puts every command into the log that has no batch of its own."""

    ledger: Proposer
    batch: PutBatch
    registrar: Registrar

    def propose(self, command: Command, done: Callable[[Refusal | None], None]) -> None:
        """Propose the command behind the messages gathered so far, so that order is kept.

        `done` is called once it is applied, with None, or with the refusal for the client.
        """
        self.ask(command, lambda _reply: done(None), done)

    def ask(
        self,
        command: Command,
        replied: Callable[[Reply], None],
        refused: Callable[[Refusal], None],
    ) -> None:
        """As `propose`; `replied` is called with the result of applying it, or `refused`."""
        self.batch.propose()

        def complete(outcome: Any) -> None:
            if isinstance(outcome, LedgerError):
                refused(refusal_of(outcome))
            elif isinstance(outcome, Declined):
                refused(_declined(outcome))
            elif isinstance(command, CREATING):
                self.registrar.once_known(lambda: replied(outcome))
            else:
                replied(outcome)

        self.ledger.propose(encode_command(command), complete)

    def answer(self, command: Command, context: RequestContext) -> DeferredResponse[Any]:
        """Propose the command and answer the client once it is applied."""
        deferred = context.deferred()
        self.complete(command, deferred)
        return deferred

    def complete(self, command: Command, deferred: DeferredResponse[Any]) -> None:
        """As `answer`, for a deferred response that exists already."""

        def done(refusal: Refusal | None) -> None:
            if refusal is None:
                deferred.answer(Answer())
            else:
                deferred.refuse(refusal)

        self.propose(command, done)

    def answer_all(
        self, commands: Sequence[Command], context: RequestContext
    ) -> Answer[Any] | DeferredResponse[Any]:
        """Propose several commands and answer once all are applied: with success, or with the first
        refusal, which says nothing about the others."""
        if not commands:
            return Answer()
        deferred = context.deferred()
        self.complete_all(commands, deferred)
        return deferred

    def complete_all(self, commands: Sequence[Command], deferred: DeferredResponse[Any]) -> None:
        """As `answer_all`, for a deferred response that exists already; there is at least one
        command."""
        refusals: list[Refusal] = []
        left = len(commands)

        def done(refusal: Refusal | None) -> None:
            nonlocal left
            left -= 1
            if refusal is not None:
                refusals.append(refusal)
            if left == 0 and refusals:
                deferred.refuse(refusals[0])
            elif left == 0:
                deferred.answer(Answer())

        for command in commands:
            self.propose(command, done)

    def forget(self, command: Command) -> None:
        """Propose the command without waiting for its result."""
        self.propose(command, lambda _refusal: None)


def _declined(reply: Declined) -> Exception:
    match reply.reason:
        case Reason.TABLE_FULL | Reason.INVALID_ATTRIBUTE | Reason.EXISTS:
            return Refused(reply.detail)  # RocketMQ has no code of its own for these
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
