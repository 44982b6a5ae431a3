"""The SQL for PostgreSQL that is the same with every ORM.

A batch of rows travels as one JSON text, which msgspec and the server convert. An ORM and a driver
convert each value in Python, which takes a third of a worker's time.
"""

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from dledger_py.tasks.table.rows import CHANGING_COLUMNS, Row

SERVER_TIMEOUT_MS: Final = 8_000
"""When the server ends a statement or a silent transaction of ours, which frees its locks."""

_TRANSACTION_NAME: Final = "dledger_task_table"

TIME_AND_LIMITS: Final = (
    "SELECT extract(epoch FROM clock_timestamp()), "
    f"set_config('application_name', '{_TRANSACTION_NAME}', true), "
    f"set_config('statement_timeout', '{SERVER_TIMEOUT_MS}', true), "
    f"set_config('idle_in_transaction_session_timeout', '{SERVER_TIMEOUT_MS}', true)"
)
"""The first query of a transaction. Its settings end with that, so they suit a pooling proxy."""

END_STUCK: Final = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    f"WHERE application_name = '{_TRANSACTION_NAME}' AND wait_event_type = 'Client' "
    "AND datname = current_database() AND usename = current_user "
    f"AND query_start < clock_timestamp() - interval '{SERVER_TIMEOUT_MS} ms'"
)
"""Neither limit applies while the server waits for the rest of a statement that has several parts.

Drivers send a batch, and often a prepared statement, in that way.
"""

_ROWS: Final = msgspec.json.Decoder(list[Row])


class BatchSql:
    """The statements that read, lock and save rows. Their parameters are `ids` and `rows`.

    *table* is quoted, and *parameter* formats the name of a parameter, as in `":{}"`.
    """

    def __init__(self, table: str, columns: Sequence[str], parameter: str) -> None:
        ids, rows = (f"CAST({parameter.format(name)} AS text)" for name in ("ids", "rows"))
        is_listed = f"job.id = ANY(string_to_array({ids}, ','))"

        def select(names: Sequence[str], locking: str) -> str:
            query = f"SELECT {', '.join(names)} FROM {table} job WHERE {is_listed} {locking}"
            return f"SELECT CAST(json_agg(found) AS text) FROM ({query}) found"

        without_arguments = [name for name in columns if name != "arguments"]
        self.read = select(columns, "")
        self.lock = select(without_arguments, "FOR UPDATE")
        self.lock_available = select(without_arguments, "FOR UPDATE SKIP LOCKED")
        # Without the list of ids, the planner may read the whole table for the join.
        self.save = (
            f"UPDATE {table} job SET {', '.join(f'{n} = new.{n}' for n in CHANGING_COLUMNS)} "
            f"FROM json_populate_recordset(CAST(NULL AS {table}), CAST({rows} AS json)) new "
            f"WHERE job.id = new.id AND {is_listed}"
        )


def encode_ids(ids: Collection[str]) -> dict[str, str]:
    """Return the parameters of a query."""
    return {"ids": ",".join(ids)}


def encode_rows(rows: Sequence[Row]) -> dict[str, str]:
    """Return the parameters of `BatchSql.save`."""
    return {"rows": msgspec.json.encode(rows).decode(), **encode_ids([row.id for row in rows])}


def decode_rows(result: str | None) -> list[Row]:
    """Return the rows in a query's only value. **Raises** ValueError if a row is damaged."""
    return [] if result is None else _ROWS.decode(result)
