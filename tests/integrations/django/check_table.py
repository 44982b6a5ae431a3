"""`make suite NAME=django`: tests what only Django's table has, on SQLite and on PostgreSQL.

`make suite NAME=tasks` tests what it shares with SQLAlchemy's.
"""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib import import_module

import anyio
import pytest
from django.contrib import admin as django_admin
from django.core import checks
from django.core.management import call_command
from django.db import DataError, connections, transaction
from django.db.models import F
from django.tasks import default_task_backend, signals
from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
from django.test import override_settings
from django.utils import timezone

from dledger_py.admin import Admin, job_actions
from dledger_py.admin.jobs import list_jobs
from dledger_py.integrations.django import handle_tasks, prepare_worker
from dledger_py.tasks import runners
from dledger_py.tasks.table.sender import Sender
from dledger_py.tasks.table.tables import flush_tables
from dledger_py.worker import Worker
from tests.polling import block_until
from tests.tasks.databases.short_times import SHORT_TIMES, forget_tables, shorten

PACKAGE = "dledger_py.integrations.django"
TOPIC = "tasks-default"

on_one_database = pytest.mark.parametrize("shop", ["postgres"], indirect=True)


def use_backend(path="table.backend.TableBackend", **options):
    return override_settings(
        TASKS={"default": {"BACKEND": f"{PACKAGE}.{path}", "OPTIONS": options}}
    )


class Shop:
    """The tasks, their table and a worker. It is also the router, which chooses `alias`."""

    def __init__(self, alias, rocketmq, rocketmq_worker):
        self.alias, self.rocketmq, self._start = alias, rocketmq, rocketmq_worker
        self.aliases = {alias}
        self.jobs = import_module("tests.integrations.django.jobs")
        self.jobs.calls.clear()
        self.models = import_module(f"{PACKAGE}.table.models")
        self.runner = import_module(f"{PACKAGE}.table.runner")

    def db_for_write(self, _model, **_hints):
        return self.alias

    def allow_migrate(self, alias, _app, **_hints):
        return alias in self.aliases

    def rows(self):
        return self.models.TaskRecord.objects.using(self.alias)

    def task(self, name, **options):
        """Return a task with this backend's type, whichever test has imported its module."""
        return default_task_backend.task_class(
            func=getattr(self.jobs, name).func, takes_context=name == "fail", **options
        )

    def worker(self, **options):
        flush_tables()
        handle_tasks(app := Worker(), **options)
        return self._start(prepare_worker(app))

    def sweep(self):
        for sweeper in self.runner.TableRunner(default_task_backend, ["default"]).sweepers():
            sweeper.sweep()

    def run_all(self, **options):
        with self.worker(**options) as worker:
            worker.wait_idle()
        return self.jobs.calls


@pytest.fixture(params=["default", "postgres"], ids=["sqlite", "postgres"])
def shop(request, project, rocketmq, rocketmq_worker, monkeypatch):
    if (alias := request.param) == "postgres":
        request.getfixturevalue("running_postgres")
    with use_backend():  # It decides the type of the tasks that are imported now.
        shop = Shop(alias, rocketmq, rocketmq_worker)
    shorten(monkeypatch.setattr, **SHORT_TIMES)
    with use_backend(), override_settings(DATABASE_ROUTERS=[shop]):
        call_command("migrate", database=alias, verbosity=0)
        shop.rows().delete()
        yield shop
        flush_tables()
        forget_tables()


def status(result):
    result.refresh()
    return result.status


def test_a_task_that_is_rolled_back_has_no_result(shop):
    with suppress(KeyError), transaction.atomic(shop.alias):
        undone = shop.task("record").enqueue("undone")
        raise KeyError
    with pytest.raises(TaskResultDoesNotExist):
        undone.refresh()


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
        rows = view.get_search_results(None, shop.rows(), text)[0]
        return [json.loads(row.arguments)[0] for row in rows]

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


@on_one_database  # In SQLite, a failed statement does not end the transaction.
def test_a_commit_that_rolls_back_sends_no_message(shop):
    connection = connections[shop.alias]
    with transaction.atomic(shop.alias), suppress(DataError), connection.cursor() as cursor:
        shop.task("record").enqueue("rolled back")
        cursor.execute("SELECT 1 / 0")
    shop.task("record").enqueue("committed")
    assert (["committed"], []) == (shop.run_all(), shop.rocketmq.dead_letters())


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


