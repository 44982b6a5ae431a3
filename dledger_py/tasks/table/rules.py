"""Every change of a job's row, as a function that does no I/O and reads no clock.

Each rule receives the locked row, or None if there is none. It returns the row to store and a
result for its caller.

Invariants:

* Applying a rule again has no further effect, so a transaction that ends without a reply is simply
  repeated.
* Only the message with the row's `token` can start the job. Each further send has a new token, so
  sending a job again is safe whether or not its earlier message is lost.
* Every unfinished row has a time, `check_at`, by which it should have changed again.
* An attempt keeps its job until it has been silent for `ALIVE_S`. Time during which the database
  did not respond is not silence.
* Of the jobs with one unique key, at most one has started and not finished, and the others wait for
  it. Apart from those that were retried by hand, at most one has not started.
"""

import json
from collections.abc import Callable, Container, Mapping
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Final

from attrs import frozen
from msgspec.structs import replace

from dledger_py.tasks.table.rows import SEND_WAIT_S, Row, Status

START_WAIT_S: Final = 60.0
"""How long after it is due a job may start before the workers suspect that its message is lost."""

ALIVE_S: Final = 20.0
"""How long a renewal shows that a worker is alive. That outlasts one statement that hangs."""

SILENCE_S: Final = 15 * 60.0
"""When a silent attempt's message is presumed lost. A broker keeps that of a frozen worker."""

DEATHS_MAX: Final = 5
"""A job is lost after more deaths than this. By then, the broker has delivered it alone."""

type Rule[T] = Callable[[Row | None, Situation], tuple[Row | None, T]]

type Error = Mapping[str, str]
"""An item of `Row.errors`."""


@frozen(kw_only=True)
class Situation:
    """What a rule knows besides its row."""

    now_s: float
    """The database's time, on which all workers agree."""
    available_s: float = 0.0
    """For how long the database has responded to this process without interruption."""
    started_hashes: Container[str] = ()
    """Contains the `started_hash` of the rule's row if any row has that as its `unique_hash`."""

    @property
    def now(self) -> datetime:
        """`now_s` as a time."""
        return datetime.fromtimestamp(self.now_s, UTC)


class Verdict(Enum):
    """What a worker does with a message."""

    RUN = auto()
    WAIT = auto()
    """Another attempt is in the way, so the message must return later."""
    IGNORE = auto()
    """The job has succeeded, was cancelled, or has a newer message."""
    FAILED = auto()
    """The job has failed for good, so the message must become a dead letter."""
    MISSING = auto()
    """The job has no row. Only an operator can know whether it should run."""


def admit(row: Row | None, situation: Situation, *, token: str) -> tuple[Row | None, Verdict]:
    """Decide whether the message with *token* is the one that its job is waiting for."""
    if row is None:
        return row, Verdict.MISSING
    if row.token != token or row.status in (Status.SUCCESSFUL, Status.CANCELLED):
        return row, Verdict.IGNORE
    if row.status == Status.FAILED:
        return row, Verdict.FAILED
    return row, Verdict.WAIT if _is_attempt_alive(row, situation) else Verdict.RUN


def start(
    row: Row | None, situation: Situation, *, token: str, claim: str, worker_id: str
) -> tuple[Row | None, Verdict]:
    """Start the attempt *claim* if the job is waiting for the message with *token*."""
    if row is not None and (row.claim, row.token) == (claim, token) and not row.is_finished:
        return renew(row, situation, claim=claim)[0], Verdict.RUN
    row, verdict = admit(row, situation, token=token)
    if row is None or verdict is not Verdict.RUN:
        return row, verdict
    if row.unique_hash != row.started_hash and row.started_hash in situation.started_hashes:
        return replace(row, is_sent=True, check_at=situation.now_s + START_WAIT_S), Verdict.WAIT
    started = replace(
        row,
        status=Status.RUNNING.value,
        claim=claim,
        unique_hash=row.started_hash,
        started_at=row.started_at or situation.now,
        last_attempted_at=situation.now,
        worker_ids=[*row.worker_ids, worker_id],
        is_sent=True,
        check_at=situation.now_s + SILENCE_S,
    )
    return started, Verdict.RUN


def refuse(
    row: Row | None, situation: Situation, *, token: str, error: Error
) -> tuple[Row | None, Verdict]:
    """Fail the job for good, if the message with *token* could otherwise have started it."""
    row, verdict = admit(row, situation, token=token)
    if row is None or verdict is not Verdict.RUN:
        return row, verdict
    return _finished(row, situation, Status.FAILED, error), Verdict.FAILED


def expire(
    row: Row | None, situation: Situation, *, token: str, expired_at: datetime | None, error: Error
) -> tuple[Row | None, Verdict]:
    """Like `refuse`, for a message that has expired. The row may have been given more time."""
    is_extended = row is not None and row.expires_at != expired_at
    if row is not None and is_extended and not (row.expires_at and row.expires_at <= situation.now):
        return admit(row, situation, token=token)
    return refuse(row, situation, token=token, error=error)


def extend_expiry(row: Row, expires_at: datetime | None) -> Row:
    """Let a job that stands in for a new one live at least as long as that would."""
    if row.expires_at is None or (expires_at is not None and expires_at <= row.expires_at):
        return row
    return replace(row, expires_at=expires_at)


