"""`make suite NAME=django`: tests the table of tasks, on SQLite and on PostgreSQL."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module
from types import SimpleNamespace

import anyio
import pytest
from django.contrib import admin as django_admin
from django.core import checks
from django.core.management import call_command
from django.db import connections, transaction
from django.tasks import default_task_backend, signals
from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
from django.test import override_settings

from dledger_py.admin import Admin, job_actions
from dledger_py.admin.jobs import list_jobs
from dledger_py.client import NoRoute, Refused, Unreachable
from dledger_py.integrations.django import get_client, handle_tasks, prepare_worker
from dledger_py.worker import Worker
from tests.polling import block_until

PACKAGE = "dledger_py.integrations.django"
TOPIC = "tasks-default"


def use_backend(path="table.backend.TableBackend", **options):
    return override_settings(
        TASKS={"default": {"BACKEND": f"{PACKAGE}.{path}", "OPTIONS": options}}
    )


class Shop:
    """The tasks, their table and a worker, which sweeps only when the test asks for it."""

    def __init__(self, alias, rocketmq, rocketmq_worker, monkeypatch):
        self.alias, self.rocketmq, self._start = alias, rocketmq, rocketmq_worker
        self.jobs = import_module("tests.integrations.django.jobs")
        self.jobs.calls.clear()
        self.jobs.may_finish.clear()
        self.models = import_module(f"{PACKAGE}.table.models")
        self.runner = import_module(f"{PACKAGE}.table.runner")
        self.rows = self.models.TaskRecord.rows
        self.ahead_s = 0
        clock = SimpleNamespace(time=lambda: time.time() + self.ahead_s, sleep=time.sleep)
        for module in (self.models, self.runner):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(self.runner, "SWEEP_INTERVAL_S", 3600)
        monkeypatch.setattr(f"{PACKAGE}.table.backend._paused_until", 0)
        monkeypatch.setattr(f"{PACKAGE}.table.backend.SEND_TIMEOUT_S", 30)

    def task(self, name, **options):
        """Return a task with this backend's type, whichever test has imported its module."""
        return default_task_backend.task_class(
            func=getattr(self.jobs, name).func, takes_context=name == "fail", **options
        )

    def worker(self, **options):
        self.app = Worker()
        handle_tasks(self.app, **options)
        return self._start(prepare_worker(self.app))

    def sweep(self, after_s=0):
        """Let time pass, and sweep as another worker would."""
        if after_s:
            self.rocketmq.clock.advance(seconds=after_s, patience_s=0)
        self.ahead_s += after_s
        self.runner.TableRunner(Worker(), default_task_backend, "default", 1).sweep()

    def own_sweep(self):
        self.app._hooks[-1].function.__self__.sweep()

    def run_all(self, **options):
        with self.worker(**options) as worker:
            worker.wait_idle()
        return self.jobs.calls

    def purge(self):
        admin = Admin(self.rocketmq.address)
        anyio.run(job_actions.purge, admin, TOPIC, TOPIC)

    def copy_messages(self):
        for message in self.rocketmq.messages(TOPIC):
            get_client().send(TOPIC, message.body)


@pytest.fixture(params=["default", "postgres"], ids=["sqlite", "postgres"])
def shop(request, project, rocketmq, rocketmq_worker, monkeypatch):
    if (alias := request.param) == "postgres":
        request.getfixturevalue("running_postgres")
    router = SimpleNamespace(db_for_write=lambda *_, **__: alias)
    with use_backend(), override_settings(DATABASE_ROUTERS=[router]):
        call_command("migrate", database=alias, verbosity=0)
        shop = Shop(alias, rocketmq, rocketmq_worker, monkeypatch)
        shop.rows().delete()
        yield shop


def status(result):
    result.refresh()
    return result.status


def test_a_task_runs_only_if_its_transaction_commits(shop):
    with transaction.atomic(shop.alias):
        shop.task("record").enqueue("committed")
        with suppress(KeyError), transaction.atomic(shop.alias):
            undone = shop.task("record").enqueue("savepoint")
            raise KeyError
        shop.rocketmq.assert_not_delivered(TOPIC)
    assert ["committed"] == shop.run_all()
    with pytest.raises(TaskResultDoesNotExist):
        undone.refresh()


def test_the_workers_send_what_an_outage_has_left_behind(shop, monkeypatch):
    sends = []

    def refuse(*_):
        sends.append(1)
        raise NoRoute(TOPIC, "all brokers are down")

    with monkeypatch.context() as outage:
        outage.setattr(f"{PACKAGE}.tasks.DledgerBackend.send", refuse)
        for number in range(3):
            shop.task("record").enqueue(number)
    assert 1 == len(sends)  # The view has waited only once.
    shop.sweep(5)
    assert [0, 1, 2] == sorted(shop.run_all())


