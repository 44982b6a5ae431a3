"""Applies the rules to rows in the background, with one transaction for all changes that wait.

Invariants:

* Unless its patience is limited, a change is repeated until a transaction with it has committed,
  however long the database is down.
* No change waits for another row. A locked row is left for later, and after a failure each change
  is tried in a transaction of its own.
* A result is reported only after its transaction has committed.
"""

import heapq
import itertools
import logging
import math
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import Any, Final

from attrs import define, field

from dledger_py.client.logs import escaping_logger
from dledger_py.tasks.table.background import Background
from dledger_py.tasks.table.connections import LimitedConnection
from dledger_py.tasks.table.futures import waking_together
from dledger_py.tasks.table.rows import Row
from dledger_py.tasks.table.rules import ALIVE_S, Rule, Situation
from dledger_py.tasks.table.statements import Connection

logger = escaping_logger(__name__)

BATCH_CHANGES_MAX: Final = 500  # A transaction must end long before its time limit.

GATHER_S_PER_JOB: Final = 0.001
GATHER_S_MAX: Final = 0.02
"""After several jobs have started together, how long the next transaction waits for their outcomes.

Quick jobs then also finish together, and share their next pop. Otherwise, their batch splits
further with every transaction.
"""

OUTAGE_PAUSE_S: Final = 0.5

OUTAGE_PATIENCE_S: Final = 10.0
"""What an outage adds to a change's patience. Other processes may still reach the database."""

LOCKED_PAUSE_S: Final = 0.005
FAILED_PAUSE_S: Final = 0.25
"""The first pauses of a change whose row is locked, and of one that fails. They then double."""

LOCKED_PAUSE_S_MAX: Final = 0.25
FAILED_PAUSE_S_MAX: Final = 30.0

INTERRUPTION_S: Final = ALIVE_S / 2
"""A longer gap between two transactions may have kept other workers from renewing their rows."""


class RowUnavailable(Exception):
    """An indefinite error: a row has been locked or unwritable for longer than its change waits."""


@define(eq=False, kw_only=True)
class _Change:
    job_id: str
    rule: Rule[Any]
    result: Future[Any] = field(factory=Future)
    every_s: float | None = None
    is_start: bool = False
    gives_up_at_s: float = math.inf
    pauses: int = 0
    is_alone: bool = False