def test_a_task_that_no_worker_knows_fails_after_an_hour(shop, monkeypatch):
    result = shop.task("record").enqueue(1)
    monkeypatch.delattr(shop.jobs, "record")
    shop.run_all()
    assert "READY" == shop.rows().get().status
    monkeypatch.setattr(runners, "UNKNOWN_S_MAX", 0)
    shop.rocketmq.clock.advance(minutes=1, patience_s=0)
    shop.run_all()
    monkeypatch.setattr(shop.jobs, "record", result.task, raising=False)
    assert "FAILED" == status(result)


def test_a_project_can_switch_to_the_table_while_it_runs(shop):
    with use_backend("tasks.DledgerBackend"):
        shop.task("record").enqueue("without a row")
    shop.task("record").enqueue("with a row")
    with use_backend("tasks.DledgerBackend"):
        assert ["without a row"] == shop.run_all()
        shop.task("record").enqueue("from an old web process")
    shop.rocketmq.clock.advance(seconds=30, patience_s=0)
    assert 3 == len(set(shop.run_all())) == len(shop.jobs.calls)


def test_the_brokers_tools_can_cancel_a_task_without_a_row(shop):
    shop.run_all()
    with use_backend("tasks.DledgerBackend"):
        shop.task("record", run_after=datetime.now(UTC) + timedelta(hours=2)).enqueue(2)
    admin = Admin(shop.rocketmq.address)
    [job] = anyio.run(list_jobs, admin, TOPIC, "scheduled").jobs
    anyio.run(job_actions.cancel, admin, TOPIC, job.id)


def test_a_cancelled_task_has_failed_with_an_error_that_says_so(shop):
    result = shop.task("record").enqueue("late")
    assert [True, False] == [default_task_backend.cancel(result.id) for _ in range(2)]
    assert "FAILED" == status(result)
    assert shop.models.TaskCancelled is result.errors[0].exception_class


def test_a_repeated_key_returns_the_result_of_the_earlier_call_of_that_task(shop):
    unique = shop.task("record").using(unique_key="order-17")
    once = shop.task("record").using(idempotency_key="order-17")
    unique.enqueue("first"), once.enqueue("once")
    assert ["first"] == unique.enqueue("second").args
    shop.task("charge").using(unique_key="order-17").enqueue()
    assert ["charged", "first", "once"] == sorted(shop.run_all())
    assert "SUCCESSFUL" == once.enqueue("twice").status


def test_the_idempotency_key_of_a_merged_task_is_remembered(shop):
    def enqueue(key):
        return shop.task("record").using(unique_key="account", idempotency_key=key).enqueue(key)

    first = enqueue("first")
    assert first.id == enqueue("second").id
    assert ["first"] == shop.run_all()
    assert (first.id, "SUCCESSFUL") == ((again := enqueue("second")).id, again.status)


def test_the_setting_says_how_long_finished_rows_are_kept(shop):
    shop.task("record").enqueue(1)
    shop.run_all()
    shop.rows().update(finished_at=F("finished_at") - timedelta(days=2))
    shop.sweep()
    assert shop.rows().exists()
    with use_backend(KEEP_FINISHED=timedelta(days=1)):
        shop.sweep()
    assert not shop.rows().exists()


@pytest.mark.parametrize("backend", ["table.backend.TableBackend", "tasks.DledgerBackend"])
@pytest.mark.parametrize("name", ["postpone", "postpone_in_group"])
def test_a_postponed_task_keeps_its_only_attempt(shop, backend, name):
    with use_backend(backend):
        shop.task(name).enqueue()
        with shop.worker():
            shop.rocketmq.clock.advance(seconds=61)
    assert (2 * ["postponed"], []) == (shop.jobs.calls, shop.rocketmq.dead_letters())
    for row in shop.rows():
        assert ("SUCCESSFUL", 1, "[]") == (row.status, len(row.worker_ids), row.errors)


@on_one_database
def test_a_task_that_returns_a_coroutine_fails(shop):
    result = shop.task("forget_await").enqueue()
    shop.run_all()
    assert "FAILED" == status(result)
    assert "select_async() was returned and never ran" in result.errors[0].traceback


