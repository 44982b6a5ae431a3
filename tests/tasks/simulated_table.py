"""A database and a broker in memory, whose faults a test draws, for the rules of the table."""

import math
from collections import deque
from contextlib import contextmanager
from types import SimpleNamespace

from attrs import define, field
from msgspec.structs import replace

from dledger_py.client import Receipt, SendUncertain
from dledger_py.tasks.table.connections import TIMEOUT_S
from dledger_py.tasks.table.postgresql import SERVER_TIMEOUT_MS
from dledger_py.tasks.table.rows import CHANGING_COLUMNS


class Clock:
    now_s = 1_800_000_000.0

    def time(self):
        return self.now_s

    monotonic = time


class DatabaseFailure(Exception):
    """A statement has failed, or has had no reply."""


class WouldWait(Exception):
    """A statement would wait for another transaction, so the test rolls its own back."""


class Database:
    """Has row locks and unique columns, and shows each statement what has been committed."""

    def __init__(self, clock):
        self.clock, self.rows, self.open, self.is_down = clock, {}, [], False
        self.unwritable = set()
        """The ids of the rows whose updates fail."""
        self.on_commit = lambda _old, _new: None

    def begin(self):
        self.open.append(transaction := Transaction(self))
        return transaction

    def end_silent_transactions(self, draw):
        """A transaction without a client may still commit until the server's time limit."""
        for transaction in [other for other in self.open if other.ends_at_s < math.inf]:
            if self.clock.now_s >= transaction.ends_at_s:
                transaction.roll_back()
            elif transaction.is_complete and draw(0.2):
                transaction.commit()


@define(eq=False)
class Transaction:
    """Implements `Statements`."""

    database: Database
    locked: set = field(factory=set)
    written: dict = field(factory=dict)
    ends_at_s: float = math.inf
    is_complete: bool = False
    has_time_limits: bool = True

    def commit(self):
        for job_id, row in self.written.items():
            self.database.on_commit(self.database.rows.pop(job_id, None), row)
            if row is not None:
                self.database.rows[job_id] = row
        hashes = [row.unique_hash for row in self.database.rows.values() if row.unique_hash]
        assert len(hashes) == len(set(hashes)), "the unique index would refuse this"
        self.roll_back()

    def roll_back(self):
        self.database.open.remove(self)

    def _visible(self):
        return {job_id: row for job_id, row in (self.database.rows | self.written).items() if row}

    def _others(self):
        return [other for other in self.database.open if other is not self]

    def _is_free(self, job_id):
        return not any(job_id in other.locked for other in self._others())

    def insert(self, rows):
        for row in rows:
            pending = [new for other in self._others() for new in other.written.values() if new]
            if any(_is_duplicate(row, other) for other in pending):
                raise WouldWait
            if not any(_is_duplicate(row, other) for other in self._visible().values()):
                self.locked.add(row.id)
                self.written[row.id] = row

    def lock_duplicate(self, row):
        for other in self._visible().values():
            if _is_duplicate(row, other):
                self.lock([other.id], skip_locked=False)
                return other
        return None

    def read(self, ids):
        return [row for job_id, row in self._visible().items() if job_id in ids]

    def lock(self, ids, *, skip_locked):
        rows = [row for row in self.read(ids) if self._is_free(row.id)]
        if not skip_locked and len(rows) < len(self.read(ids)):
            raise WouldWait
        self.locked.update(row.id for row in rows)
        return [replace(row, arguments="") for row in rows]

    def save(self, rows):
        for row in rows:
            assert row.id in self.locked
            if row.id in self.database.unwritable:
                raise DatabaseFailure("a trigger has refused the row")
            pending = [new for other in self._others() for new in other.written.values() if new]
            if any(_is_duplicate(row, other) for other in pending):
                raise WouldWait
            changes = {name: getattr(row, name) for name in CHANGING_COLUMNS}
            self.written[row.id] = replace(self._visible()[row.id], **changes)

    def existing(self, column, values):
        return {getattr(row, column) for row in self._visible().values()} & set(values)

    def overdue(self, topics, *, is_sent, by_s, skip, limit):
        rows = [
            row
            for row in self._visible().values()
            if row.topic in topics and row.is_sent == is_sent and (row.check_at or math.inf) <= by_s
        ]
        return [row.id for row in sorted(rows, key=lambda row: row.check_at)[skip:][:limit]]

    def prune(self, backend, *, before, limit):
        old = [
            row.id
            for row in self._visible().values()
            if row.finished_at and max(row.finished_at, row.run_after or row.finished_at) < before
        ]
        rows = self.lock(old[:limit], skip_locked=True)
        self.written.update({row.id: None for row in rows})
        return len(rows)

    def end_stuck_transactions(self):
        pass

    @contextmanager
    def transaction(self):
        yield self.database.clock.now_s


def _is_duplicate(row, other):
    return row.id == other.id or (row.unique_hash and row.unique_hash == other.unique_hash)


@define(eq=False)
class FaultyConnection:
    """Replaces a `LimitedConnection`. Each item of `faults` affects one piece of work."""

    database: Database
    faults: deque = field(factory=deque)
    blocked_until_s: float = 0.0

    def run(self, work):
        now_s = self.database.clock.now_s
        if self.database.is_down or now_s < self.blocked_until_s:
            raise DatabaseFailure("the database does not respond")
        fault = self.faults.popleft() if self.faults else None
        transaction = self.database.begin()
        try:
            result = work(transaction)
        except DatabaseFailure, WouldWait:
            transaction.roll_back()
            raise
        if fault is None:
            transaction.commit()
            return result
        if fault == "fails":
            transaction.roll_back()
        elif fault == "loses its reply":
            transaction.commit()
        else:
            transaction.is_complete = fault == "hangs in its commit"
            transaction.ends_at_s = now_s + SERVER_TIMEOUT_MS / 1000
            self.blocked_until_s = now_s + TIMEOUT_S
        raise DatabaseFailure(f"the statement {fault}")


@define(eq=False)
class Stored:
    """A message. It has the attributes of a `Message` that the runner reads."""

    body: object
    visible_at_s: float
    delivery_attempt: int = 1
    properties: dict = field(factory=dict)
    lease: object = None


class Broker:
    """Replaces `TaskTopics` too."""

    client = None

    def __init__(self, clock):
        self.clock, self.messages, self.dead_letters = clock, [], []
        self.is_down, self.lost_replies = False, 0

    def store(self, body, **fields):
        due_s = max(self.clock.now_s, body.due_at.timestamp())
        self.messages.append(Stored(body, due_s, **fields))

    def send_all(self, sends):
        uncertain = SendUncertain(sends[0].topic, "id", "there was no reply")
        if self.is_down:
            return [uncertain] * len(sends)
        for send in sends:
            self.store(send.message)
        if self.lost_replies:
            self.lost_replies -= 1
            return [uncertain] * len(sends)
        places = {"topic": "t", "broker": "b", "queue_id": 0, "queue_offset": 0}
        return [Receipt(message_id="", offset_message_id="", status="SEND_OK", **places)] * len(
            sends
        )

    def ready(self):
        now_s = self.clock.now_s
        return [
            message
            for message in self.messages
            if message.lease is None and message.visible_at_s <= now_s
        ]

    def count(self, *_):
        if self.is_down:
            return None
        ages = [1000 * (self.clock.now_s - message.visible_at_s) for message in self.ready()]
        return SimpleNamespace(blocked=0, ready=len(ages), oldest_ready_ms=max(ages, default=None))
