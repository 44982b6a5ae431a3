"""Draws stories of requests and faults, and runs the table's real code through them in one thread.

The writer, the sender, the sweeper and the runner are the product's own. Only their threads are
replaced by steps, and the database and the broker by those of `simulated_table`.
"""

import random
from collections import Counter
from concurrent.futures import CancelledError
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from types import SimpleNamespace, coroutine

import pytest
from attrs import define, field

from dledger_py.remoting.wire.properties import RESEND_KEYS
from dledger_py.tasks import runners
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.table import background, requests, rows, sender, sweeper, writer
from dledger_py.tasks.table.rows import Row, Status
from dledger_py.tasks.table.rules import SILENCE_S
from dledger_py.tasks.table.sender import Sender
from dledger_py.worker import Postpone, Reject
from tests.tasks.simulated_table import (
    Broker,
    Clock,
    Database,
    DatabaseFailure,
    FaultyConnection,
    WouldWait,
)

TOPIC = "shop-index"
ATTEMPTS, BACKOFF_S, SLOTS, TICK_S = 2, 4, 3, 0.5
HANDLER = SimpleNamespace(attempts=ATTEMPTS, timeout_s=None, retry_delay_s=lambda _: BACKOFF_S)
FAULTS = ("fails", "loses its reply")
HANGS = ("hangs before its commit", "hangs in its commit")


@coroutine
def wait_for(is_done):
    while not is_done():
        yield


async def result_of(future):
    await wait_for(future.done)
    return future.result()


@define(eq=False)
class Run:
    """One call of the task."""

    job_id: str
    key: str | None
    ends_at_s: float
    error: Exception | None


class Process(runners.JobRunner):
    """A process that enqueues jobs and runs them."""

    def __init__(self, story):
        self.story, self.deliveries, self.runs = story, [], []
        self.connection = FaultyConnection(story.database)
        self.writer = writer.Writer(self.connection)
        self.sender = Sender(None, self.connection, self.writer)
        self.sweeper = sweeper.Sweeper(
            table=self,
            topics=story.broker,
            topic_names=[TOPIC],
            backend="shop",
            keep_finished=timedelta(hours=1),
        )
        self.writer.repeat("", lambda row, _: (row, None), every_s=sweeper.SWEEP_INTERVAL_S)
        self.last_fault_s = self.swept_at_s = 0

    def topics(self):
        return self.story.broker

    def table_of(self, body):
        return self

    def new_row(self, body):
        return Row.from_message(body, backend="shop", topic=TOPIC)

    def check(self, body):
        pass

    def write(self):
        while self.writer.write_due() == 0:
            pass

    def step(self):
        story, now_s = self.story, self.story.clock.now_s
        story.current = self
        if not story.broker.is_down:
            for message in story.broker.ready()[: SLOTS - len(self.deliveries)]:
                message.lease = lease = object()
                delivery = self.intercept(HANDLER, message.body, message, self.call)
                self.deliveries.append((delivery, message, lease))
        for _ in range(2):
            for item in self.deliveries.copy():
                try:
                    item[0].send(None)
                except StopIteration as stop:
                    self.deliveries.remove(item)
                    story.settle(*item[1:], stop.value)
            self.write()
        if now_s >= self.swept_at_s + sweeper.SWEEP_INTERVAL_S:
            self.swept_at_s = now_s
            with suppress(DatabaseFailure):
                self.sweeper.sweep()
        self.sender.send_waiting()

    async def call(self, attempt):
        self.runs.append(run := self.story.start_run(attempt.message.id, attempt.message.token))
        await wait_for(lambda: self.story.clock.now_s >= run.ends_at_s)
        self.runs.remove(run)
        return run.error


@define(eq=False)
class Request:
    """An application's open transaction."""

    transaction: object
    process: Process
    tokens: list = field(factory=list)
    jobs: list = field(factory=list)


