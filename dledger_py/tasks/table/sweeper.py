"""Finds the rows that should have changed by now and sends their jobs again, and deletes old rows.

Invariant: a row whose message was sent is left alone while the broker has a ready message that is
as old. A backlog would otherwise move to the end of its queue again and again.
"""

import logging
import math
import threading
import time
from collections.abc import AsyncIterator, Collection
from concurrent.futures import Future
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import anyio.to_thread
from attrs import define, field

from dledger_py.client import ClientError
from dledger_py.client.deadlines import time_limit
from dledger_py.client.job_requests import count_blocking
from dledger_py.client.logs import escaping_logger
from dledger_py.tasks.errors import TaskLost
from dledger_py.tasks.table import rules
from dledger_py.tasks.table.background import start_thread
from dledger_py.tasks.table.connections import TIMEOUT_S
from dledger_py.tasks.table.rows import create_token, describe_error
from dledger_py.tasks.table.sender import SEND_TIMEOUT_S
from dledger_py.tasks.table.statements import Connection, Statements, limited
from dledger_py.tasks.table.tables import Table, flush_tables
from dledger_py.tasks.topics import TaskTopics

logger = escaping_logger(__name__)

SWEEP_INTERVAL_S: Final = 3.0

FULL_SWEEP_INTERVAL_S: Final = 30.0
"""How often a sweep also looks for lost messages, which takes a query for each topic."""

SWEEP_ROWS_MAX: Final = 500
"""How many rows one step of a sweep handles, so that it does not delay the other steps."""

WAIT_S_MAX: Final = 12 * 3600.0
"""How long a message is assumed to wait if the broker does not say."""

KEEP_FINISHED: Final = timedelta(days=7)


def check_keep_finished(name: str, kept: object) -> None:
    """Raise ValueError unless *kept* is a suitable time to keep the rows of finished jobs."""
    if not isinstance(kept, timedelta) or not timedelta(hours=1) <= kept <= timedelta(36_500):
        raise ValueError(f"{name} must be a timedelta from an hour to 100 years, not {kept!r}")


