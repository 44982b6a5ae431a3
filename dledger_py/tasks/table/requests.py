"""What an application does to the table, usually as a part of its own transaction.

Invariants:

* A job without a key costs one `INSERT`.
* The row of a running job is not locked, because its worker could then neither renew it nor save
  the outcome, and would look dead.
"""

import json
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from dledger_py.tasks.errors import TaskCancelled
from dledger_py.tasks.table import rules
from dledger_py.tasks.table.rows import MERGED, Row, Status, describe_error
from dledger_py.tasks.table.rules import Rule
from dledger_py.tasks.table.statements import Statements

INSERTS_MAX: Final = 10
"""An insert is repeated only if a worker starts the job that was in its way at that very moment."""


def enqueue(statements: Statements, rows: Sequence[Row], idempotent: Sequence[bool]) -> list[Row]:
    """Insert *rows*, and return for each one either itself or the earlier row that has its key.

    *idempotent* says which rows have the id of an idempotency key. An earlier row with the unique
    key stays locked until the transaction ends, so its job starts only after the caller's changes.
    """
    statements.insert(rows)
    return [
        _row_of_key(statements, row, is_idempotent) if is_idempotent or row.unique_hash else row
        for row, is_idempotent in zip(rows, idempotent, strict=True)
    ]


def _row_of_key(statements: Statements, row: Row, is_idempotent: bool) -> Row:
    for _ in range(INSERTS_MAX):
        if same_id := statements.read([row.id]):  # That job may be running, so it is not locked.
            return _job_of(statements, same_id[0])
        if (stored := statements.lock_duplicate(row)) is not None:
            if (extended := rules.extend_expiry(stored, row.expires_at)) is not stored:
                statements.save([extended])
            if not is_idempotent:
                return extended
            # The next read finds this row, or that of a caller who was faster with the same key.
            statements.insert([row.as_merged_into(stored)])
        else:
            statements.insert([row])
    raise RuntimeError(f"the table of tasks neither accepts job {row.id} nor has one with its key")


def _job_of(statements: Statements, row: Row) -> Row:
    if row.status != MERGED:
        return row
    jobs = statements.read([json.loads(row.return_value)])
    # The job is missing only if both rows are being deleted. This call itself has never run.
    return jobs[0] if jobs else replace(row, status=Status.CANCELLED.value, return_value="null")


def read(statements: Statements, job_id: str) -> Row | None:
    """Return the whole row of a job, if there is one."""
    rows = statements.read([job_id])
    return rows[0] if rows and rows[0].status != MERGED else None


def lock(statements: Statements, job_id: str) -> Row | None:
    """Return a row for `cancel` or `retry`, which is locked unless its job is running."""
    rows = statements.read([job_id])
    if rows and rows[0].status != Status.RUNNING:
        rows = statements.lock([job_id], skip_locked=False)
    return rows[0] if rows else None


def cancel(statements: Statements, row: Row) -> bool:
    """Cancel the job of a locked row if it is waiting, and return whether it was."""
    error = describe_error(TaskCancelled("the task was cancelled"))
    return _apply(statements, row, partial(rules.cancel, error=error))


def retry(statements: Statements, row: Row, *, topic: str, token: str) -> bool:
    """Let a failed or cancelled job wait for the message with *token*, and say if it does."""
    return _apply(statements, row, partial(rules.retry, token=token, topic=topic))


def is_valid_id(job_id: object) -> bool:
    """Check whether a row could have this id. PostgreSQL refuses some other texts."""
    return isinstance(job_id, str) and job_id.isascii() and job_id.isalnum()


def _apply(statements: Statements, row: Row, rule: Rule[bool]) -> bool:
    changed, result = rule(row, rules.Situation(now_s=time.time()))
    if changed is not None and changed is not row:
        statements.save([changed])
    return result
