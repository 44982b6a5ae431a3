"""`make suite NAME=tasks`: tests the table's indexes, and its migration with Alembic."""

import pytest
from alembic import command
from alembic.config import Config

from dledger_py.tasks.table.tables import flush_tables
from tests.polling import block_until

ROWS = 100_000

ENVIRONMENT = """
from alembic import context

context.configure(**context.config.attributes)
context.run_migrations()
"""


def rows_read(shop, database):
    """Count the rows and index entries that the table's connections have read, once they end."""
    shop.driver.disconnect()
    shop.direct.dispose()
    others = "SELECT 1 FROM pg_stat_activity WHERE datname = :name AND pid <> pg_backend_pid()"
    block_until(lambda: not shop.sql(others, name=database), interval_s=0.05)
    [(count,)] = shop.sql(
        "SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes "
        "WHERE relname = 'TASKS') FROM pg_stat_user_tables WHERE relname = 'TASKS'"
    )
    return count


@pytest.mark.parametrize("backlog", ["another topic", "this topic"])
def test_no_statement_reads_a_backlog(shop, database, backlog):
    shop.run_all()
    template = shop.enqueue("waiting", delay=3600)
    flush_tables()
    changes = {"id": "md5(number::text)"}
    if backlog == "another topic":
        changes |= {"topic": "'busy'", "check_at": "number", "is_sent": "number % 2 = 0"}
    columns = ", ".join(changes.get(name, name) for name in shop.row(template)._fields)
    shop.sql(f"INSERT INTO TASKS SELECT {columns} FROM TASKS, generate_series(1, {ROWS}) number")
    shop.sql("ANALYZE TASKS")
    before = rows_read(shop, database)

    sweeper = shop.driver.sweeper()
    for number in range(12):  # Then the drivers have prepared their statements, with generic plans.
        shop.enqueue(str(number), unique_key=str(number))
        sweeper.sweep()
    assert 12 == len(shop.run_all())
    assert 0 < rows_read(shop, database) - before < ROWS / 50


@pytest.mark.parametrize("kind", ["sqlalchemy"])
def test_alembic_generates_a_complete_migration(shop, tmp_path):
    shop.sql("DROP TABLE TASKS")
    command.init(config := Config(tmp_path / "alembic.ini"), str(tmp_path / "migrations"))
    (tmp_path / "migrations/env.py").write_text(ENVIRONMENT)
    config = Config(tmp_path / "alembic.ini")
    with shop.direct.begin() as connection:
        config.attributes.update(
            connection=connection, target_metadata=shop.driver.metadata, compare_server_default=True
        )
        command.revision(config, "tasks", autogenerate=True)
        command.upgrade(config, "head")
        command.check(config)  # It raises if a further revision would not be empty.
    assert 1 == len({shop.enqueue("a", unique_key="a") for _ in range(2)})
    assert ["a"] == shop.run_all()
