"""The statements of `tasks.table.statements`, for PostgreSQL and SQLite."""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final

from sqlalchemy import Connection, Executable, Table, bindparam, false, or_, select, text
from sqlalchemy.dialects.sqlite import Insert as SqliteInsert

from dledger_py.tasks.table import postgresql
from dledger_py.tasks.table.rows import CHANGING_COLUMNS, TIME_COLUMNS, Row

DIALECTS: Final = ("postgresql", "sqlite")


class _SqliteQueries:
    """The frequent statements. Building one takes longer than running it."""

    def __init__(self, table: Table) -> None:
        has_id = table.c.id.in_(bindparam("ids", expanding=True))
        without_arguments = select(*(column for column in table.c if column.name != "arguments"))
        self.insert = SqliteInsert(table).on_conflict_do_nothing()
        self.read = select(table).where(has_id)
        self.read_without_arguments = without_arguments.where(has_id)
        self.save = table.update().where(table.c.id == bindparam("row_id"))


_sqlite_queries = cache(_SqliteQueries)
_text = cache(text)


class SqlAlchemyStatements:
    """The statements on one connection."""

    def __init__(self, connection: Connection, table: Table) -> None:
        self._connection, self._table = connection, table
        self._is_sqlite = connection.dialect.name == "sqlite"

    def insert(self, rows: Sequence[Row]) -> None:
        if not self._is_sqlite:
            self._connection.execute(_text(self._batch_sql.insert), postgresql.encode_rows(rows))
            return
        names = self._table.c.keys()
        self._connection.execute(self._sqlite.insert, [_values(row, names) for row in rows])

    def lock_duplicate(self, row: Row) -> Row | None:
        columns = self._table.c
        is_same = columns.id == row.id
        if row.unique_hash is not None:
            is_same |= columns.unique_hash == row.unique_hash
        rows = self._rows(select(self._table).where(is_same).limit(1).with_for_update(), {})
        return rows[0] if rows else None

    def read(self, ids: Collection[str]) -> list[Row]:
        if not self._is_sqlite:
            return self._fetch(self._batch_sql.read, ids)
        return self._rows(self._sqlite.read, {"ids": list(ids)})

    def lock(self, ids: Collection[str], *, skip_locked: bool) -> list[Row]:
        if not self._is_sqlite:
            sql = self._batch_sql
            return self._fetch(sql.lock_available if skip_locked else sql.lock, ids)
        # SQLite can lock only the whole database, which any write does.
        self._connection.execute(self._table.delete().where(false()))
        return self._rows(self._sqlite.read_without_arguments, {"ids": list(ids)})

    def save(self, rows: Sequence[Row]) -> None:
        if not self._is_sqlite:
            self._connection.execute(_text(self._batch_sql.save), postgresql.encode_rows(rows))
            return
        values = [{"row_id": row.id, **_values(row, CHANGING_COLUMNS)} for row in rows]
        self._connection.execute(self._sqlite.save, values)

    def existing(self, column: str, values: Collection[str]) -> set[str]:
        query = select(self._table.c[column]).where(self._table.c[column].in_(values))
        return set(self._connection.scalars(query))

    def overdue(
        self, topics: Collection[str], *, is_sent: bool, by_s: float, skip: int, limit: int
    ) -> list[str]:
        columns = self._table.c
        query = select(columns.id).where(
            columns.topic.in_(topics), columns.is_sent == is_sent, columns.check_at <= by_s
        )
        page = query.order_by(columns.check_at).offset(skip).limit(limit)
        return list(self._connection.scalars(page))

    def prune(self, backend: str, *, before: datetime, limit: int) -> int:
        columns = self._table.c
        old = select(columns.id).where(
            columns.backend == backend,
            columns.finished_at < before,
            or_(columns.run_after.is_(None), columns.run_after < before),
        )
        ids = list(self._connection.scalars(old.limit(limit).with_for_update(skip_locked=True)))
        if ids:
            self._connection.execute(self._table.delete().where(columns.id.in_(ids)))
        return len(ids)

    @property
    def _sqlite(self) -> _SqliteQueries:
        return _sqlite_queries(self._table)

    @property
    def _batch_sql(self) -> postgresql.BatchSql:
        return _batch_sql(self._table, self._connection.schema_for_object(self._table))

    def _fetch(self, sql: str, ids: Collection[str]) -> list[Row]:
        return postgresql.decode_rows(
            self._connection.scalar(_text(sql), postgresql.encode_ids(ids))
        )

    def _rows(self, query: Executable, parameters: Mapping[str, Any]) -> list[Row]:
        rows = []
        for mapping in self._connection.execute(query, parameters).mappings():
            values = dict(mapping)
            if self._is_sqlite:  # It stores a time without its zone.
                for name in TIME_COLUMNS:
                    values[name] = values[name] and values[name].replace(tzinfo=UTC)
            rows.append(Row(**values))
        return rows


class SqlAlchemyConnection(SqlAlchemyStatements):
    """The statements on one of the table's own connections, which is in autocommit mode."""

    @property
    def has_time_limits(self) -> bool:
        return not self._is_sqlite

    @contextmanager
    def transaction(self) -> Iterator[float]:
        """After a failure, closing the connection is the rollback."""
        execute = self._connection.exec_driver_sql
        if self._is_sqlite:
            execute("BEGIN IMMEDIATE")
            yield time.time()
        else:
            execute("BEGIN ISOLATION LEVEL READ COMMITTED")
            yield float(execute(postgresql.TIME_AND_LIMITS).one()[0])
        execute("COMMIT")

    def end_stuck_transactions(self) -> None:
        if not self._is_sqlite:
            self._connection.exec_driver_sql(postgresql.END_STUCK).all()


@cache
def _batch_sql(table: Table, schema: str | None) -> postgresql.BatchSql:
    parts = (part.replace('"', '""') for part in (schema, table.name) if part)
    name = ".".join(f'"{part}"' for part in parts)
    return postgresql.BatchSql(name, table.c.keys(), ":{}")


def _values(row: Row, names: Sequence[str]) -> dict[str, Any]:
    return {name: getattr(row, name) for name in names}
