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
    """The statements that insert, read, lock and save rows. Their parameter is `ids` or `rows`.

    *table* is quoted, and *parameter* formats the name of a parameter, as in `":{}"`.
    """

    def __init__(self, table: str, columns: Sequence[str], parameter: str) -> None:
        ids, rows = (f"CAST({parameter.format(name)} AS text)" for name in ("ids", "rows"))

        # Each row is looked up separately. Given a list of ids or an ordinary join, the planner
        # reads the whole table while that has up to a few thousand rows.
        def select(names: Sequence[str], ending: str) -> str:
            return (
                f"SELECT CAST(json_agg(found) AS text) FROM unnest(string_to_array({ids}, ',')) "
                f"wanted, LATERAL (SELECT {', '.join(names)} FROM {table} WHERE id = wanted "
                f"{ending}) found"
            )

        without_arguments = [name for name in columns if name != "arguments"]
        self.read = select(columns, "LIMIT 1")
        self.lock = select(without_arguments, "FOR UPDATE")
        self.lock_available = select(without_arguments, "FOR UPDATE SKIP LOCKED")
        new = f"json_populate_recordset(CAST(NULL AS {table}), CAST({rows} AS json)) new"
        self.save = (
            f"UPDATE {table} job SET {', '.join(f'{n} = new.{n}' for n in CHANGING_COLUMNS)} "
            f"FROM {new} WHERE job.id = ANY(ARRAY[new.id])"
        )
        listed = ", ".join(columns)
        self.insert = (
            f"INSERT INTO {table} ({listed}) SELECT {listed} FROM {new} ON CONFLICT DO NOTHING"
        )


def encode_ids(ids: Collection[str]) -> dict[str, str]:
    """Return the parameters of a query."""
    return {"ids": ",".join(ids)}


def encode_rows(rows: Sequence[Row]) -> dict[str, str]:
    """Return the parameters of `BatchSql.insert` and `BatchSql.save`."""
    return {"rows": msgspec.json.encode(rows).decode()}


def decode_rows(result: str | None) -> list[Row]:
    """Return the rows in a query's only value. **Raises** ValueError if a row is damaged."""
    return [] if result is None else _ROWS.decode(result)