def test_a_broker_group_that_is_down_does_not_hold_back_unsent_tasks(shop, monkeypatch):
    def fail(*_):
        raise Unreachable("broker-b", "it is down")

    shop.task("record").enqueue("sent")
    monkeypatch.setattr(f"{PACKAGE}.table.backend._paused_until", float("inf"))
    shop.task("record").enqueue("unsent")
    monkeypatch.setattr(shop.runner, "count_blocking", fail)
    shop.sweep(100)
    assert ["sent", "unsent"] == sorted(shop.run_all())


def test_the_outcome_is_saved_if_the_task_leaves_autocommit_off(shop):
    result = shop.task("turn_autocommit_off").enqueue(shop.alias)
    shop.run_all()
    assert "SUCCESSFUL" == status(result)


def test_the_admin_finds_a_whole_number_in_the_arguments_or_the_errors(shop, monkeypatch):
    shop.task("record").enqueue(4711)
    failed = shop.task("record").enqueue(47)
    error = '[{"traceback": "File shop.py, line 4711, in record HTTP 503."}]'
    shop.rows().filter(id=failed.id).update(errors=error)
    monkeypatch.setitem(vars(django_admin), "site", site := django_admin.AdminSite())
    view = import_module(f"{PACKAGE}.table.admin").TaskAdmin(shop.models.TaskRecord, site)

    def find(text):
        return [
            row.as_message().args for row in view.get_search_results(None, shop.rows(), text)[0]
        ]

    assert [[47]] == find("record(47)") == find("HTTP 503")
    assert [[4711]] == find("4711")


def test_a_result_has_the_status_the_errors_and_the_value(shop):
    seen = []

    def receive(task_result, **_):
        seen.append(default_task_backend.get_result(task_result.id).status)

    result = shop.task("fail").enqueue(1)
    assert ("READY", 0) == (status(result), result.attempts)
    signals.task_started.connect(receive)
    signals.task_finished.connect(receive)
    with shop.worker(attempts=2, backoff=5):
        shop.rocketmq.clock.advance(seconds=10)
    assert ["RUNNING", "READY", "RUNNING", "SUCCESSFUL"] == seen
    assert ("SUCCESSFUL", 2, [1, 2]) == (status(result), result.attempts, shop.jobs.calls)
    assert result.enqueued_at < result.started_at < result.last_attempted_at < result.finished_at
    assert [KeyError] == [error.exception_class for error in result.errors]
    with pytest.raises(TaskResultMismatch):
        shop.task("record").get_result(result.id)
    for unknown in ("", "a", "\0", 7, "\ud800"):
        with pytest.raises(TaskResultDoesNotExist):
            default_task_backend.get_result(unknown)


def test_any_text_can_be_stored(shop):
    good, bad = (shop.task("echo").enqueue("\0é", fails) for fails in (False, True))
    card = shop.task("charge").enqueue()
    assert 3 == len(shop.run_all())
    assert ["SUCCESSFUL", "FAILED", "SUCCESSFUL"] == [*map(status, (good, bad, card))]
    assert (["\0é", "\ud800", float("inf")], None) == (good.return_value, card.return_value)
    assert len(bad.errors[0].traceback.encode()) < 10_000


def test_what_could_never_be_sent_is_refused(shop):
    for value in (float("nan"), "\ud800", 5_000_000 * "x"):
        with pytest.raises(ValueError):
            shop.task("record").enqueue(value)
    with pytest.raises(ValueError, match="within 100 years"):
        shop.task("record", run_after=datetime(9999, 12, 31, tzinfo=UTC)).enqueue("never")
    assert not shop.rows().exists()


def test_a_finished_task_does_not_run_again(shop):
    shop.task("record").enqueue("once")
    shop.task("fail").enqueue(9)
    shop.run_all(concurrency=1)
    shop.copy_messages()
    shop.sweep(86_400)
    assert {"once", 1} == set(shop.run_all())
    assert 2 == len(shop.jobs.calls)


def test_a_running_task_is_neither_repeated_nor_cancelled(shop):
    result = shop.task("wait").enqueue()
    with shop.worker() as worker:
        block_until(lambda: shop.jobs.calls)
        shop.copy_messages()
        block_until(lambda: worker.statistics().handlers[TOPIC].succeeded)
        shop.ahead_s += 86_400
        shop.own_sweep()
        shop.sweep()
        assert ("RUNNING", False) == (status(result), default_task_backend.cancel(result.id))
        shop.jobs.may_finish.set()
        worker.wait_idle()
    assert (["started"], "SUCCESSFUL") == (shop.jobs.calls, status(result))