def test_a_tenant_with_a_backlog_does_not_delay_another(shop):
    with transaction.atomic(shop.alias):
        for tenant in [*30 * ["busy"], "quiet"]:
            result = shop.task("record").using(fair_key=tenant).enqueue(tenant)
    assert shop.run_all(concurrency=1).index("quiet") < 10
    assert "quiet" == default_task_backend.get_result(result.id).task.fair_key


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/Chicago"])
def test_a_project_without_time_zones_has_local_times(shop, zone):
    connections.close_all()
    with override_settings(USE_TZ=False, TIME_ZONE=zone):
        now, run_after = timezone.now(), timezone.now() + timedelta(hours=1)
        first = shop.task("record").enqueue("now")
        later = shop.task("record", run_after=run_after).enqueue("later")
        with shop.worker():
            shop.rocketmq.clock.advance(minutes=59)
            assert ["now"] == shop.jobs.calls
            shop.rocketmq.clock.advance(minutes=2)
        shop.sweep()
        assert ["SUCCESSFUL"] * 2 == [status(first), status(later)]
        assert now <= first.enqueued_at <= first.started_at <= first.finished_at <= timezone.now()
        assert run_after == default_task_backend.get_result(later.id).task.run_after


@on_one_database
def test_each_tenant_s_database_has_its_tasks_run_and_sent(shop, monkeypatch, caplog):
    shop.aliases |= {"default"}
    call_command("migrate", database="default", verbosity=0)
    shop.aliases |= {"persistent"}  # This one does not have the table.
    results = []
    for shop.alias in ("default", "postgres"):
        shop.rows().delete()
        with transaction.atomic(shop.alias):
            results.append((shop.alias, shop.task("record").enqueue(f"sent {shop.alias}")))
        with monkeypatch.context() as death:
            death.setattr(Sender, "send", lambda *_: None)
            results.append((shop.alias, shop.task("record").enqueue(f"unsent {shop.alias}")))
    shop.alias = "persistent"  # A worker has no current tenant.
    with shop.worker() as worker:
        block_until(lambda: len(shop.jobs.calls) == 4)
        worker.wait_idle()
    for shop.alias, result in results:
        assert "SUCCESSFUL" == status(result)
    assert (4, False) == (len(set(shop.jobs.calls)), "cannot" in caplog.text)


@on_one_database
def test_the_table_needs_no_connection_of_a_pool(shop, monkeypatch, caplog):
    result = shop.task("record").enqueue(1)
    flush_tables()
    forget_tables()
    with monkeypatch.context() as patch:
        patch.setitem(connections.settings[shop.alias]["OPTIONS"], "pool", {"min_size": -1})
        shop.sweep()
        assert [1] == shop.run_all()
    assert ("SUCCESSFUL", False) == (status(result), "cannot" in caplog.text)


@on_one_database
@pytest.mark.parametrize("backend", ["table.backend.TableBackend", "tasks.DledgerBackend"])
@pytest.mark.parametrize("task", ["select", "select_async"])
def test_a_restart_fails_no_task_that_uses_psycopg_s_pool(
    shop, postgres, monkeypatch, backend, task
):
    connections.close_all()
    monkeypatch.setitem(connections.settings["postgres"]["OPTIONS"], "pool", {"min_size": 4})
    try:
        with use_backend(backend), shop.worker() as worker:
            connections["postgres"].pool.open(wait=True)
            later = timezone.now() + timedelta(hours=1)
            for _ in range(4):
                shop.task(task, run_after=later).enqueue("postgres")
            worker.wait_idle()
            connections.close_all()
            postgres.stop()
            postgres.start()
            shop.rocketmq.clock.advance(minutes=61)
    finally:
        connections.close_all()
        connections["postgres"].close_pool()
    assert ([1] * 4, []) == (shop.jobs.calls, shop.rocketmq.dead_letters())


def test_a_wrong_time_to_keep_rows_is_reported(project):
    with use_backend(KEEP_FINISHED=7):
        assert ["dledger.E004"] == [error.id for error in checks.run_checks()]


@pytest.mark.parametrize(
    ("vendor", "settings", "problem"),
    [
        ("sqlite", {"OPTIONS": {}}, "transaction_mode"),
        ("sqlite", {"OPTIONS": {"transaction_mode": "exclusive"}}, None),
        ("postgresql", {"AUTOCOMMIT": False}, "AUTOCOMMIT"),
        ("mysql", {"OPTIONS": {}}, None),
        ("mysql", {"OPTIONS": {"isolation_level": "repeatable read"}}, "read committed"),
        ("mysql", {"OPTIONS": {"isolation_level": None}}, "read committed"),
        ("oracle", {}, "not oracle"),
    ],
)
def test_a_database_in_which_the_table_cannot_work_is_reported(
    project, monkeypatch, vendor, settings, problem
):
    connection = connections["default"]
    monkeypatch.setattr(connection, "vendor", vendor)
    monkeypatch.setattr(connection, "settings_dict", connection.settings_dict | settings)
    with use_backend():
        errors = [(error.id, problem in error.msg) for error in checks.run_checks()]
    assert [("dledger.E005", True)] * bool(problem) == errors
