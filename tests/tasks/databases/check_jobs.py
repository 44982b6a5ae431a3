"""`make suite NAME=tasks`: tests what the table promises while its database works."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import anyio
import pytest

from dledger_py.admin import Admin, job_actions
from dledger_py.admin.jobs import list_jobs
from dledger_py.client import NoRoute, Refused, Unreachable
from dledger_py.tasks.table import sweeper
from dledger_py.tasks.table.tables import flush_tables
from dledger_py.tasks.topics import TaskTopics
from tests.polling import block_until
from tests.tasks.databases.drivers import open_driver
from tests.tasks.databases.short_times import QUICK_TAKEOVER, shorten

pytestmark = pytest.mark.parametrize("kind", ["django", "django-sqlite", "sqlalchemy", "asyncpg"])


def refuse_sends(monkeypatch):
    def refuse(_topics, sends):
        return [NoRoute(send.topic, "all brokers are down") for send in sends]

    monkeypatch.setattr(TaskTopics, "send_all", refuse)


def finish_long_ago(shop, job_id):
    long_ago = datetime.now(UTC).replace(tzinfo=None) - timedelta(days=8)
    shop.sql("UPDATE TASKS SET finished_at = :time WHERE id = :id", time=str(long_ago), id=job_id)


def test_a_job_runs_only_if_its_transaction_commits(shop):
    with suppress(KeyError), shop.transaction() as request:
        undone = [request.enqueue("rolled back")]
        raise KeyError
    with shop.transaction() as request:
        job = request.enqueue("committed")
        with suppress(KeyError), request.savepoint():
            undone.append(request.enqueue("savepoint"))
            raise KeyError
        shop.rocketmq.assert_not_delivered(shop.topic)
    assert ["committed"] == shop.run_all()
    assert ("SUCCESSFUL", '"done"') == (shop.status(job), shop.row(job).return_value)
    assert ([None, None], []) == ([*map(shop.row, undone)], shop.rocketmq.dead_letters())


def test_the_workers_send_what_an_outage_has_left_behind(shop, monkeypatch):
    with monkeypatch.context() as outage:
        refuse_sends(outage)
        for value in "abc":
            shop.enqueue(value)
        flush_tables()
    shop.sweep(5)
    assert ["a", "b", "c"] == sorted(shop.run_all())


def test_a_broker_group_that_is_down_does_not_hold_back_unsent_jobs(shop, monkeypatch):
    def fail(*_):
        raise Unreachable("broker-b", "it is down")

    shop.enqueue("sent")
    flush_tables()
    with monkeypatch.context() as outage:
        refuse_sends(outage)
        shop.enqueue("unsent")
        flush_tables()
    monkeypatch.setattr(sweeper, "count_blocking", fail)
    shop.sweep(100)
    assert 2 == len(shop.rocketmq.messages(shop.topic))
    assert ["sent", "unsent"] == sorted(shop.run_all())


def test_a_failure_counts_as_an_attempt_and_a_postponement_does_not(shop):
    failing, postponed = shop.enqueue("fails once"), shop.enqueue("postpones")
    with shop.worker(attempts=2, backoff=0):
        shop.wait_status("SUCCESSFUL", failing, postponed)
    assert (2, ["KeyError"]) == (shop.attempts(failing), shop.errors(failing))
    assert (1, []) == (shop.attempts(postponed), shop.errors(postponed))


def test_any_text_can_be_stored(shop):
    def echo(value):
        if value.endswith("!"):
            raise ValueError(value + "\ud800" + 10**6 * "x")
        return value

    shop.function = echo
    good, bad = shop.enqueue("\0é😀%s", fair_key="é😀%s"), shop.enqueue("\0é😀!")
    assert ["\0é😀!", "\0é😀%s"] == sorted(shop.run_all())
    assert ["SUCCESSFUL", "FAILED"] == [shop.status(good), shop.status(bad)]
    assert len(shop.row(bad).errors) < 10_000


def test_a_finished_job_does_not_run_again(shop):
    shop.enqueue("once"), shop.enqueue("fails")
    shop.run_all()
    shop.copy_messages()
    shop.sweep(86_400)
    assert ["fails", "once"] == sorted(shop.run_all())


def test_a_running_job_is_neither_repeated_nor_cancelled(shop, monkeypatch):
    shorten(monkeypatch.setattr, **QUICK_TAKEOVER)
    job = shop.enqueue("waits")
    with shop.worker():
        shop.wait_status("RUNNING", job)
        started_s = shop.row(job).check_at
        shop.copy_messages()
        block_until(lambda: shop.row(job).check_at > started_s + 1.5 * QUICK_TAKEOVER["ALIVE_S"])
        assert ("RUNNING", False) == (shop.status(job), shop.driver.cancel(job))
        shop.may_finish.set()
        shop.wait_status("SUCCESSFUL", job)
    assert (["waits"], 1) == (shop.calls, shop.attempts(job))


def test_a_job_past_its_time_limit_keeps_its_row_while_its_thread_runs(shop):
    job = shop.enqueue("waits", unique_key="weekly")
    with shop.worker(timeout_s=1):
        shop.wait_status("RUNNING", job)
        started_s = shop.row(job).check_at
        successor = shop.enqueue("next", unique_key="weekly")
        block_until(lambda: shop.row(job).check_at > started_s + 1.5)
        assert ("RUNNING", ["waits"]) == (shop.status(job), shop.calls)
        shop.may_finish.set()
        shop.wait_status("SUCCESSFUL", successor)


def test_the_brokers_tools_refuse_to_cancel_a_job_that_would_come_back(shop):
    shop.run_all()
    shop.enqueue("later", delay=3600)
    flush_tables()
    admin = Admin(shop.rocketmq.address)
    [job] = anyio.run(list_jobs, admin, shop.topic, "scheduled").jobs
    for group in (shop.topic, ""):
        with pytest.raises(Refused, match="has a row in the table"):
            anyio.run(job_actions.cancel, admin, group, job.id)


def test_a_cancelled_job_runs_only_if_it_is_retried(shop):
    job = shop.enqueue("late")
    with suppress(KeyError), shop.transaction() as request:
        assert request.cancel(job)
        raise KeyError
    assert ("READY", True) == (shop.status(job), shop.driver.cancel(job))
    assert ([], "CANCELLED") == (shop.run_all(), shop.status(job))
    assert [True, False] == [shop.driver.retry(job) for _ in range(2)]
    assert ["late"] == shop.run_all()


@pytest.mark.parametrize("is_pruned", [False, True], ids=["kept", "pruned"])
def test_a_dead_letter_that_is_resent_runs_its_job_once_more(shop, is_pruned):
    job = shop.enqueue("fails once")
    shop.run_all()
    shop.rocketmq.assert_dead_letter(shop.topic)
    if is_pruned:
        finish_long_ago(shop, job)
        shop.sweep()
    assert is_pruned == (shop.row(job) is None)
    shop.resend_dead_letters()
    with shop.worker() as worker:
        shop.wait_status("SUCCESSFUL", job)
        worker.wait_idle()
    assert 2 * ["fails once"] == shop.calls


def test_a_message_without_a_row_becomes_a_dead_letter_that_can_be_resent(shop):
    job = shop.enqueue("after the backup")
    flush_tables()
    shop.sql("DELETE FROM TASKS")
    assert [] == shop.run_all()
    assert "has no row" in shop.rocketmq.assert_dead_letter(shop.topic).dead_letter_reason
    shop.resend_dead_letters()
    with shop.worker():
        shop.wait_status("SUCCESSFUL", job)
    assert ["after the backup"] == shop.calls


def test_a_job_is_unique_until_it_has_started(shop):
    everyone = threading.Barrier(4)
    first = shop.enqueue("warm", unique_key="another")

    def enqueue(_):
        everyone.wait()
        job = shop.enqueue("first", unique_key="order-17")
        if shop.kind == "django":
            shop.driver.disconnect()
        return job

    with ThreadPoolExecutor(4) as threads:
        [job] = set(threads.map(enqueue, range(4)))
    shop.sweep(7200)
    assert first != job == shop.enqueue("second", unique_key="order-17")
    assert ["first", "warm"] == sorted(shop.run_all())
    shop.enqueue("third", unique_key="order-17")
    assert "third" == shop.run_all()[-1]


def test_a_retried_job_waits_for_a_later_job_with_its_key(shop):
    retried = shop.enqueue("retried", unique_key="order-17", delay=3600)
    assert shop.driver.cancel(retried)
    shop.sql("UPDATE TASKS SET run_after = NULL")
    later = shop.enqueue("waits", unique_key="order-17")
    with shop.worker():
        shop.wait_status("RUNNING", later)
        assert shop.driver.retry(retried)
        shop.wait_status("SUCCESSFUL", shop.enqueue("without a key"))
        assert "READY" == shop.status(retried)
        shop.may_finish.set()
        shop.wait_status("SUCCESSFUL", retried)


def test_a_unique_job_that_is_waiting_starts_only_after_the_edit_has_committed(shop):
    if shop.direct.name == "sqlite":
        pytest.skip("in SQLite, an open transaction stops all jobs")
    shop.sql("CREATE TABLE document AS SELECT 0 AS version")
    seen, query = [], "SELECT version FROM document"
    shop.function = lambda value: value == "index" and seen.extend(shop.sql(query))
    job, other = shop.enqueue("index", unique_key="document"), shop.enqueue("other")
    flush_tables()
    with shop.transaction() as request:
        request.execute("UPDATE document SET version = 1")
        assert job == request.enqueue("index", unique_key="document")
        with shop.worker(concurrency=1):
            shop.wait_status("SUCCESSFUL", other)
    with shop.worker():
        shop.wait_status("SUCCESSFUL", job)
    assert [(1,)] == seen


def test_concurrent_edits_leave_no_stale_index_and_their_jobs_do_not_overlap(shop):
    shop.sql("CREATE TABLE document AS SELECT 0 AS version")
    indexing, indexed = threading.Lock(), [0]

    def index(_value):
        assert indexing.acquire(blocking=False)
        [(version,)] = shop.sql("SELECT version FROM document")
        shop.sql("SELECT count(*) FROM TASKS")  # An overlap needs some time.
        indexed.append(version)
        indexing.release()
        return ""

    def edit(_):
        with shop.transaction() as request:
            job = request.enqueue("index", unique_key="document")
            request.execute("UPDATE document SET version = version + 1")
        if shop.kind == "django":
            shop.driver.disconnect()
        return job

    shop.function = index
    edit(0)
    edits = 1
    with shop.worker(), ThreadPoolExecutor(3) as threads:
        for _ in range(10):
            shop.wait_status("SUCCESSFUL", *threads.map(edit, range(6)))
            assert (edits := edits + 6) == indexed[-1]


def test_an_idempotency_key_outlasts_the_job(shop):
    job = shop.enqueue("first", idempotency_key="order-17")
    shop.run_all()
    assert job == shop.enqueue("second", idempotency_key="order-17")
    assert ["first"] == shop.run_all()


def test_a_backlog_is_not_sent_again(shop):
    shop.run_all()
    shop.enqueue("now"), shop.enqueue("later", delay=2 * 86_400)
    tokens = set(shop.sql("SELECT token FROM TASKS"))
    shop.sweep(3600)
    assert tokens == set(shop.sql("SELECT token FROM TASKS"))


@pytest.mark.parametrize("loss", ["purge", "topic"])
def test_a_job_whose_message_is_lost_gets_another(shop, loss):
    shop.run_all()
    shop.enqueue("lost")
    flush_tables()
    if loss == "purge":
        shop.purge()
    else:
        anyio.run(partial(Admin(shop.rocketmq.address).delete_topic, shop.topic, force=True))
    shop.sweep(100)
    assert ["lost"] == shop.run_all()


def test_a_retry_is_sent_again_only_after_its_delay(shop):
    shop.enqueue("fails once")
    shop.run_all(attempts=2, backoff=600)
    shop.purge()
    shop.sweep(500)
    assert 1 == len(shop.run_all())
    shop.sweep(200)
    assert 2 == len(shop.run_all())


def test_only_the_newest_message_of_a_job_starts_it(shop):
    shop.enqueue("fails")
    flush_tables()
    shop.sql("UPDATE TASKS SET is_sent = false, check_at = 0")  # The sender died after its send.
    shop.sweep()
    assert 2 == len(shop.rocketmq.messages(shop.topic))
    assert ["fails"] == shop.run_all(concurrency=1, attempts=2, backoff=600)


def test_a_restored_database_runs_its_unfinished_jobs_again(shop, monkeypatch):
    shorten(monkeypatch.setattr, **QUICK_TAKEOVER)
    ready, running = shop.enqueue("ready"), shop.enqueue("running")
    flush_tables()
    shop.sql("CREATE TABLE backup AS SELECT * FROM TASKS")
    shop.sql("UPDATE backup SET check_at = check_at - 1000")
    shop.sql("UPDATE backup SET status = 'RUNNING' WHERE id = :id", id=running)
    shop.run_all().clear()
    shop.sql("DELETE FROM TASKS")
    shop.sql("INSERT INTO TASKS SELECT * FROM backup")
    with shop.worker():
        shop.wait_status("SUCCESSFUL", ready, running)
    assert ["ready", "running"] == sorted(shop.calls)


def test_a_job_whose_workers_have_died_too_often_fails(shop, monkeypatch):
    shorten(monkeypatch.setattr, **QUICK_TAKEOVER)
    shop.run_all()
    job = shop.enqueue("fatal")
    shop.purge()  # The broker has made the message a dead letter.
    workers = '["a", "b", "c", "d", "e", "f"]'
    shop.sql(f"UPDATE TASKS SET status = 'RUNNING', check_at = 0, worker_ids = '{workers}'")
    with shop.worker():
        shop.wait_status("FAILED", job)
    assert (["TaskLost"], []) == (shop.errors(job), shop.calls)


def test_only_rows_that_finished_long_ago_are_pruned(shop):
    old, recent = shop.enqueue("old"), shop.enqueue("recent")
    shop.run_all()
    waiting, not_due = shop.enqueue("waiting"), shop.enqueue("not due", delay=3600)
    shop.driver.cancel(not_due)
    shop.sql("UPDATE TASKS SET enqueued_at = '2020-01-01 00:00:00'")
    finish_long_ago(shop, old), finish_long_ago(shop, not_due)
    shop.sweep()
    assert {(recent,), (waiting,), (not_due,)} == set(shop.sql("SELECT id FROM TASKS"))


def test_a_copy_of_the_database_does_not_run_the_jobs_of_another_environment(shop):
    production = shop.enqueue("production", unique_key="nightly")
    flush_tables()
    shop.sql("UPDATE TASKS SET is_sent = false, check_at = 0")
    before = shop.row(production)
    with closing(open_driver(shop.kind, shop.url, shop.call, "staging")) as staging:
        job = staging.enqueue("staging", unique_key="nightly")
        with shop.start_worker(staging.worker()) as worker:
            shop.wait_status("SUCCESSFUL", job)
            staging.sweeper().sweep()
            worker.wait_idle()
    assert (["staging"], before) == (shop.calls, shop.row(production))