def test_a_redelivery_waits_for_a_worker_that_is_alive(shop, monkeypatch):
    monkeypatch.setattr(shop.runner, "is_redelivered", lambda _message: True)
    monkeypatch.setattr(shop.runner, "PAUSE_S", 0.01)
    monkeypatch.setattr(shop.runner.time, "sleep", lambda _s: shop.jobs.may_finish.set())
    shop.task("wait").enqueue()
    with shop.worker() as worker:
        block_until(lambda: shop.jobs.calls)
        shop.copy_messages()
        worker.wait_idle()
    assert ["started"] == shop.jobs.calls


def test_a_task_past_its_time_limit_fails_only_when_its_process_ends(shop):
    task = shop.task("wait", unique_key="weekly")
    result = task.enqueue()
    with shop.worker(timeout_s=60):
        block_until(lambda: shop.jobs.calls)
        shop.ahead_s += 7200
        shop.own_sweep()
        assert "RUNNING" == status(result)
        shop.app._hooks[-1].function.__self__._fail_overdue()
        assert ("FAILED", 1) == (status(result), len(result.errors))
        assert result.id != task.enqueue().id
        shop.jobs.may_finish.set()


def test_a_sweep_needs_no_connection_of_a_pool(shop, monkeypatch, caplog):
    runner = shop.runner.TableRunner(Worker(), default_task_backend, "default", 1)
    stops = iter([False, True])
    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setitem(connections.settings[shop.alias]["OPTIONS"], "pool", {"min_size": -1})
        thread.submit(runner._sweep_until, SimpleNamespace(wait=lambda _: next(stops))).result()
    assert "cannot sweep" not in caplog.text


def test_the_brokers_tools_refuse_to_cancel_a_task_that_would_come_back(shop):
    shop.run_all()
    shop.task("record", run_after=datetime.now(UTC) + timedelta(hours=1)).enqueue(1)
    with use_backend("tasks.DledgerBackend"):
        shop.task("record", run_after=datetime.now(UTC) + timedelta(hours=2)).enqueue(2)
    admin = Admin(shop.rocketmq.address)
    with_row, without_row = anyio.run(list_jobs, admin, TOPIC, "scheduled").jobs
    for group in (TOPIC, ""):
        with pytest.raises(Refused, match="cancel it in Django's admin"):
            anyio.run(job_actions.cancel, admin, group, with_row.id)
    anyio.run(job_actions.cancel, admin, TOPIC, without_row.id)


def test_a_cancelled_task_runs_only_if_it_is_retried(shop):
    result = shop.task("record").enqueue("late")
    with suppress(KeyError), transaction.atomic(shop.alias):
        assert default_task_backend.cancel(result.id)
        raise KeyError
    assert [True, False] == [default_task_backend.cancel(result.id) for _ in range(2)]
    assert ([], "FAILED") == (shop.run_all(), status(result))
    assert shop.models.TaskCancelled is result.errors[0].exception_class
    assert [True, False] == [default_task_backend.retry(result.id) for _ in range(2)]
    assert ["late"] == shop.run_all()


def test_a_dead_letter_that_is_resent_runs_its_task_once_more(shop):
    result = shop.task("fail").enqueue(1)
    shop.run_all()
    shop.rocketmq.assert_dead_letter(TOPIC)
    assert "FAILED" == status(result)
    command = f"admin resendDeadLetters -n {shop.rocketmq.address} -g {TOPIC} --all"
    subprocess.run([sys.executable, "-m", "dledger_py.cli", *command.split()], check=True)
    assert ([1, 2], "SUCCESSFUL") == (shop.run_all(), status(result))


def test_a_task_is_unique_until_it_has_finished(shop):
    task, everyone = shop.task("record").using(unique_key="order-17"), threading.Barrier(4)

    def enqueue(_):
        everyone.wait()
        with transaction.atomic(shop.alias):
            result = task.enqueue("first")
        connections.close_all()
        return result.id

    with ThreadPoolExecutor(4) as threads:
        assert 1 == len(set(threads.map(enqueue, range(4))))
    shop.sweep(7200)
    assert ["first"] == task.enqueue("second").args
    shop.task("charge").using(unique_key="order-17").enqueue()
    assert ["charged", "first"] == sorted(shop.run_all())
    task.enqueue("third")
    assert "third" == shop.run_all()[-1]


def test_an_idempotency_key_outlasts_the_task(shop):
    task = shop.task("record").using(idempotency_key="order-17")
    task.enqueue("first")
    shop.run_all()
    assert "SUCCESSFUL" == task.enqueue("second").status
    assert ["first"] == shop.run_all()


def test_a_backlog_is_not_sent_again(shop):
    shop.run_all()
    shop.task("record").enqueue(1)
    shop.task("record", run_after=datetime.now(UTC) + timedelta(days=2)).enqueue(2)
    tokens = set(shop.rows().values_list("token"))
    shop.sweep(3600)
    assert tokens == set(shop.rows().values_list("token"))


