"""`make suite NAME=tasks`: tests SQLAlchemy's sessions that have a tenant or hold a lock."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import MetaData, text
from sqlalchemy.orm import Session

from dledger_py.integrations.sqlalchemy import TaskTable
from dledger_py.tasks import Status, TaskApp
from dledger_py.tasks.table.tables import flush_tables
from tests.polling import block_until

pytestmark = pytest.mark.parametrize("kind", ["sqlalchemy"])


@pytest.fixture
def engine(shop):
    yield (engine := shop.direct.execution_options(isolation_level="READ COMMITTED"))
    flush_tables()
    engine.dispose()


@pytest.fixture
def note(engine):
    app = TaskApp("notes", table=TaskTable(metadata := MetaData(), engine, name="note_jobs"))
    metadata.create_all(engine)
    return app.task(name="note")(lambda: None)


def test_the_schemas_of_all_tenants_share_the_table(shop, engine, note):
    shop.sql("CREATE SCHEMA acme")
    shop.sql("CREATE TABLE acme.note_jobs (LIKE note_jobs INCLUDING ALL)")
    with Session(engine) as session, session.begin():
        session.execute(text("SET LOCAL search_path = acme, public"))
        jobs = [note.using(session=session).enqueue() for _ in range(2)]
        assert jobs[1].cancel(session=session)
    translated = engine.execution_options(schema_translate_map={None: "acme"})
    with Session(translated) as session, session.begin():
        jobs.append(note.using(session=session).enqueue())
    assert [Status.READY, Status.CANCELLED, Status.READY] == [job.status() for job in jobs]

    moved = engine.execution_options(schema_translate_map={"public": "acme"})
    with Session(moved) as session, pytest.raises(ValueError, match=r"'public'.* to 'acme'"):
        note.using(session=session).enqueue()


def test_a_call_that_waits_for_a_key_holds_up_no_other_call(shop, engine, note):
    with ThreadPoolExecutor(1) as thread, Session(engine) as session:
        first = note.using(session=session, unique_key="a").enqueue()
        second = thread.submit(note.using(unique_key="a").enqueue)
        block_until(lambda: shop.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        assert (Status.READY, False) == (note.enqueue().status(), second.done())
        session.commit()
        assert first == second.result()