class Story:
    def __init__(self, seed, clock):
        self.random, self.clock = random.Random(seed), clock
        self.database, self.broker = Database(clock), Broker(clock)
        self.database.on_commit = self.observe
        self.processes = [Process(self) for _ in range(2)]
        self.requests, self.ids, self.is_calm = [], count(), False
        self.keys, self.committed, self.deleted, self.pruned = {}, set(), set(), set()
        self.owed = set()
        """The jobs that must start again, because a transaction has relied on that."""
        self.successes, self.interrupted = Counter(), set()

    def draw(self, probability):
        return self.random.random() < probability

    # --- what must always hold -------------------------------------------------------------------

    def observe(self, old, new):
        if new is None:
            assert old.is_finished, "an unfinished row was pruned"
            self.pruned.add(old.id)
            return
        if old is not None and old.status == Status.SUCCESSFUL:
            assert new == old, "a successful job has changed"
        assert (new.check_at is None) == new.is_finished, "the sweeps would never find this row"
        if new.status == Status.CANCELLED:
            self.owed.discard(new.id)

    def start_run(self, job_id, token):
        row = self.database.rows.get(job_id)
        key = None if job_id in self.deleted else self.keys[job_id]  # A dead letter has no key.
        assert job_id in self.committed, "a job runs although its transaction has not committed"
        assert row is not None
        assert row.status == Status.RUNNING, "a job runs although its row does not say so"
        assert row.token == token, "a message that was replaced has started its job"
        assert row.topic == TOPIC, "the job of another environment runs"
        assert self.clock.now_s >= row.due_s, "a job runs before it is due"
        assert not self.successes[job_id] or job_id in self.interrupted, "a finished job runs again"
        for other in (run for process in self.processes for run in process.runs):
            assert other.job_id != job_id, "two attempts of a job overlap"
            assert not (key and other.key == key), "two jobs with one key overlap"
        self.owed.discard(job_id)
        errors = [None, None, None, KeyError("price"), Postpone(after=2), Reject("invalid")]
        error = None if self.is_calm else self.random.choice(errors)
        self.successes[job_id] += error is None
        ends_at_s = self.clock.now_s + self.random.choice([0, 0, 1, 5, 45])
        return Run(job_id, key, ends_at_s, error)

    def settle(self, message, lease, error):
        if self.broker.is_down or message.lease is not lease or message not in self.broker.messages:
            self.expire(message, lease)
            return
        message.lease, job_id = None, message.body.id
        if isinstance(error, Postpone):
            message.visible_at_s = self.clock.now_s + error.after_s
            return
        if error is None:
            assert job_id in self.database.rows or job_id in self.deleted, "a message was dropped"
        elif not isinstance(error, Reject) and message.delivery_attempt < ATTEMPTS:
            message.delivery_attempt += 1
            message.visible_at_s = self.clock.now_s + BACKOFF_S
            return
        else:
            self.broker.dead_letters.append(message.body)
        self.broker.messages.remove(message)

    def expire(self, message, lease):
        if message.lease is lease:
            message.lease = None

    # --- what the application does ---------------------------------------------------------------

    def begin(self):
        if len(self.requests) < 3 and not self.database.is_down:
            self.requests.append(Request(self.database.begin(), self.random.choice(self.processes)))

    def in_request(self, action):
        if not self.requests:
            self.begin()
        if self.requests:
            request = self.random.choice(self.requests)
            try:
                action(request)
            except WouldWait, DatabaseFailure:
                self.end(request, commit=False)

    def enqueue(self, request):
        now, key = datetime.fromtimestamp(self.clock.now_s, UTC), self.random.choice([None, *"ab"])
        topic = "production-index" if self.draw(0.05) else TOPIC
        message = TaskMessage(
            id=f"job{next(self.ids)}",
            task="index",
            args=[],
            kwargs={},
            priority=0,
            run_after=now + timedelta(seconds=30) if self.draw(0.2) else None,
            enqueued_at=now,
        )
        row = Row.from_message(message, backend="shop", topic=topic, unique_key=key and topic + key)
        self.keys[row.id] = key
        [stored] = requests.enqueue(request.transaction, [row], [False])
        if topic == TOPIC:
            request.tokens.append((row.id, row.token))
            request.jobs.append(stored.id)

    def cancel(self, request):
        if row := self._lock_any(request):
            requests.cancel(request.transaction, row)

    def retry(self, request):
        if row := self._lock_any(request):
            token = rows.create_token()
            requests.retry(request.transaction, row, topic=TOPIC, token=token)
            request.tokens.append((row.id, token))

    def _lock_any(self, request):
        ids = [row.id for row in self.database.rows.values() if row.topic == TOPIC]
        return requests.lock(request.transaction, self.random.choice(ids)) if ids else None

    def end(self, request, *, commit):
        self.requests.remove(request)
        if commit and not self.database.is_down:
            self.committed.update(request.jobs)
            self.owed.update(request.jobs)
            request.transaction.commit()
            self.owed -= {job_id for job_id in request.jobs if self._is_cancelled(job_id)}
        else:
            request.transaction.roll_back()
        if self.is_calm or self.draw(0.8):  # Otherwise, the process has died after its commit.
            request.process.sender.send(self.broker, request.tokens)

    def _is_cancelled(self, job_id):
        return self.database.rows[job_id].status == Status.CANCELLED

    # --- what goes wrong -------------------------------------------------------------------------

    def disturb_statements(self):
        """A process that cannot reach the database for longer is rightly presumed dead."""
        process = self.random.choice(self.processes)
        if self.clock.now_s > process.last_fault_s + 30 and not process.connection.faults:
            process.last_fault_s = self.clock.now_s
            process.connection.faults.extend(self.random.choices([*FAULTS, None], k=3))
            process.connection.faults.append(self.random.choice([*HANGS, None]))

    def kill(self):
        process = self.processes.pop(self.random.randrange(len(self.processes)))
        for delivery, message, lease in process.deliveries:
            delivery.close()
            self.interrupted.add(message.body.id)
            self.expire(message, lease)
        for request in [request for request in self.requests if request.process is process]:
            self.end(request, commit=False)
        self.processes.append(Process(self))

    def expire_leases(self):
        for message in self.broker.messages:
            message.lease = None

    def resend(self):
        if self.broker.dead_letters:
            body = self.broker.dead_letters.pop(0)
            row = self.database.rows.get(body.id)
            is_free = not any(body.id in other.locked for other in self.database.open)
            if row is not None and row.status == Status.FAILED and is_free and self.draw(0.5):
                del self.database.rows[body.id]  # It has been pruned.
                self.deleted.add(body.id)
            self.broker.store(body, properties={RESEND_KEYS: ""})

    def purge(self):
        self.broker.messages = [
            message for message in self.broker.messages if RESEND_KEYS in message.properties
        ]

    def outlast_silence(self):
        """The database is down for so long that every running row becomes overdue."""
        self.database.is_down = True
        self.clock.now_s += SILENCE_S
        self.pass_time(TICK_S)
        self.database.is_down = False
        late = self.random.choice(self.processes)
        late.connection.blocked_until_s, late.last_fault_s = self.clock.now_s + 5, self.clock.now_s
        late.connection.faults.clear()

    def spoil_row(self):
        waiting = [row.id for row in self.database.rows.values() if not row.worker_ids]
        if waiting and not self.database.unwritable and not self.database.open:
            self.database.unwritable.add(self.random.choice(waiting))

    def act(self):
        database, broker, random = self.database, self.broker, self.random
        actions = {
            self.begin: 6,
            lambda: self.in_request(self.enqueue): 14,
            lambda: self.in_request(self.cancel): 2,
            lambda: self.in_request(self.retry): 2,
            lambda: (
                self.requests and self.end(random.choice(self.requests), commit=self.draw(0.85))
            ): 14,
            self.disturb_statements: 6,
            self.kill: 0.5,
            self.expire_leases: 2,
            self.resend: 3,
            self.purge: 0.3,
            self.spoil_row: 0.5,
            self.outlast_silence: 0.5,
            lambda: setattr(broker, "lost_replies", 1): 2,
            lambda: setattr(broker, "is_down", self.draw(0.2)): 4,
            lambda: setattr(database, "is_down", self.draw(0.2)): 4,
            lambda: self.pass_time(40): 1.5,
        }
        random.choices(list(actions), actions.values())[0]()

    def pass_time(self, duration_s):
        for _ in range(int(duration_s / TICK_S)):
            self.clock.now_s += TICK_S
            self.database.end_silent_transactions(self.draw)
            for process in self.processes:
                process.step()

    def play(self):
        for _ in range(150):
            self.act()
            self.pass_time(self.random.choice([0, TICK_S, 1]))
        self.is_calm, self.database.is_down, self.broker.is_down = True, False, False
        for request in self.requests.copy():
            self.end(request, commit=True)
        self.wait_finished()  # One bad row holds up neither the other keys nor the sweeps.
        self.database.unwritable.clear()
        self.wait_finished()
        assert set() == self.owed, "a committed job has not started after its commit"
        assert self.deleted - self.pruned <= self.database.rows.keys(), "a resent job has no row"

    def wait_finished(self):
        def unfinished():
            bad = self.database.unwritable
            bad_keys = {self.keys[job_id] for job_id in bad} - {None}
            return [
                row
                for row in self.database.rows.values()
                if row.topic == TOPIC and not row.is_finished
                if row.id not in bad and self.keys[row.id] not in bad_keys
            ] or ([] if bad else self.broker.messages)

        for _ in range(250):
            if not unfinished():
                return
            self.pass_time(10)
        assert [] == unfinished()