def renew(row: Row | None, situation: Situation, *, claim: str) -> tuple[Row | None, None]:
    """Record that the attempt *claim* is still running."""
    if row is None or not _is_running(row, claim):
        return row, None
    return replace(row, check_at=situation.now_s + SILENCE_S), None


def succeed(row: Row | None, situation: Situation, *, value: str) -> tuple[Row | None, None]:
    """Record a success, even if the attempt was presumed dead, because the work has been done."""
    if row is None or row.status == Status.SUCCESSFUL:
        return row, None
    return replace(_finished(row, situation, Status.SUCCESSFUL), return_value=value), None


def fail(
    row: Row | None, situation: Situation, *, claim: str, error: Error, retry_in_s: float | None
) -> tuple[Row | None, None]:
    """Record the failure of an attempt, which was the last one if *retry_in_s* is None."""
    if row is None or not _is_running(row, claim):
        return row, None
    if retry_in_s is None:
        return _finished(row, situation, Status.FAILED, error), None
    return replace(_waiting(row, situation, retry_in_s), errors=_errors_with(row, error)), None


def postpone(
    row: Row | None, situation: Situation, *, claim: str, delay_s: float
) -> tuple[Row | None, None]:
    """Let the job wait again, and do not count the attempt *claim*."""
    if row is None or not _is_running(row, claim):
        return row, None
    return replace(_waiting(row, situation, delay_s), worker_ids=row.worker_ids[:-1]), None


def mark_sent(row: Row | None, situation: Situation, *, token: str) -> tuple[Row | None, None]:
    """Record that the broker has stored the message with *token*."""
    if row is None or not needs_message(row, token):
        return row, None
    return replace(row, is_sent=True, check_at=max(situation.now_s, row.due_s) + START_WAIT_S), None


def needs_message(row: Row, token: str) -> bool:
    """Check whether the message with *token* is still to be sent."""
    return row.token == token and row.status == Status.READY and not row.is_sent


def repair(
    row: Row | None, situation: Situation, *, overdue_s: float, token: str, lost: Error
) -> tuple[Row | None, bool]:
    """Give *token* to a row that should have changed by *overdue_s*, and say if it has that now."""
    if row is not None and row.token == token:
        return row, True
    if row is None or row.check_at is None or row.check_at > overdue_s:
        return row, False
    if _is_attempt_alive(row, situation):
        return row, False
    if row.status == Status.RUNNING and _count_deaths(row) > DEATHS_MAX:
        return _finished(row, situation, Status.FAILED, lost), False
    return _unsent(row, situation, token), True


def cancel(row: Row | None, situation: Situation, *, error: Error) -> tuple[Row | None, bool]:
    """Cancel a job that is waiting, and return whether it was."""
    if row is None or row.status != Status.READY:
        return row, False
    return _finished(row, situation, Status.CANCELLED, error), True


def retry(
    row: Row | None, situation: Situation, *, token: str, topic: str
) -> tuple[Row | None, bool]:
    """Let a failed or cancelled job wait for the message with *token*. It no longer expires."""
    if row is not None and row.token == token:
        return row, True
    if row is None or row.status not in (Status.FAILED, Status.CANCELLED):
        return row, False
    return replace(_unsent(row, situation, token), topic=topic, expires_at=None), True


def revive(row: Row | None, situation: Situation, *, restored: Row) -> tuple[Row | None, bool]:
    """Retry the job of a dead letter that an operator has resent, with the token of *restored*.

    *restored* has been built from the dead letter, and replaces a row that is missing.
    """
    if row is None:
        return replace(_unsent(restored, situation, restored.token), expires_at=None), True
    if row.status == Status.CANCELLED:
        return row, False
    return retry(row, situation, token=restored.token, topic=restored.topic)


def _is_running(row: Row, claim: str) -> bool:
    return row.status == Status.RUNNING and row.claim == claim


def _is_attempt_alive(row: Row, situation: Situation) -> bool:
    if row.status != Status.RUNNING or row.check_at is None:
        return False
    renewed_s = row.check_at - SILENCE_S
    return min(situation.now_s - renewed_s, situation.available_s) < ALIVE_S


def _count_deaths(row: Row) -> int:
    """Return how many attempts of an unfinished job have no outcome."""
    return len(row.worker_ids) - len(json.loads(row.errors))


def _waiting(row: Row, situation: Situation, delay_s: float) -> Row:
    return replace(
        row, status=Status.READY.value, check_at=situation.now_s + delay_s + START_WAIT_S
    )


def _unsent(row: Row, situation: Situation, token: str) -> Row:
    return replace(
        row,
        status=Status.READY.value,
        finished_at=None,
        token=token,
        is_sent=False,
        check_at=situation.now_s + SEND_WAIT_S,
    )


def _finished(row: Row, situation: Situation, status: Status, error: Error | None = None) -> Row:
    return replace(
        row,
        status=status.value,
        errors=row.errors if error is None else _errors_with(row, error),
        finished_at=situation.now,
        unique_hash=None if status == Status.SUCCESSFUL else row.failed_hash,
        check_at=None,
    )


def _errors_with(row: Row, error: Error) -> str:
    return json.dumps([*json.loads(row.errors), error])
