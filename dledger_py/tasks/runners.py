"""Decides whether a task's message starts an attempt, and saves the attempt's outcome.

This runs in the event loop, before and after the call, so that waiting for the database neither
counts towards a task's time limit nor occupies a thread.

Invariants:

* A message is settled only after the outcome is in the row, however long the database is down.
* A message is acknowledged without a call only if its job has a row that makes it unnecessary.
"""

import time
from abc import ABC, abstractmethod
from concurrent.futures import Future
from functools import partial
from typing import Final

import anyio

from dledger_py.client import Message
from dledger_py.client.worker_consumer import age_s, was_resent
from dledger_py.tasks.attempts import Attempt
from dledger_py.tasks.errors import TaskExpired, TaskLost
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.table import rules
from dledger_py.tasks.table.claims import Claim, Decision
from dledger_py.tasks.table.futures import wait_result
from dledger_py.tasks.table.requests import is_valid_id
from dledger_py.tasks.table.rows import Row, Status
from dledger_py.tasks.table.rules import Verdict
from dledger_py.tasks.table.tables import Table
from dledger_py.tasks.table.writer import RowUnavailable
from dledger_py.tasks.topics import TaskTopics
from dledger_py.worker import Postpone, Reject
from dledger_py.worker.handlers import Handler
from dledger_py.worker.interceptors import Call, fatal_reason
from dledger_py.worker.outcomes import TimeLimitExceeded, UnknownTask

UNKNOWN_S_MAX: Final = 3600.0
"""How long a job waits for a worker that knows its task. This is longer than a deployment."""

WAIT_FRACTION: Final = 0.1
WAIT_S_MIN: Final = 0.5
WAIT_S_MAX: Final = 10.0
"""A message that has to wait for its row returns after a fraction of its age, within limits."""


class JobRunner(ABC):
    """The `Interceptor` of a handler for `TaskMessage`, whose function receives an `Attempt`."""

    @abstractmethod
    def topics(self) -> TaskTopics:
        """Return the application's topics."""

    @abstractmethod
    def table_of(self, body: TaskMessage) -> Table:
        """Return the table with the job's row. **Raises** UnknownTask if this worker lacks it."""

    @abstractmethod
    def new_row(self, body: TaskMessage) -> Row:
        """Return a row for a job whose row is missing."""

    @abstractmethod
    def check(self, body: TaskMessage) -> None:
        """Raise UnknownTask if this worker cannot run the job, or Reject if none can."""

    async def intercept(
        self, handler: Handler, body: TaskMessage, message: Message, call: Call
    ) -> BaseException | None:
        """Make one attempt if the job is waiting for one, and return its error."""
        objection = self._objection(handler, body, message)
        new_attempt = partial(
            Attempt, handler=handler, message=body, number=message.delivery_attempt
        )
        if body.token is None:
            return _as_outcome(objection) if objection else await call(new_attempt())
        if not is_valid_id(body.id):
            return Reject(f"no row can have the id {body.id!r:.80}")
        try:
            table = self.table_of(body)
        except UnknownTask as error:
            return error
        claim = Claim(table, body.id, body.token)
        if isinstance(objection, TaskExpired):
            _, verdict = await decision_of(claim.expire(body.expires_at, objection))
            if verdict is Verdict.WAIT:
                return wait_for_row(message)
            if verdict is not Verdict.FAILED:  # A later job with its unique key gave it more time.
                objection = None
        row, verdict = await _decide(claim, objection)
        has_failed = verdict is Verdict.MISSING or (row and row.status == Status.FAILED)
        if has_failed and was_resent(message):
            await self._revive(table, body)
            return None
        match verdict:
            case Verdict.RUN if objection is None:
                return await _attempt(new_attempt(claim=claim, row=row), claim, call)
            case Verdict.RUN:
                return objection
            case Verdict.WAIT:
                return wait_for_row(message)
            case Verdict.IGNORE:
                return None
            case Verdict.FAILED:  # Its first dead letter may never have been stored.
                assert row is not None
                return _as_outcome(objection or Reject(row.last_traceback.rpartition("\n")[2]))
            case Verdict.MISSING:
                return Reject(
                    "the job has no row in the table of tasks, perhaps because the database was "
                    "restored; resend this dead letter to run the job"
                )

    def _objection(self, handler: Handler, body: TaskMessage, message: Message) -> Exception | None:
        """Return the reason not to call the task, if the message alone has one."""
        if reason := fatal_reason(handler, message):
            return TaskLost(reason)
        if _has_expired(body, message):
            return TaskExpired(f"the job expired at {body.expires_at:%Y-%m-%d %H:%M:%S %Z}")
        try:
            self.check(body)
        except UnknownTask as error:
            # The sweeps replace such a message, which restarts the worker's own limit.
            is_overdue = time.time() > body.due_at.timestamp() + UNKNOWN_S_MAX
            return Reject(str(error)) if body.token and is_overdue else error
        except Reject as error:
            return error
        return None

    async def _revive(self, table: Table, body: TaskMessage) -> None:
        """Give the job of a resent dead letter a new message, which makes the letter invalid."""
        row = self.new_row(body)
        if await wait_result(table.writer.change(body.id, partial(rules.revive, restored=row))):
            table.sender.send(self.topics(), [(row.id, row.token)])


async def decision_of(change: Future[Decision]) -> Decision:
    """Wait for a decision. A row that is unavailable makes its message wait."""
    try:
        return await wait_result(change)
    except RowUnavailable:
        return None, Verdict.WAIT


def wait_for_row(message: Message) -> Postpone:
    """Return the outcome for `Verdict.WAIT`."""
    delay_s = min(max(WAIT_S_MIN, WAIT_FRACTION * age_s(message)), WAIT_S_MAX)
    return Postpone("another attempt or a transaction is using the job's row", after=delay_s)


async def _decide(claim: Claim, objection: Exception | None) -> Decision:
    if isinstance(objection, UnknownTask):
        return await decision_of(claim.ask())
    if objection is not None:
        return await decision_of(claim.refuse(objection))
    starting = claim.start()
    try:
        return await decision_of(starting)
    finally:
        if starting.cancel() or starting.exception():  # The job may have been marked as running.
            claim.withdraw()


async def _attempt(attempt: Attempt, claim: Claim, call: Call) -> BaseException | None:
    claim.keep()
    try:
        error = await call(attempt)
    except anyio.get_cancelled_exc_class():
        if attempt.saved is None:
            _save_interrupted(attempt, claim)
        raise
    if attempt.saved is None:
        attempt.save(error)
    assert attempt.saved is not None
    await wait_result(attempt.saved)
    return error


def _save_interrupted(attempt: Attempt, claim: Claim) -> None:
    """Save what a stopping worker knows. A thread within its limit keeps its row while it runs."""
    if attempt.has_ended:
        claim.postpone(0)
    elif attempt.remaining_s <= 0:  # Its process ends now, and the next one reports the failure.
        limit_s = attempt.handler.timeout_s
        attempt.save(TimeLimitExceeded(f"the time limit of {limit_s:g} s was exceeded"))


def _has_expired(body: TaskMessage, message: Message) -> bool:
    if body.expires_at is None or was_resent(message):
        return False
    lifetime_s = (body.expires_at - body.due_at).total_seconds()
    # The message's age is measured by the brokers, whose clock a test can advance.
    return time.time() > body.expires_at.timestamp() or age_s(message) > lifetime_s


def _as_outcome(objection: Exception) -> Exception:
    return objection if isinstance(objection, Reject | UnknownTask) else Reject(str(objection))
