"""Tests how the writer and the sweeper form their batches, on the simulated table."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.table import futures, sweeper, writer
from dledger_py.tasks.table.claims import Claim
from dledger_py.tasks.table.rows import Row
from dledger_py.tasks.table.rules import Verdict
from tests.tasks.stories import TOPIC, wait_for


@pytest.fixture
def story(new_story):
    story = new_story(0)
    story.current = story.processes[0]
    return story


def add_row(story, job_id, unique_key=None):
    now = datetime.fromtimestamp(story.clock.now_s, UTC)
    message = TaskMessage(
        id=job_id, task="index", args=[], kwargs={}, priority=0, run_after=None, enqueued_at=now
    )
    row = Row.from_message(message, backend="shop", topic=TOPIC, unique_key=unique_key)
    story.database.rows[job_id] = row
    return row


def start(story, row):
    return Claim(story.current, row.id, row.token).start()


@pytest.mark.parametrize("problem", ["locked", "unwritable"])
def test_a_sweep_looks_past_a_full_batch_of_bad_rows(story, monkeypatch, problem):
    monkeypatch.setattr(sweeper, "SWEEP_ROWS_MAX", 2)
    rows = [add_row(story, job_id) for job_id in "abcdefg"]
    bad = story.database.begin().locked if problem == "locked" else story.database.unwritable
    bad.update("abcdf")
    story.clock.now_s += 10
    story.current.sweeper.sweep(is_full=False)
    assert ["e", "g"] == [row.id for row in rows if story.database.rows[row.id].token != row.token]


def test_a_retried_job_and_a_later_one_with_its_key_do_not_start_in_one_batch(story):
    failed = add_row(story, "retried", "key")
    story.database.rows[failed.id] = replace(failed, unique_hash=failed.failed_hash)
    starts = [start(story, failed), start(story, add_row(story, "later", "key"))]
    story.current.writer.write_due()
    assert [Verdict.RUN, Verdict.WAIT] == [started.result(0)[1] for started in starts]


def start_together(story, monkeypatch, job_ids):
    monkeypatch.setattr(writer, "GATHER_S_MAX", 0.02)
    claims = [Claim(story.current, job_id, add_row(story, job_id).token) for job_id in job_ids]
    for claim in claims:
        claim.start()
    story.current.writer.write_due()
    return claims


def test_jobs_that_have_started_together_are_saved_together(story, monkeypatch):
    outcomes, saved_counts = [], []
    for claim in start_together(story, monkeypatch, "abc"):
        outcomes.append(claim.succeed("null"))
        story.current.writer.write_due()
        saved_counts.append(sum(outcome.done() for outcome in outcomes))
    assert [0, 0, 3] == saved_counts


def test_a_slow_job_delays_the_outcomes_of_the_others_only_briefly(story, monkeypatch):
    outcome = start_together(story, monkeypatch, "abc")[0].succeed("null")
    wait_s = story.current.writer.write_due()
    story.clock.now_s += wait_s
    story.current.writer.write_due()
    assert (pytest.approx(0.002, abs=1e-5), True) == (wait_s, outcome.done())


def test_a_job_that_has_started_alone_delays_nothing(story, monkeypatch):
    start_together(story, monkeypatch, "a")
    started = start(story, add_row(story, "b"))
    story.current.writer.write_due()
    assert started.done()


def test_only_a_committed_row_that_has_none_before_it_is_sent_without_a_read(story):
    sender = story.current.sender
    for job_id in "ab":
        sender.send_committed(story.broker, add_row(story, job_id))
    story.database.rows.clear()
    sender.send_waiting()
    assert ["a"] == [message.body.id for message in story.broker.messages]


def test_an_event_loop_is_woken_once_after_all_results_of_a_batch(story, monkeypatch):
    wakeups, waiter = [], SimpleNamespace(set=None, wait=lambda: wait_for(bool))

    def call_in_loop(_callback):
        wakeups.append([started.done() for started in starts])

    backend = SimpleNamespace(Event=lambda: waiter, scheduler=lambda: call_in_loop)
    monkeypatch.setattr(futures, "running_backend", lambda: backend)
    starts = [start(story, add_row(story, job_id)) for job_id in "abc"]
    for started in starts:
        futures.wait_result(started).send(None)
    story.current.writer.write_due()
    assert [[True] * 3] == wakeups
