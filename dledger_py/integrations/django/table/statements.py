"""The statements of `tasks.table.statements`, for PostgreSQL, SQLite and MySQL."""

import json
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import cache
from typing import Any, Final

from django.db import connections, transaction
from django.db.models import Q, QuerySet

from dledger_py.integrations.django.table.models import TaskRecord
from dledger_py.integrations.django.times import as_aware, as_project_time
from dledger_py.tasks.table import postgresql
from dledger_py.tasks.table.rows import CHANGING_COLUMNS, TIME_COLUMNS, Row

COLUMNS: Final = Row.__struct_fields__
COLUMNS_WITHOUT_ARGUMENTS: Final = tuple(name for name in COLUMNS if name != "arguments")

VENDORS: Final = ("postgresql", "sqlite", "mysql")

ON_CONFLICT: Final = {
    "sqlite": "ON CONFLICT DO NOTHING",
    # `INSERT IGNORE` would take a shared lock, and two callers would deadlock when they upgrade it.
    "mysql": "ON DUPLICATE KEY UPDATE id = id",
}

TIME_QUERIES: Final = {
    "postgresql": postgresql.TIME_AND_LIMITS,
    "mysql": "SELECT UNIX_TIMESTAMP(NOW(6))",
}


class DjangoStatements:
    """The statements on this thread's connection to one database."""

    def __init__(self, alias: str) -> None:
        self._alias, self._connection = alias, connections[alias]
        self._is_postgresql: bool = self._connection.vendor == "postgresql"

    def insert(self, rows: Sequence[Row]) -> None:
        if self._is_postgresql:
            self._execute(_BATCH_SQL.insert, [postgresql.encode_rows(rows)])
            return
        if self._connection.vendor == "mysql":
            rows = [row for row in rows if self.lock_duplicate(row) is None]
        if values := [self._values(row, COLUMNS) for row in rows]:
            self._execute(_insert_sql(self._connection.vendor), values)

    def lock_duplicate(self, row: Row) -> Row | None:
        if row.unique_hash is None:
            return None
        same = self._records().filter(unique_hash=row.unique_hash)
        if self._connection.vendor == "mysql":
            # Workers lock a row before its key. This query or a refused insert would do the
            # opposite, and could deadlock.
            same = self._records().filter(id__in=list(same.values_list("id", flat=True)))
        rows = _as_rows(same.select_for_update(), COLUMNS)
        return rows[0] if rows and rows[0].unique_hash == row.unique_hash else None

    def read(self, ids: Collection[str]) -> list[Row]:
        if self._is_postgresql:
            return self._fetch(_BATCH_SQL.read, ids)
        return _as_rows(self._records().filter(id__in=ids), COLUMNS)

    def lock(self, ids: Collection[str], *, skip_locked: bool) -> list[Row]:
        if self._is_postgresql:
            return self._fetch(_BATCH_SQL.lock_available if skip_locked else _BATCH_SQL.lock, ids)
        records = self._records().select_for_update(skip_locked=skip_locked).filter(id__in=ids)
        return _as_rows(records, COLUMNS_WITHOUT_ARGUMENTS)

    def save(self, rows: Sequence[Row]) -> None:
        if self._is_postgresql:
            self._execute(_BATCH_SQL.save, [postgresql.encode_rows(rows)])
        else:
            values = [[*self._values(row, CHANGING_COLUMNS), row.id] for row in rows]
            self._execute(_SAVE_SQL, values)

    def existing(self, column: str, values: Collection[str]) -> set[str]:
        records = self._records().filter(**{f"{column}__in": values})
        return set(records.values_list(column, flat=True))

    def overdue(
        self, topics: Collection[str], *, is_sent: bool, by_s: float, skip: int, limit: int
    ) -> list[str]:
        # For `is_sent=True`, Django writes a condition for which SQLite does not use the index.
        records = self._records().filter(
            topic__in=topics, is_sent__in=[is_sent], check_at__lte=by_s
        )
        return list(records.order_by("check_at").values_list("id", flat=True)[skip : skip + limit])

    def prune(self, backend: str, *, before: datetime, limit: int) -> int:
        time = as_project_time(before)
        old = Q(backend=backend, finished_at__lt=time) & (Q(run_after=None) | Q(run_after__lt=time))
        if ids := self._lock_some(old, limit):
            self._records().filter(id__in=ids).delete()
        return len(ids)

    def adopt(self, backend: str, queue: str, topic: str, *, limit: int) -> int:
        """Give *topic* to unfinished rows that have none, and count them."""
        unfinished = Q(is_sent__in=[False, True], check_at__gte=0)
        if ids := self._lock_some(Q(topic="", backend=backend, queue=queue) & unfinished, limit):
            self._records().filter(id__in=ids).update(topic=topic)
        return len(ids)

    def has_table(self) -> bool:
        """Check whether the table has been created in this database."""
        return TaskRecord._meta.db_table in self._connection.introspection.table_names()

    def _records(self) -> QuerySet:
        return TaskRecord.objects.using(self._alias)

    def _lock_some(self, condition: Q, limit: int) -> list[str]:
        records = self._records().select_for_update(skip_locked=True).filter(condition)
        return list(records.values_list("id", flat=True)[:limit])

    def _fetch(self, sql: str, ids: Collection[str]) -> list[Row]:
        with self._connection.cursor() as cursor:
            cursor.execute(sql, postgresql.encode_ids(ids))
            return postgresql.decode_rows(cursor.fetchone()[0])

    def _execute(self, sql: str, values: Sequence[Any]) -> None:
        """The ORM would take several times as long as the database to write these rows."""
        with (
            transaction.mark_for_rollback_on_error(self._alias),
            self._connection.cursor() as cursor,
        ):
            if len(values) == 1:
                cursor.execute(sql, values[0])
            else:
                cursor.executemany(sql, values)

    def _values(self, row: Row, columns: Sequence[str]) -> list[Any]:
        values = []
        for name in columns:
            value = getattr(row, name)
            if isinstance(value, datetime):
                value = self._connection.ops.adapt_datetimefield_value(as_project_time(value))
            values.append(json.dumps(value) if name == "worker_ids" else value)
        return values


