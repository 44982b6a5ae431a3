"""The `TaskTable`, which runs statements in the transactions of an application's sessions."""

from collections.abc import Callable
from typing import Any, Final, Protocol

from sqlalchemy import Connection, Engine, MetaData, event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from dledger_py.integrations.sqlalchemy.databases import SqlAlchemyDatabase
from dledger_py.integrations.sqlalchemy.schema import define_table
from dledger_py.integrations.sqlalchemy.statements import SqlAlchemyStatements
from dledger_py.tasks.table.statements import Statements

_CALLBACKS: Final = "dledger_py.after_transaction"
"""The key in `Session.info` of the functions to call when the session's transaction has ended."""

_COMMITS_ON_RELEASE: Final = "dledger_py.commits_on_release"
"""The key in `Connection.info` that says whether the outermost savepoint preceded any `BEGIN`."""


class AsyncEngine(Protocol):
    """SQLAlchemy's class of this name, whose import needs greenlet."""

    @property
    def sync_engine(self) -> Engine: ...


class TaskTable:
    """The table of tasks in a PostgreSQL or SQLite database. Pass it to `TaskApp`.

    - *metadata*: receives the table, so that `create_all` and Alembic create it.
    - *engine*: a blocking or async engine, or a function that returns the current one. Sessions
      that enqueue jobs must use the same database.
    - *name*: the name of the table. Several applications can share one `TaskTable`.
    - *schema*: its schema in PostgreSQL. The default is that of *metadata*, or else the engine's.

    **Raises** TypeError or ValueError if the engine is unsuitable.
    """

    def __init__(
        self,
        metadata: MetaData,
        engine: Engine | AsyncEngine | Callable[[], Engine | AsyncEngine],
        *,
        name: str = "dledger_tasks",
        schema: str | None = None,
    ) -> None:
        if not isinstance(metadata, MetaData):
            raise TypeError(f"expected a MetaData such as Base.metadata, not {metadata!r:.80}")
        self.table = define_table(metadata, name, schema)
        """SQLAlchemy's `Table`, for your own queries. Do not change its rows."""
        self._engine = engine
        self._database: SqlAlchemyDatabase | None = None
        if not callable(engine):
            self.database()

    def database(self) -> SqlAlchemyDatabase:
        """Return the database of the current engine.

        :meta private:
        """
        given = self._engine() if callable(self._engine) else self._engine
        if not isinstance(engine := getattr(given, "sync_engine", given), Engine):
            raise TypeError(f"expected an Engine or an AsyncEngine, not a {type(given).__name__}")
        if (database := self._database) is None or database.engine is not engine:
            database = SqlAlchemyDatabase(engine, self.table)
            database.check()
            self._database = database
        return database

    def run[T](self, session: Any, work: Callable[[Statements], T], then: Callable[[], None]) -> T:
        """See `SessionTable`.

        :meta private:
        """
        if isinstance(session, scoped_session):
            session = session()
        if not isinstance(session, Session):
            advice = "; await the method that starts with `a`, such as aenqueue()"
            is_async = hasattr(session, "run_sync")
            raise TypeError(f"session must be a Session, not {session!r:.80}{advice * is_async}")
        connection = self._connection_of(session)
        table = self.database().table_for(connection)
        if (translated := connection.schema_for_object(table)) != table.schema:
            raise ValueError(
                f"the session translates the schema {table.schema!r}, in which workers look for "
                f"its jobs, to {translated!r}; give the TaskTable a schema= that all tenants share"
            )
        session.info.setdefault(_CALLBACKS, []).append(then)
        return work(SqlAlchemyStatements(connection, table))

    async def run_async[T](
        self, session: Any, work: Callable[[Statements], T], then: Callable[[], None]
    ) -> T:
        """See `SessionTable`.

        :meta private:
        """
        if hasattr(session, "registry"):  # It is a scoped session.
            session = session()
        if not hasattr(session, "sync_session"):
            advice = "; call the method without the `a`, such as enqueue()"
            is_blocking = isinstance(session, Session)
            raise TypeError(
                f"session must be an AsyncSession, not {session!r:.80}{advice * is_blocking}"
            )
        result: T = await session.run_sync(self.run, work, then)
        return result

    def _connection_of(self, session: Session) -> Connection:
        database = self.database()
        try:
            connection = session.connection(bind_arguments={"clause": self.table})
        except UnboundExecutionError:  # The session has an engine for each of its own models.
            raise ValueError(
                "the session has no engine for the table of tasks; add the TaskTable's `table` to "
                "its binds="
            ) from None
        if not database.has(connection):
            raise ValueError(
                f"the session uses {connection.engine.url}, but the workers would look for its "
                f"jobs in {database.engine.url}; both must have the same database"
            )
        if connection.in_nested_transaction() and connection.info.get(_COMMITS_ON_RELEASE):
            raise ValueError(
                "the job would not be part of the session's transaction: sqlite3 begins one only "
                "at the first write, so this savepoint commits when it ends; create the engine "
                'with connect_args={"autocommit": False}, or write something before begin_nested()'
            )
        return connection


@event.listens_for(Engine, "savepoint")
def _note_savepoint(connection: Connection, _name: str | None) -> None:
    """After the savepoint, SQLite does not reveal whether there was a transaction before it."""
    if connection.dialect.name == "sqlite" and not connection.in_nested_transaction():
        driver = connection.connection.driver_connection
        wants_transaction = getattr(driver, "isolation_level", None) is not None
        has_begun = getattr(driver, "in_transaction", True)
        connection.info[_COMMITS_ON_RELEASE] = wants_transaction and not has_begun


@event.listens_for(Session, "after_transaction_end")
def _call_back(session: Session, transaction: SessionTransaction) -> None:
    """This also follows a rollback or a failed commit. The sender looks which rows exist."""
    if transaction.parent is None:
        for callback in session.info.pop(_CALLBACKS, ()):
            callback()
