"""`make suite NAME=tasks`: lets statements, connections and single rows fail on PostgreSQL."""

import itertools
from contextlib import ExitStack, contextmanager, suppress

import pytest
from msgspec.structs import replace
from sqlalchemy import text

from dledger_py.tasks.table import postgresql, tables
from dledger_py.tasks.table.sender import _Unsent
from dledger_py.tasks.table.tables import flush_tables
from tests.polling import block_until
from tests.tasks.databases.proxy import KINDS
from tests.tasks.databases.short_times import QUICK_TAKEOVER, shorten

PROMPTLY = {"timeout_s": 15}
"""A job that took longer would have been rescued by one of the limits that are not shortened."""


@pytest.fixture
def short_limits(shop, monkeypatch):
    limits = {
        name: getattr(postgresql, name).replace(str(postgresql.SERVER_TIMEOUT_MS), "300")
        for name in ("TIME_AND_LIMITS", "END_STUCK")
    }
    shorten(monkeypatch.setattr, TIMEOUT_S=0.4, **limits)
    if shop.kind == "django":
        queries = {"postgresql": limits["TIME_AND_LIMITS"]}
        shorten(monkeypatch.setattr, TIME_QUERIES=queries)


@pytest.fixture
def each_request(shop, sample):
    """Return a generator of names, in whose loop body one request after another has a fault.

    The application's connection and that of a running worker's sweeps are older than the fault.
    A run that is not exhaustive leaves out two of three requests.
    """

    def generate(fault):
        remainders = sample(range(3), 1)
        for number in (number for number in itertools.count() if number % 3 in remainders):
            tables._tables.clear()
            disturbance = shop.proxy.disturb(fault, number)
            try:
                yield f"request {number}"
                flush_tables()
            finally:
                print(number, disturbance.request)
            if disturbance.request is None:
                assert number > 3
                return shop.proxy.heal()

    return generate


@pytest.mark.parametrize("fault", KINDS)
def test_a_job_runs_once_whichever_statement_has_a_fault(shop, short_limits, each_request, fault):
    jobs = {}
    with shop.worker() as worker:
        shop.wait_status("SUCCESSFUL", shop.enqueue("first"))
        for name in each_request(fault):
            jobs[name] = shop.enqueue(name)
            shop.wait_status("SUCCESSFUL", jobs[name], **PROMPTLY)
        worker.wait_idle()
    assert ["first", *jobs] == shop.calls
    assert {("SUCCESSFUL", 1)} == {(shop.status(job), shop.attempts(job)) for job in jobs.values()}


@pytest.mark.parametrize("fault", KINDS)
def test_a_batch_is_repaired_whichever_statement_of_a_sweep_has_a_fault(
    shop, short_limits, each_request, fault
):
    jobs = [shop.enqueue(value, delay=3600) for value in "abc"]
    flush_tables()
    other_worker = shop.driver.sweeper()

    def is_repaired():
        with suppress(Exception):  # On a busy machine, it can exceed the short limits.
            other_worker.sweep()
        return not shop.sql("SELECT id FROM TASKS WHERE NOT is_sent")

    for _ in each_request(fault):
        shop.sql("UPDATE TASKS SET is_sent = false, check_at = 0")
        with suppress(Exception):
            shop.driver.sweeper().sweep(is_full=shop.kind == "django")
        block_until(is_repaired, interval_s=0.05, **PROMPTLY)
    assert ["READY"] * 3 == [*map(shop.status, jobs)]


@pytest.mark.parametrize("kind", ["sqlalchemy", "asyncpg"])
@pytest.mark.parametrize("fault", KINDS[:2])
def test_a_call_without_a_session_enqueues_at_most_one_job(shop, each_request, fault):
    returned = []
    with shop.worker() as worker:
        shop.wait_status("SUCCESSFUL", shop.enqueue("first"))
        for name in each_request(fault):
            with suppress(Exception):
                returned.append(shop.driver.task.enqueue(name).id)
        shop.wait_status(
            "SUCCESSFUL", *returned, *(id for (id,) in shop.sql("SELECT id FROM TASKS"))
        )
        worker.wait_idle()
    assert len(shop.calls) == len(set(shop.calls))


@pytest.mark.parametrize("fault", KINDS[:2])
def test_a_job_runs_exactly_if_a_commit_with_an_error_has_taken_effect(shop, fault):
    shop.driver.disconnect()
    disturbance = shop.proxy.disturb(fault, 10**9)
    with pytest.raises(Exception, match="connection"), shop.transaction() as request:  # noqa: PT012
        job = request.enqueue("uncertain")
        disturbance.requests_before = 0
    assert b"COMMIT" in disturbance.request
    shop.sweep(5)
    has_committed = fault == "has no reply"
    assert (has_committed, ["uncertain"] * has_committed) == (bool(shop.row(job)), shop.run_all())


def test_connections_that_are_closed_while_idle_are_replaced_unnoticed(shop, monkeypatch, caplog):
    shorten(monkeypatch.setattr, SWEEP_INTERVAL_S=3600, IDLE_S=10)
    with shop.worker() as worker:
        for value in "abc":
            shop.wait_status("SUCCESSFUL", job := shop.enqueue(value), **PROMPTLY)
            worker.wait_idle()
            flush_tables()
            shop.driver.disconnect()
            shop.proxy.close_connections()
            if shop.kind != "django":
                assert "done" == shop.driver.task.job(job).result()
    assert (["a", "b", "c"], False) == (shop.calls, "cannot" in caplog.text)