class DjangoConnection(DjangoStatements):
    """The statements on one of the table's own connections."""

    @property
    def has_time_limits(self) -> bool:
        return self._is_postgresql

    @contextmanager
    def transaction(self) -> Iterator[float]:
        with transaction.atomic(self._alias):
            if (query := TIME_QUERIES.get(self._connection.vendor)) is None:
                yield time.time()
                return
            with self._connection.cursor() as cursor:
                cursor.execute(query)
                now_s = float(cursor.fetchone()[0])
            yield now_s

    def end_stuck_transactions(self) -> None:
        if self._is_postgresql:
            with self._connection.cursor() as cursor:
                cursor.execute(postgresql.END_STUCK)


_BATCH_SQL: Final = postgresql.BatchSql(TaskRecord._meta.db_table, COLUMNS, "%({})s")

_SAVE_SQL: Final = (
    f"UPDATE {TaskRecord._meta.db_table} "
    f"SET {', '.join(f'{name} = %s' for name in CHANGING_COLUMNS)} WHERE id = %s"
)


@cache
def _insert_sql(vendor: str) -> str:
    return (
        f"INSERT INTO {TaskRecord._meta.db_table} ({', '.join(COLUMNS)}) "
        f"VALUES ({', '.join(['%s'] * len(COLUMNS))}) {ON_CONFLICT[vendor]}"
    )


def _as_rows(records: QuerySet, columns: Sequence[str]) -> list[Row]:
    rows = []
    for values in records.values(*columns):
        for name in TIME_COLUMNS:
            values[name] = values[name] and as_aware(values[name])
        rows.append(Row(**values))
    return rows
