"""Tests tasks with a table in SQLite. `make suite NAME=tasks` has the faults of a database."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from types import SimpleNamespace

import anyio
import pytest
from sqlalchemy import MetaData, create_engine, event
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from dledger_py.integrations.sqlalchemy import TaskTable
from dledger_py.integrations.sqlalchemy.statements import SqlAlchemyStatements
from dledger_py.tasks import Reject, Status, TaskApp, TaskCancelled, TaskFailed, UnknownJob
from dledger_py.tasks.table import claims, writer
from dledger_py.tasks.table.tables import flush_tables
from tests.polling import block_until


@dataclass
class Text:
    words: list[str]


def create_shop(engine):
    app, calls = TaskApp("shop", table=TaskTable(metadata := MetaData(), engine)), []

    @app.task
    def split(text: str) -> Text:
        calls.append(text)
        if text == "bad" and calls.count(text) == 1:
            raise Reject("it is unreadable")
        return Text(text.split())

    return SimpleNamespace(app=app, split=split, calls=calls, metadata=metadata, engine=engine)


@pytest.fixture
def shop(tmp_path, rocketmq):
    shop = create_shop(create_engine(f"sqlite:///{tmp_path}/shop"))
    shop.metadata.create_all(shop.engine)
    shop.Session = sessionmaker(shop.engine)
    yield shop
    flush_tables()
    shop.engine.dispose()


def test_a_job_runs_only_if_its_transaction_commits(shop, rocketmq, rocketmq_worker):
    with rocketmq_worker(shop.app) as worker, shop.Session() as session:
        split = shop.split.using(session=session)
        undone = [split.enqueue("rolled back")]
        session.rollback()
        job = split.enqueue("a b")
        with suppress(KeyError), session.begin_nested():
            undone.append(split.enqueue("savepoint"))
            raise KeyError
        with session.begin_nested():
            split.enqueue("released")
        rocketmq.assert_not_delivered(split.topic)
        session.commit()
        assert Text(["a", "b"]) == shop.split.job(job.id).result()
        worker.wait_idle()
    assert (["a b", "released"], []) == (sorted(shop.calls), rocketmq.dead_letters())
    for job in undone:
        with pytest.raises(UnknownJob):
            job.status()


def test_a_savepoint_that_sqlite3_would_commit_is_refused(shop):
    with shop.Session() as session, session.begin_nested():
        session.connection()
        with session.begin_nested(), pytest.raises(ValueError, match="autocommit"):
            shop.split.using(session=session).enqueue("too early")


def test_with_the_advised_option_a_savepoint_is_part_of_its_transaction(tmp_path, rocketmq):
    options = {"connect_args": {"autocommit": False}}
    shop = create_shop(create_engine(f"sqlite:///{tmp_path}/shop", **options))
    shop.metadata.create_all(shop.engine)
    with Session(shop.engine) as session, session.begin_nested():
        undone = shop.split.using(session=session).enqueue("rolled back")
    with pytest.raises(UnknownJob):
        undone.status()
    assert shop.split.enqueue("in the table's own transaction").cancel()
    flush_tables()
    shop.engine.dispose()


def test_a_request_pays_for_one_statement(shop):
    statements, caller = [], threading.get_ident()

    @event.listens_for(shop.engine, "before_cursor_execute")
    def record(_connection, _cursor, statement, *_):
        if threading.get_ident() == caller:
            statements.append(statement.split()[0])

    with shop.Session.begin() as session:
        shop.split.using(session=session, fair_key="acme").enqueue("one")
        shop.app.enqueue_many(map(shop.split.using(session=session).prepare, "abc"))
    assert ["INSERT", "INSERT"] == statements


def test_a_failed_job_has_its_error_and_can_be_retried(shop, rocketmq_worker):
    shop.split.on_dead(lambda error, text: shop.calls.append(error))
    with rocketmq_worker(shop.app) as worker:
        job = shop.split.enqueue("bad")
        with pytest.raises(TaskFailed, match=r"(?s)Traceback.*it is unreadable"):
            job.result()
        worker.wait_idle()
        assert (Status.FAILED, False, True) == (job.status(), job.cancel(), job.retry())
        assert (Text(["bad"]), False) == (job.result(), job.retry())
    assert ["bad", "it is unreadable", "bad"] == shop.calls


def test_a_cancellation_is_part_of_its_transaction(shop, rocketmq, rocketmq_worker):
    cancelled, kept = (shop.split.using(delay="1h").enqueue(text) for text in ("no", "yes"))
    with shop.Session() as session:
        assert kept.cancel(session=session)
    assert cancelled.cancel()
    with pytest.raises(TimeoutError):
        kept.result(timeout_s=0)
    with rocketmq_worker(shop.app):
        rocketmq.clock.advance(hours=1, seconds=1)
    assert (["yes"], Status.SUCCESSFUL) == (shop.calls, kept.status())
    with pytest.raises(TaskCancelled):
        cancelled.result()


@pytest.mark.parametrize("expires", [None, "1d"])
def test_a_unique_job_lives_as_long_as_the_one_that_it_stands_for(
    shop, rocketmq, rocketmq_worker, expires
):
    stale = shop.split.using(expires="1m").enqueue("stale")
    job = shop.split.using(unique_key="a", expires="1m").enqueue("shared")
    rocketmq.clock.advance(hours=1)
    assert job == shop.split.using(unique_key="a", expires=expires).enqueue("shared")
    with rocketmq_worker(shop.app) as worker:
        worker.wait_idle()
    assert (["shared"], Status.FAILED) == (shop.calls, stale.status())


def test_the_idempotency_key_of_a_merged_job_is_remembered(shop):
    def enqueue(key):
        return shop.split.using(unique_key="account", idempotency_key=key).enqueue(key)

    job = enqueue("first")
    assert job == enqueue("second")
    assert job.cancel()  # This frees the unique key.
    assert job == enqueue("second") == shop.split.using(idempotency_key="second").enqueue("again")
    assert job != enqueue("third")
    with shop.engine.begin() as connection:
        statements = SqlAlchemyStatements(connection, shop.app._store.session_table.table)
        assert 2 == statements.prune("shop", before=datetime.now(UTC), limit=9)


def test_a_result_that_would_change_is_an_error_for_its_reader(shop, rocketmq_worker):
    @shop.app.task
    def measure() -> float | None:
        return float("nan")

    with rocketmq_worker(shop.app), pytest.raises(ValueError, match="has succeeded, but"):
        measure.enqueue().result()


def test_a_worker_starts_only_with_its_database(tmp_path, rocketmq, rocketmq_worker, caplog):
    shop = create_shop(create_engine(f"sqlite:///{tmp_path}/late/shop"))

    def repair():
        block_until(lambda: "waiting for its database" in caplog.text)
        (tmp_path / "late").mkdir()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(repair)
        with rocketmq_worker(shop.app):
            assert (tmp_path / "late").exists()


def test_a_worker_that_has_lost_its_database_returns_its_jobs(shop, rocketmq_worker, monkeypatch):
    def refuse(_work):
        raise ConnectionError("only this process is cut off")

    monkeypatch.setattr(writer, "OUTAGE_PATIENCE_S", 0)
    monkeypatch.setattr(claims, "LOCK_PATIENCE_S", 0)
    job = shop.split.using(delay=60).enqueue("a")
    with rocketmq_worker(shop.app) as worker:
        flush_tables()
        with monkeypatch.context() as outage:
            outage.setattr(shop.app._store.table().connection, "run", refuse)
            worker.client.send(
                shop.split.topic, shop.app._store.read(job.id).as_message(None).encode()
            )
            block_until(lambda: worker.statistics().handlers["split"].postponed)
        assert Text(["a"]) == job.result()


def test_a_job_is_found_only_through_its_own_task(shop):
    other, job = shop.app.task(name="other")(lambda: None), shop.split.enqueue("secret")
    assert not other.job(job.id).cancel()
    for job_id in (job.id, "", "\0", 7):
        with pytest.raises(UnknownJob):
            other.job(job_id).status()


def test_an_async_session_enqueues_and_cancels(tmp_path, rocketmq, rocketmq_worker):
    shop = create_shop(create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop"))

    async def use():
        async with shop.engine.begin() as connection:
            await connection.run_sync(shop.metadata.create_all)
        async with async_sessionmaker(shop.engine).begin() as session:
            split = shop.split.using(session=session, unique_key="a")
            first, same = await shop.app.aenqueue_many(map(split.prepare, ["a b", "c"]))
            cancelled = await split.using(unique_key="b").aenqueue("d")
            assert await cancelled.acancel(session=session)
            with pytest.raises(TypeError, match="aenqueue"):
                split.enqueue("e")
        await shop.engine.dispose()
        assert (first, Status.CANCELLED) == (same, await cancelled.astatus())
        async with rocketmq_worker(shop.app):
            assert Text(["a", "b"]) == await first.aresult()

    anyio.run(use)
    assert ["a b"] == shop.calls


def test_a_set_up_that_cannot_work_is_refused(shop, tmp_path):
    with pytest.raises(ValueError, match="in-memory"):
        TaskTable(MetaData(), create_engine("sqlite://"))
    with pytest.raises(TypeError, match="Engine"):
        TaskTable(MetaData(), "sqlite:///shop")
    other = create_engine(f"sqlite:///{tmp_path}/other")
    with Session(other) as session, pytest.raises(ValueError, match="would look for its jobs"):
        shop.split.using(session=session).enqueue("lost")
    other.dispose()
    with shop.Session() as session, pytest.raises(TypeError, match="without the `a`"):
        anyio.run(shop.split.using(session=session).aenqueue, "blocking")