def test_an_idle_process_closes_its_connections(shop, database):
    shop.enqueue("a")
    shop.run_all()
    shop.driver.disconnect()
    others = "SELECT 1 FROM pg_stat_activity WHERE datname = :name AND pid <> pg_backend_pid()"
    block_until(lambda: not shop.sql(others, name=database), interval_s=0.05, **PROMPTLY)


def test_a_restart_of_the_database_costs_no_attempt_and_repeats_nothing(
    shop, postgres, monkeypatch, caplog
):
    shorten(monkeypatch.setattr, **QUICK_TAKEOVER)
    first, second = shop.enqueue("waits"), shop.enqueue("second", delay=3600)
    flush_tables()
    with shop.worker() as worker:
        shop.wait_status("RUNNING", first)
        postgres.stop()
        try:
            shop.may_finish.set()
            shop.copy_messages()
            block_until(lambda: "cannot use the table" in caplog.text)
        finally:
            postgres.start()
        shop.direct.dispose()
        worker.wait_idle()
        shop.rocketmq.clock.advance(hours=1)
        shop.wait_status("SUCCESSFUL", first, second)
    assert (["second", "waits"], 1) == (sorted(shop.calls), shop.attempts(first))


def test_the_server_ends_the_statements_that_wait_for_a_locked_table(shop, short_limits):
    """A migration locks the table. Each abandoned statement would keep a connection meanwhile."""
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    job = shop.enqueue("a")
    flush_tables()
    sweeper = shop.driver.sweeper()
    unsent = _Unsent(sweeper.topics, job, "token")
    sweeper.sweep()
    with shop.unpooled.begin() as migration:
        migration.execute(text(f"LOCK TABLE {shop.driver.table_name}"))
        for read in (
            lambda: sweeper.table.sender._send_batch([unsent]),
            lambda: sweeper.sweep(is_full=False),
            *([] if shop.kind == "django" else [shop.driver.task.job(job).status]),
        ):
            with pytest.raises(Exception, match=r"timeout|not responded"):
                read()
            block_until(lambda: not shop.sql(waiting), interval_s=0.05, timeout_s=5)


def test_a_batch_does_not_read_the_whole_table(shop):
    job = shop.enqueue("a", delay=3600)
    flush_tables()
    ids = [str(number) for number in range(500)]
    rows = shop.driver.sweeper().table.connection.run(lambda table: table.read([job]))
    shop.driver.sweeper().table.connection.run(
        lambda table: table.insert([replace(rows[0], id=job_id) for job_id in ids])
    )
    shop.sql("ANALYZE TASKS")
    sql = postgresql.BatchSql(shop.driver.table_name, ["id"], ":{}")
    parameters = postgresql.encode_ids(ids[:16]) | postgresql.encode_rows(rows)
    for statement in (sql.read, sql.lock_available, sql.save):
        assert "Seq Scan" not in str(shop.sql(f"EXPLAIN {statement}", **parameters))


def test_the_table_s_transactions_ignore_the_server_s_isolation_level(shop, database):
    shop.sql(f"ALTER DATABASE {database} SET default_transaction_isolation = 'repeatable read'")
    job = shop.enqueue("a", delay=3600)
    flush_tables()

    def read_after_a_commit(table):
        with table.transaction():
            shop.sql("UPDATE TASKS SET priority = 3")
            return table.read([job])[0].priority

    assert 3 == shop.driver.sweeper().table.connection.run(read_after_a_commit)


@contextmanager
def locked(shop, job):
    with shop.unpooled.begin() as other:
        other.execute(text(f"SELECT FROM {shop.driver.table_name} WHERE id = '{job}' FOR UPDATE"))
        yield


@contextmanager
def unwritable(shop, job):
    shop.sql(f"ALTER TABLE TASKS ADD CONSTRAINT bad CHECK (id <> '{job}') NOT VALID")
    yield
    shop.sql("ALTER TABLE TASKS DROP CONSTRAINT bad")


def damaged(column, bad, good):
    @contextmanager
    def damage(shop, job):
        shop.sql(f"UPDATE TASKS SET {column} = '{bad}' WHERE id = '{job}'")
        yield
        shop.sql(f"UPDATE TASKS SET {column} = '{good}' WHERE id = '{job}'")

    return damage


BAD_ROWS = {
    "locked": locked,
    "unwritable": unwritable,
    "unreadable": damaged("enqueued_at", "20000-01-01", "2020-01-01"),
    "arguments": damaged("arguments", "{", '[[], {"value": "bad"}]'),
    "workers": damaged("worker_ids", "7", "[]"),
}


@pytest.mark.parametrize("is_sent", [True, False], ids=["sent", "unsent"])
@pytest.mark.parametrize("problem", BAD_ROWS)
def test_a_bad_row_holds_up_only_its_own_job(shop, monkeypatch, problem, is_sent):
    shorten(monkeypatch.setattr, TIMEOUT_S=60)
    shop.run_all()
    bad, *others = (shop.enqueue(value) for value in ("bad", "a", "b", "c"))
    flush_tables()
    if not is_sent:
        shop.purge()
        shop.sql("UPDATE TASKS SET is_sent = false, check_at = 0")
    with ExitStack() as damage:
        damage.enter_context(BAD_ROWS[problem](shop, bad))
        with shop.worker(concurrency=1):
            shop.wait_status("SUCCESSFUL", *others, **PROMPTLY)
            damage.close()
            shop.wait_status("SUCCESSFUL", bad, **PROMPTLY)
    assert ["a", "b", "bad", "c"] == sorted(shop.calls)
