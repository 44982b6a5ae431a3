"""Defines the table of tasks. It has only SQLAlchemy's own types, which Alembic can write out.

See also: `tasks.table.rows` explains the columns.
"""

from sqlalchemy import (
    JSON,
    Boolean,
    Column,
    DateTime,
    Double,
    Index,
    MetaData,
    SmallInteger,
    String,
    Table,
    Text,
)


def define_table(metadata: MetaData, name: str, schema: str | None) -> Table:
    """Add the table to *metadata*."""
    time = DateTime(timezone=True)
    return Table(
        name,
        metadata,
        Column("id", String(32), primary_key=True),
        Column("task", Text, nullable=False),
        Column("arguments", Text, nullable=False),
        Column("backend", String(120), nullable=False),
        Column("topic", String(120), nullable=False),
        Column("priority", SmallInteger, nullable=False),
        Column("fair_key", Text),
        Column("run_after", time),
        Column("expires_at", time),
        Column("unique_hash", String(64)),
        Column("status", String(10), nullable=False),
        Column("enqueued_at", time, nullable=False),
        Column("started_at", time),
        Column("last_attempted_at", time),
        Column("finished_at", time),
        Column("worker_ids", JSON, nullable=False),
        Column("errors", Text, nullable=False),
        Column("return_value", Text, nullable=False),
        Column("token", String(12), nullable=False),
        Column("claim", String(12)),
        Column("is_sent", Boolean, nullable=False),
        Column("check_at", Double),
        Index(f"{name}_unique", "unique_hash", unique=True),
        Index(f"{name}_overdue", "topic", "is_sent", "check_at"),
        Index(f"{name}_finished", "backend", "finished_at"),
        schema=schema,
    )
