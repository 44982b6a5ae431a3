"""The changes that one delivery of a message makes to its job's row.

Invariant: a row is renewed from its start until its outcome has been saved, by a thread that never
waits for the brokers or for a task.
"""

import itertools
import os
import secrets
import socket
from collections.abc import Iterator
from concurrent.futures import Future
from datetime import datetime
from functools import cache, partial
from typing import Final, NamedTuple

from dledger_py.tasks.table import rules
from dledger_py.tasks.table.rows import Row, describe_error
from dledger_py.tasks.table.rules import Rule, Situation, Verdict
from dledger_py.tasks.table.tables import Table

RENEWAL_INTERVAL_S: Final = 3.0

LOCK_PATIENCE_S: Final = 1.0
"""How long a delivery keeps its slot while its row is locked or cannot be written."""

type Decision = tuple[Row | None, Verdict]


class Claim:
    """One delivery's claim on a job. Each result is set when the change has been committed.

    The result of a decision is `RowUnavailable` if the decision has to wait.
    """

    def __init__(self, table: Table, job_id: str, token: str) -> None:
        self._writer, self._job_id, self._token = table.writer, job_id, token
        self._id = f"{next(_process(os.getpid()).claims) % 2**48:012x}"
        self._renewals: Future[None] | None = None

    def ask(self) -> Future[Decision]:
        """Decide whether the job could start, without starting it."""
        return self._decide(partial(rules.admit, token=self._token))

    def refuse(self, error: BaseException) -> Future[Decision]:
        """Fail the job with *error* instead of starting it."""
        return self._decide(partial(rules.refuse, token=self._token, error=describe_error(error)))

    def expire(self, expired_at: datetime | None, error: BaseException) -> Future[Decision]:
        """Like `refuse`, unless the row expires later than its message has."""
        rule = partial(rules.expire, token=self._token, expired_at=expired_at)
        return self._decide(partial(rule, error=describe_error(error)))

    def start(self) -> Future[Decision]:
        """Start the job if its row allows that. The caller must then call `keep`."""
        rule = partial(rules.start, token=self._token, claim=self._id, worker_id=worker_id())
        return self._decide(rule, is_start=True)

    def keep(self) -> None:
        """Renew the row until an outcome has been saved."""
        rule = partial(rules.renew, claim=self._id)
        self._renewals = self._writer.repeat(self._job_id, rule, every_s=RENEWAL_INTERVAL_S)

    def succeed(self, value: str) -> Future[None]:
        """Save the task's return value, which is JSON."""
        return self._end(partial(rules.succeed, value=value))

    def fail(self, error: BaseException, retry_in_s: float | None) -> Future[None]:
        """Save a failure, which is final if *retry_in_s* is None."""
        described = describe_error(error)
        return self._end(
            partial(rules.fail, claim=self._id, error=described, retry_in_s=retry_in_s)
        )

    def postpone(self, delay_s: float) -> Future[None]:
        """Let the job wait again, without counting the attempt."""
        return self._end(partial(rules.postpone, claim=self._id, delay_s=delay_s))

    def withdraw(self) -> None:
        """Undo a start whose outcome is unknown. Soon, that start would be taken over anyway."""
        rule = partial(rules.postpone, claim=self._id, delay_s=0)
        self._writer.change(self._job_id, rule, patience_s=rules.ALIVE_S)

    def _decide(self, rule: Rule[Verdict], *, is_start: bool = False) -> Future[Decision]:
        def with_row(row: Row | None, situation: Situation) -> tuple[Row | None, Decision]:
            decision = rule(row, situation)
            return decision[0], decision

        return self._writer.change(
            self._job_id, with_row, patience_s=LOCK_PATIENCE_S, is_start=is_start
        )

    def _end(self, rule: Rule[None]) -> Future[None]:
        saved = self._writer.change(self._job_id, rule)
        if (renewals := self._renewals) is not None:
            saved.add_done_callback(lambda _: renewals.cancel())
        return saved


def worker_id() -> str:
    """Return the name of this process in `Row.worker_ids`."""
    return _process(os.getpid()).name


class _Process(NamedTuple):
    name: str
    claims: Iterator[int]
    """They start at a random number, so that no other process has the same ones."""


@cache
def _process(pid: int) -> _Process:
    """Make the system calls once. Each would let the writer start with a part of a batch."""
    return _Process(f"{socket.gethostname()}:{pid}", itertools.count(secrets.randbits(48)))