@define(eq=False, kw_only=True)
class Sweeper:
    """Sweeps the rows of one application in one database, while one of its workers runs."""

    table: Table
    topics: TaskTopics
    topic_names: Collection[str]
    backend: str
    keep_finished: timedelta
    has_table: bool = True
    """A subclass sets this if it has to look for the table first."""
    _stopped: threading.Event = field(factory=threading.Event, init=False)

    def start(self) -> None:
        """Sweep in a thread until `stop`."""
        start_thread("task table sweeper", self._run)

    def stop(self) -> None:
        """Let the thread end after its current sweep."""
        self._stopped.set()

    def _run(self) -> None:
        heartbeat = self._start_heartbeat()
        is_behind, level, full_at_s = False, logging.WARNING, -math.inf
        while not self._stopped.wait(0 if is_behind else SWEEP_INTERVAL_S):
            is_full = is_behind or time.monotonic() >= full_at_s
            try:
                is_behind, level = self.sweep(is_full=is_full), logging.WARNING
            except Exception as error:
                logger.log(
                    level, "cannot sweep the table of tasks, and will keep trying: %s", error
                )
                is_behind, level = False, logging.DEBUG
            if is_full and self.has_table:
                full_at_s = time.monotonic() + FULL_SWEEP_INTERVAL_S
            heartbeat = heartbeat or self._start_heartbeat()
        if heartbeat is not None:
            heartbeat.cancel()

    def _start_heartbeat(self) -> Future[None] | None:
        """The writer tells an outage from a dead worker only if it uses the database regularly."""
        if not self.has_table:
            return None
        return self.table.writer.repeat("", lambda row, _: (row, None), every_s=SWEEP_INTERVAL_S)

    def sweep(self, *, is_full: bool = True) -> bool:
        """Repair and prune one batch of each kind, and return whether there is more to do."""
        now_s = time.time()
        counts = [self._repair(self.topic_names, is_sent=False, by_s=now_s)]
        if is_full:
            counts.append(self._prune(now_s))
            for topic in self.topic_names:
                if self._overdue([topic], is_sent=True, by_s=now_s, skip=0, limit=1):
                    by_s = now_s - self._longest_wait_s(topic)
                    counts.append(self._repair([topic], is_sent=True, by_s=by_s))
            self.table.connection.run(lambda table: table.end_stuck_transactions())
        return max(counts) >= SWEEP_ROWS_MAX

    def _overdue(
        self, topics: Collection[str], *, is_sent: bool, by_s: float, skip: int, limit: int
    ) -> list[str]:
        def query(table: Statements) -> list[str]:
            return table.overdue(topics, is_sent=is_sent, by_s=by_s, skip=skip, limit=limit)

        return self.table.connection.run(limited(query))

    def _repair(self, topics: Collection[str], *, is_sent: bool, by_s: float) -> int:
        """Send a batch of overdue rows again, and return how many have been dealt with.

        Rows that cannot be repaired stay overdue, so it looks past them until the batch is full.
        """
        repaired = skip = 0
        while repaired < SWEEP_ROWS_MAX and not self._stopped.is_set():
            ids = self._overdue(topics, is_sent=is_sent, by_s=by_s, skip=skip, limit=SWEEP_ROWS_MAX)
            count = self._send_again(ids, by_s) if ids else 0
            if count and not self.table.sender.is_succeeding:
                return 0
            repaired, skip = repaired + count, skip + len(ids) - count
            if len(ids) < SWEEP_ROWS_MAX:
                break
        return repaired

    def _send_again(self, ids: Collection[str], by_s: float) -> int:
        token = create_token()
        lost = describe_error(TaskLost("its workers have repeatedly died while it ran"))
        rule = partial(rules.repair, overdue_s=by_s, token=token, lost=lost)
        changes = {job_id: self.table.writer.change(job_id, rule, patience_s=0) for job_id in ids}
        deadline = time.monotonic() + TIMEOUT_S
        repaired = [job_id for job_id, change in changes.items() if _has_effect(change, deadline)]
        if repaired:
            logger.info("sending %d jobs again that had no message", len(repaired))
            self.table.sender.send(self.topics, [(job_id, token) for job_id in repaired])
            self.table.sender.wait_idle(TIMEOUT_S)
        return len(repaired)

    def _prune(self, now_s: float) -> int:
        before = datetime.fromtimestamp(now_s, UTC) - self.keep_finished

        def prune(connection: Connection) -> int:
            with connection.transaction():
                return connection.prune(self.backend, before=before, limit=SWEEP_ROWS_MAX)

        return self.table.connection.run(prune)

    def _longest_wait_s(self, topic: str) -> float:
        try:
            with time_limit(SEND_TIMEOUT_S):
                counts = count_blocking(self.topics.client, topic, topic)
        except ClientError:
            counts = None
        if counts is None or counts.blocked or (counts.ready and counts.oldest_ready_ms is None):
            return WAIT_S_MAX
        return (counts.oldest_ready_ms or 0) / 1000


@asynccontextmanager
async def sweeping(sweepers: Collection[Sweeper]) -> AsyncIterator[None]:
    """Sweep during the block, and afterwards give the tables a moment to save what is left."""
    for sweeper in sweepers:
        sweeper.start()
    try:
        yield
    finally:
        for sweeper in sweepers:
            sweeper.stop()
        if sweepers:
            await anyio.to_thread.run_sync(flush_tables, abandon_on_cancel=True)


def _has_effect(change: Future[bool], deadline: float) -> bool:
    """Wait for a repair. The next sweep finds its row again if that is locked or has a fault."""
    try:
        return change.exception(max(0, deadline - time.monotonic())) is None and change.result()
    except TimeoutError:
        change.cancel()
        return False
