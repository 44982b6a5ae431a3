"""Opens the table's own connections, with the settings of the application's engine."""

import asyncio
from collections.abc import Callable
from functools import cache
from typing import Any

from attrs import frozen
from sqlalchemy import Connection, Engine, MetaData, Table

from dledger_py.integrations.sqlalchemy.statements import DIALECTS, SqlAlchemyConnection
from dledger_py.tasks.table import statements


@frozen
class SqlAlchemyDatabase:
    """A `tasks.table.statements.Database`."""

    engine: Engine
    """For an `AsyncEngine`, this is its `sync_engine`."""
    table: Table
    name: None = None

    def check(self) -> None:
        """Raise ValueError if the table cannot work in this database."""
        dialect, url = self.engine.dialect.name, self.engine.url
        if dialect not in DIALECTS:
            raise ValueError(f"the table of tasks needs PostgreSQL or SQLite, not {dialect}")
        is_in_memory = (
            ":memory:" in (url.database or ":memory:") or url.query.get("mode") == "memory"
        )
        if dialect == "sqlite" and is_in_memory:
            raise ValueError(
                "the table of tasks cannot be in an in-memory database, because it needs several "
                "connections; give SQLite a file"
            )

    def has(self, connection: Connection) -> bool:
        """Check whether *connection* reaches the same database, with whichever user and driver."""
        return connection.engine is self.engine or _place(self.engine) == _place(connection.engine)

    def table_for(self, connection: Connection) -> Table:
        """Return the table with its schema, which a session's tenant then does not change."""
        if self.engine.dialect.name == "sqlite":
            return self.table
        translations = self.engine.get_execution_options().get("schema_translate_map") or {}
        schema = translations.get(self.table.schema, self.table.schema)
        default = getattr(self.engine.dialect, "default_schema_name", None)  # Connecting sets it.
        return _in_schema(self.table, schema or default or connection.dialect.default_schema_name)

    def connect(self, use: Callable[[statements.Connection], None]) -> None:
        # The new pool connects like the old one. An async pool belongs to one event loop.
        engine = Engine(
            self.engine.pool.recreate(),
            self.engine.dialect,
            self.engine.url,
            hide_parameters=True,  # Errors are logged, and the parameters are users' data.
            execution_options=self.engine.get_execution_options(),
        )

        def serve(_async_connection: object = None) -> None:
            try:
                with engine.connect() as connection:
                    connection.execution_options(isolation_level="AUTOCOMMIT")
                    try:
                        if _is_in_sqlite_transaction(connection):
                            # With `autocommit=False`, sqlite3 ignores that level. After this
                            # statement, unlike after its `commit`, it begins no new transaction.
                            connection.exec_driver_sql("COMMIT")
                        use(SqlAlchemyConnection(connection, self.table_for(connection)))
                    finally:
                        connection.invalidate()  # This closes it without a further statement.
            finally:
                engine.dispose()

        if self.engine.dialect.is_async:
            from sqlalchemy.ext.asyncio import AsyncSession  # This needs greenlet.

            # `run_sync` lets blocking code use an async driver.
            asyncio.run(AsyncSession().run_sync(serve))
        else:
            serve()


def _is_in_sqlite_transaction(connection: Connection) -> bool:
    driver = connection.connection.driver_connection
    return connection.dialect.name == "sqlite" and getattr(driver, "in_transaction", False)


@cache
def _in_schema(table: Table, schema: str) -> Table:
    return table.to_metadata(MetaData(), schema=schema)


def _place(engine: Engine) -> tuple[Any, ...]:
    url = engine.url
    server = url.host, url.port or 5432, url.query.get("host"), url.query.get("port")
    return url.get_backend_name(), server, url.database