@pytest.mark.parametrize("loss", ["purge", "topic"])
def test_a_task_whose_message_is_lost_gets_another(shop, loss):
    shop.run_all()
    shop.task("record").enqueue("lost")
    if loss == "purge":
        shop.purge()
    else:
        anyio.run(partial(Admin(shop.rocketmq.address).delete_topic, TOPIC, force=True))
    shop.sweep(100)
    assert ["lost"] == shop.run_all()


def test_a_retry_is_sent_again_only_after_its_delay(shop):
    shop.task("fail").enqueue(1)
    shop.run_all(attempts=2, backoff=600)
    shop.purge()
    shop.sweep(500)
    assert [1] == shop.run_all()
    shop.sweep(200)
    assert [1, 2] == shop.run_all()


def test_only_the_newest_message_of_a_task_starts_it(shop):
    shop.task("fail").enqueue(9)
    shop.rows().update(is_sent=False, check_at=0)  # The web process has died after its send.
    shop.sweep()
    assert [1] == shop.run_all(concurrency=1, attempts=2, backoff=600)


def test_a_restored_database_finishes_its_rows_and_ignores_later_tasks(shop):
    results = [shop.task("record").enqueue(name) for name in ("ready", "running")]
    shop.rows().filter(id=results[1].id).update(status="RUNNING", worker_ids=["a"])
    backup = list(shop.rows())
    shop.rows().update(status="READY")
    shop.run_all().clear()
    shop.task("record").enqueue("after the backup")
    shop.rows().delete()
    shop.rows().bulk_create(backup)
    assert [] == shop.run_all()
    shop.sweep(1000)
    assert ["ready", "running"] == sorted(shop.run_all())


def test_a_task_that_keeps_killing_its_workers_fails(shop):
    shop.run_all()
    result = shop.task("record").enqueue(1)
    shop.rows().update(status="RUNNING", worker_ids=6 * ["a"])
    shop.purge()  # The broker has made the message a dead letter.
    shop.sweep(1000)
    assert ("FAILED", shop.models.TaskLost) == (status(result), result.errors[0].exception_class)


def test_a_task_that_no_worker_knows_fails_after_an_hour(shop, monkeypatch):
    result = shop.task("record").enqueue(1)
    monkeypatch.delattr(shop.jobs, "record")
    shop.run_all()
    assert "READY" == shop.rows().get().status
    shop.sweep(3700)
    shop.run_all()
    monkeypatch.setattr(shop.jobs, "record", result.task, raising=False)
    assert "FAILED" == status(result)


def test_only_rows_that_finished_long_ago_are_pruned(shop):
    old, recent = (shop.task("record").enqueue(number) for number in range(2))
    shop.run_all()
    waiting = shop.task("record").enqueue(2)
    long_ago = datetime.now(UTC) - timedelta(days=2)
    shop.rows().update(enqueued_at=long_ago)
    shop.rows().filter(id=old.id).update(finished_at=long_ago)
    with use_backend(KEEP_FINISHED=timedelta(days=1)):
        shop.sweep()
    assert {recent.id, waiting.id} == {row.id for row in shop.rows()}


def test_a_project_can_switch_to_the_table_while_it_runs(shop):
    with use_backend("tasks.DledgerBackend"):
        shop.task("record").enqueue("without a row")
    shop.task("record").enqueue("with a row")
    with use_backend("tasks.DledgerBackend"):
        assert ["without a row"] == shop.run_all()
        shop.task("record").enqueue("from an old web process")
    shop.rocketmq.clock.advance(seconds=30, patience_s=0)
    assert 3 == len(set(shop.run_all())) == len(shop.jobs.calls)


@pytest.mark.parametrize("shop", ["postgres"], indirect=True)
def test_a_database_outage_costs_no_attempt_and_repeats_nothing(shop, postgres, caplog):
    first = shop.task("wait").enqueue()
    with shop.worker() as worker:
        block_until(lambda: shop.jobs.calls)
        second = shop.task("record", run_after=datetime.now(UTC) + timedelta(hours=1)).enqueue(2)
        body = shop.rows().get(id=second.id).as_message().encode()
        postgres.stop()
        shop.jobs.may_finish.set()
        get_client().send(TOPIC, body)
        block_until(lambda: caplog.text.count("cannot use the table") == 2)
        postgres.start()
        worker.wait_idle()
    connections.close_all()
    assert (["started", 2], ["SUCCESSFUL"] * 2) == (
        shop.jobs.calls,
        [*map(status, (first, second))],
    )


def test_a_wrong_time_to_keep_rows_is_reported(project):
    with use_backend(KEEP_FINISHED=7):
        assert ["dledger.E004"] == [error.id for error in checks.run_checks()]