@pytest.fixture
def new_story(monkeypatch):
    """Provide a function that creates the story of a seed."""
    clock, tokens, stories = Clock(), count(), []

    def has_effect(change, _deadline, wait=sweeper._has_effect):
        stories[-1].current.write()
        return wait(change, 0)

    def create(seed):
        stories.append(Story(seed, clock))
        monkeypatch.setattr(sweeper, "count_blocking", stories[-1].broker.count)
        return stories[-1]

    for module in (writer, sweeper, requests):
        monkeypatch.setattr(module, "time", clock)
    for module in (rows, sweeper):
        monkeypatch.setattr(module, "create_token", lambda: f"token{next(tokens)}")
    monkeypatch.setattr(background.Background, "wake", lambda *_: None)
    monkeypatch.setattr(writer, "GATHER_S_MAX", 0)
    monkeypatch.setattr(sender, "BURST_PAUSE_S", 0)
    monkeypatch.setattr(Sender, "wait_idle", lambda *_: None)
    monkeypatch.setattr(sweeper, "_has_effect", has_effect)
    monkeypatch.setattr(runners, "wait_result", result_of)
    monkeypatch.setattr(runners, "age_s", lambda _: 0)
    monkeypatch.setattr(runners, "fatal_reason", lambda *_: None)
    monkeypatch.setattr(runners.anyio, "get_cancelled_exc_class", lambda: CancelledError)
    yield create
    for process in stories[-1].processes:
        for delivery, *_ in process.deliveries:
            delivery.close()
