"""Sends the messages of rows in the background.

Invariants:

* A message is sent only for a row that has been read from the database or inserted in autocommit
  mode, so never for one that was rolled back, or whose transaction is still open.
* Each message is tried once. The sweeps find whatever has been left.
"""

import logging
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterable
from functools import partial
from typing import Final

from attrs import frozen

from dledger_py.client import Receipt
from dledger_py.client.deadlines import time_limit
from dledger_py.client.logs import escaping_logger
from dledger_py.tasks.table import rules
from dledger_py.tasks.table.background import Background
from dledger_py.tasks.table.connections import LimitedConnection
from dledger_py.tasks.table.rows import Row
from dledger_py.tasks.table.statements import limited
from dledger_py.tasks.table.writer import Writer
from dledger_py.tasks.topics import Send, TaskTopics

logger = escaping_logger(__name__)

BATCH_ROWS_MAX: Final = 128  # The arguments of each row may have 4 MiB.

WAITING_MAX: Final = 100_000
"""Beyond this many, the oldest rows are left to the sweeps."""

SEND_TIMEOUT_S: Final = 2.0
"""This is enough for a leader change, and limits how long one topic holds up the others."""

BURST_PAUSE_S: Final = 0.02
"""If several jobs have arrived during one send, the next batch waits this long for more."""

MARK_WITHIN_S: Final = 0.5
"""Most jobs have started by then, so their rows need not be written to record the send."""


@frozen
class _Unsent:
    topics: TaskTopics
    job_id: str
    token: str
    committed: Row | None = None


class Sender:
    """The unsent rows of one process in one database. Any thread may call its methods."""

    def __init__(self, database: str | None, connection: LimitedConnection, writer: Writer) -> None:
        self._database, self._connection, self._writer = database, connection, writer
        self._background = Background("task table sender", self.send_waiting)
        self._lock = threading.Condition()
        self._waiting = deque[_Unsent](maxlen=WAITING_MAX)
        self._is_sending = self._is_in_burst = False
        self._log_level = logging.WARNING

    def send(self, topics: TaskTopics, tokens: Iterable[tuple[str, str]]) -> None:
        """Send the message of each row that has one of these pairs of an id and a token."""
        with self._lock:
            self._waiting.extend(_Unsent(topics, job_id, token) for job_id, token in tokens)
        self._background.wake()

    def send_committed(self, topics: TaskTopics, row: Row) -> None:
        """Like `send`, for a row that is known to be committed, and so need not be read first."""
        with self._lock:
            kept = None if self._waiting else row  # A backlog of rows could fill the memory.
            self._waiting.append(_Unsent(topics, row.id, row.token, kept))
        self._background.wake()

    @property
    def is_idle(self) -> bool:
        """Whether every send has succeeded or failed."""
        with self._lock:
            return not self._waiting and not self._is_sending

    @property
    def is_succeeding(self) -> bool:
        """Whether the most recent sends have succeeded."""
        return self._log_level == logging.WARNING

    def wait_idle(self, timeout_s: float) -> None:
        """Block until `is_idle`, or until time is up."""
        with self._lock:
            self._lock.wait_for(lambda: self.is_idle, timeout_s)

    def send_waiting(self) -> float:
        """Send one batch, and return the seconds until the next one."""
        if self._is_in_burst:
            time.sleep(BURST_PAUSE_S)
        with self._lock:
            count = min(len(self._waiting), BATCH_ROWS_MAX)
            batch = [self._waiting.popleft() for _ in range(count)]
            self._is_sending = bool(batch)
        try:
            if batch:
                self._send_batch(batch)
        except Exception as error:
            self._report(error)
        with self._lock:
            self._is_sending = False
            self._is_in_burst = 1 < len(self._waiting) < BATCH_ROWS_MAX
            self._lock.notify_all()
            return 0 if self._waiting else math.inf

    def _send_batch(self, batch: list[_Unsent]) -> None:
        rows = {unsent.job_id: unsent.committed for unsent in batch}
        if ids := [job_id for job_id, row in rows.items() if row is None]:
            stored = self._connection.run(limited(lambda table: table.read(ids)))
            rows.update((row.id, row) for row in stored)
        by_topic = defaultdict[tuple[TaskTopics, str], list[Send]](list)
        for unsent in batch:
            if (row := rows[unsent.job_id]) and rules.needs_message(row, unsent.token):
                by_topic[unsent.topics, row.topic].extend(self._as_send(row))
        for (topics, _), sends in by_topic.items():
            if sends:
                self._send_to_topic(topics, sends)

    def _as_send(self, row: Row) -> list[Send]:
        try:
            return [Send(topic=row.topic, message=row.as_message(self._database))]
        except ValueError as error:
            logger.warning("cannot send job %s, whose arguments are damaged: %s", row.id, error)
            return []

    def _send_to_topic(self, topics: TaskTopics, sends: list[Send]) -> None:
        with time_limit(SEND_TIMEOUT_S):
            outcomes = topics.send_all(sends)
        for send, outcome in zip(sends, outcomes, strict=True):
            if not isinstance(outcome, Receipt):
                self._report(outcome)
                continue
            assert send.message.token is not None
            mark = partial(rules.mark_sent, token=send.message.token)
            self._writer.change(send.message.id, mark, within_s=MARK_WITHIN_S)
        if all(isinstance(outcome, Receipt) for outcome in outcomes):
            self._log_level = logging.WARNING

    def _report(self, error: Exception) -> None:
        level, self._log_level = self._log_level, logging.DEBUG
        logger.log(level, "cannot send a job now, so a worker will send it later: %s", error)