class Writer:
    """The changes of one process in one database. Any thread may call its methods."""

    def __init__(self, connection: LimitedConnection) -> None:
        self._connection = connection
        self._background = Background("task table writer", self.write_due)
        self._lock = threading.Condition()
        self._waiting: list[tuple[float, int, _Change]] = []  # This is a heap.
        self._order = itertools.count()
        self._unfinished = 0
        self._just_started, self._gather_until_s = set[str](), -math.inf
        """The jobs whose outcomes the next transaction waits for, and until when."""
        self._responded_at_s = self._available_since_s = -math.inf
        self._log_level = logging.WARNING

    def change[T](
        self,
        job_id: str,
        rule: Rule[T],
        *,
        within_s: float = 0,
        patience_s: float = math.inf,
        is_start: bool = False,
    ) -> Future[T]:
        """Apply *rule* to a row. Cancelling the result withdraws the change if that is possible.

        - *within_s*: how long the change may wait for others with which it can share a transaction.
        - *patience_s*: for how long the row may be locked or unwritable. See `RowUnavailable`.
        - *is_start*: whether the job's outcome may follow immediately. See `GATHER_S_MAX`.
        """
        now_s = time.monotonic()
        change = _Change(
            job_id=job_id, rule=rule, is_start=is_start, gives_up_at_s=now_s + patience_s
        )
        with self._lock:
            self._unfinished += 1
            self._just_started.discard(job_id)
        change.result.add_done_callback(self._count_finished)
        self._add(change, _next_multiple_s(within_s) if within_s else now_s)
        return change.result

    def repeat(self, job_id: str, rule: Rule[None], *, every_s: float) -> Future[None]:
        """Apply *rule* to a row at intervals, until the result is cancelled."""
        change = _Change(job_id=job_id, rule=rule, every_s=every_s)
        self._add(change, _next_multiple_s(every_s))
        return change.result

    def wait_written(self, timeout_s: float) -> None:
        """Block until every change except the repeated ones has been applied, or time is up."""
        with self._lock:
            self._waiting = sorted((0.0, order, change) for _, order, change in self._waiting)
            if self._unfinished:
                self._background.wake()
            self._lock.wait_for(lambda: not self._unfinished, timeout_s)

    def write_due(self) -> float:
        """Run one transaction if a change is due, and return the seconds until the next one is."""
        if time.monotonic() >= self._not_before_s and (batch := self._take_batch()):
            self._write(batch)
        with self._lock:
            if not self._waiting:
                return math.inf
            return max(0, max(self._waiting[0][0], self._not_before_s) - time.monotonic())

    @property
    def _not_before_s(self) -> float:
        return self._gather_until_s if self._just_started else -math.inf

    def _add(self, change: _Change, at_s: float) -> None:
        self._schedule(change, at_s)
        self._background.wake(max(at_s, self._not_before_s))

    def _schedule(self, change: _Change, at_s: float) -> None:
        with self._lock:
            heapq.heappush(self._waiting, (at_s, next(self._order), change))

    def _count_finished(self, _result: object) -> None:
        with self._lock:
            self._unfinished -= 1
            if not self._unfinished:
                self._lock.notify_all()

    def _take_batch(self) -> list[_Change]:
        batch: list[_Change] = []
        now_s = time.monotonic()
        with self._lock:
            while self._waiting and self._waiting[0][0] <= now_s and len(batch) < BATCH_CHANGES_MAX:
                if batch and (batch[0].is_alone or self._waiting[0][2].is_alone):
                    break
                if not (change := heapq.heappop(self._waiting)[2]).result.done():
                    batch.append(change)
        return batch

    def _write(self, batch: Sequence[_Change]) -> None:
        has_begun = False

        def work(connection: Connection) -> list[object]:
            nonlocal has_begun
            has_begun = False
            with connection.transaction() as now_s:
                has_begun = True
                return _apply(connection, batch, now_s, self._available_s())

        try:
            results = self._connection.run(work)
        except Exception as error:
            self._try_again(batch, error, is_outage=not has_begun)
            return
        now_s = time.monotonic()
        self._available_since_s = now_s - self._available_s()
        self._responded_at_s, self._log_level = now_s, logging.WARNING
        with self._lock:
            self._just_started = {change.job_id for change in batch if change.is_start}
            others = len(self._just_started) - 1
            self._gather_until_s = now_s + min(others * GATHER_S_PER_JOB, GATHER_S_MAX)
        with waking_together():
            for change, result in zip(batch, results, strict=True):
                self._conclude(change, result, now_s)

    def _available_s(self) -> float:
        now_s = time.monotonic()
        is_interrupted = now_s - self._responded_at_s > INTERRUPTION_S
        return 0.0 if is_interrupted else now_s - self._available_since_s

    def _conclude(self, change: _Change, result: object, now_s: float) -> None:
        change.is_alone = False
        if isinstance(result, RowUnavailable) and now_s < change.gives_up_at_s:
            self._pause(change, LOCKED_PAUSE_S, LOCKED_PAUSE_S_MAX)
        elif change.every_s is not None:
            change.pauses = 0
            self._schedule(change, _next_multiple_s(change.every_s))
        else:
            _resolve(change, result)

    def _try_again(self, batch: Sequence[_Change], error: Exception, *, is_outage: bool) -> None:
        level, self._log_level = self._log_level, logging.DEBUG
        logger.log(level, "cannot use the table of tasks, and will keep trying: %s", error)
        for change in batch:
            if is_outage and time.monotonic() >= change.gives_up_at_s + OUTAGE_PATIENCE_S:
                _resolve(change, RowUnavailable(change.job_id))
            elif is_outage:
                self._schedule(change, _next_multiple_s(OUTAGE_PAUSE_S))
            elif change.is_alone and time.monotonic() >= change.gives_up_at_s:
                _resolve(change, RowUnavailable(change.job_id))
            elif change.is_alone:
                # A renewal that waited for longer would make its attempt look dead.
                self._pause(change, FAILED_PAUSE_S, change.every_s or FAILED_PAUSE_S_MAX)
            else:
                change.is_alone, change.pauses = True, 0
                self._schedule(change, time.monotonic())

    def _pause(self, change: _Change, first_s: float, longest_s: float) -> None:
        pause_s = min(first_s * 2 ** min(change.pauses, 20), longest_s)
        change.pauses += 1
        self._schedule(change, time.monotonic() + pause_s)


def _resolve(change: _Change, result: object) -> None:
    with suppress(InvalidStateError):  # It has been cancelled.
        if isinstance(result, Exception):
            change.result.set_exception(result)
        else:
            change.result.set_result(result)


def _next_multiple_s(interval_s: float) -> float:
    """Return a time within the interval, which the other changes with that interval get too."""
    return (time.monotonic() // interval_s + 1) * interval_s


def _apply(
    connection: Connection, batch: Sequence[_Change], now_s: float, available_s: float
) -> list[object]:
    """Return the result of each change, or `RowUnavailable`. A damaged row makes it raise."""
    ids = {change.job_id for change in batch}
    stored = {row.id: row for row in connection.lock(ids, skip_locked=True)}
    locked = connection.existing("id", absent) if (absent := ids - stored.keys()) else set()
    wanted = {row.started_hash for row in stored.values() if row.unique_hash != row.started_hash}
    hashes = [started_hash for started_hash in wanted if started_hash]
    started = connection.existing("unique_hash", hashes) if hashes else set()
    situation = Situation(now_s=now_s, available_s=available_s, started_hashes=started)
    rows: dict[str, Row] = dict(stored)
    results: list[object] = []
    for change in batch:
        # An abandoned connection can wake up after another one has applied the change.
        if change.job_id in locked or change.result.done():
            results.append(RowUnavailable(change.job_id))
            continue
        row, result = change.rule(rows.get(change.job_id), situation)
        results.append(result)
        if row is not None:
            rows[row.id] = row
            if row.unique_hash is not None:  # A retried job in this batch may have the same key.
                started.add(row.unique_hash)
    if changed := [row for row in rows.values() if row is not stored.get(row.id, row)]:
        connection.save(changed)
    if added := [row for row in rows.values() if row.id not in stored]:
        connection.insert(added)
    return results
