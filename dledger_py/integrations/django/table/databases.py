"""Finds the databases that have the table, checks their settings, and connects to them."""

from collections.abc import Callable, Iterator

from attrs import frozen
from django.db import connections, router

from dledger_py.integrations.django.table.models import TaskRecord
from dledger_py.integrations.django.table.statements import VENDORS, DjangoConnection
from dledger_py.tasks.table.statements import Connection


@frozen
class DjangoDatabase:
    """A `tasks.table.statements.Database`, whose name is its alias."""

    name: str

    def connect(self, use: Callable[[Connection], None]) -> None:
        connection = connections[self.name]  # Each thread has its own.
        options = {**connection.settings_dict["OPTIONS"]}
        options.pop("pool", None)
        if connection.vendor == "postgresql":
            from django.db.backends.postgresql.psycopg_any import IsolationLevel

            options["isolation_level"] = IsolationLevel.READ_COMMITTED  # Servers' defaults differ.
        connection.settings_dict = {**connection.settings_dict, "OPTIONS": options}
        try:
            use(DjangoConnection(self.name))
        finally:
            connection.close()


def current_alias() -> str:
    """Return the database in which the routers want new rows now. It is never a replica."""
    return str(router.db_for_write(TaskRecord))


def possible_aliases() -> list[str]:
    """Return every database that may have rows, such as that of each tenant."""
    if not router.routers:
        return [current_alias()]
    return [alias for alias in connections if router.allow_migrate_model(alias, TaskRecord)]


def find_problems(alias: str) -> Iterator[str]:
    """Say why the table cannot work in a database, without connecting to it."""
    vendor, settings = connections[alias].vendor, connections[alias].settings_dict
    options = settings["OPTIONS"]
    if vendor not in VENDORS:
        yield f"the table of tasks needs PostgreSQL, SQLite or MySQL, not {vendor}"
    if not settings["AUTOCOMMIT"]:
        yield "the table of tasks needs AUTOCOMMIT, without which Django cannot report a commit"
    mode = str(options.get("transaction_mode")).upper()
    if vendor == "sqlite" and mode not in ("IMMEDIATE", "EXCLUSIVE"):
        yield (
            'views would fail with "database is locked" while a worker writes to the table of '
            'tasks; add "transaction_mode": "IMMEDIATE" to the OPTIONS'
        )
    level = str(options.get("isolation_level", "read committed")).lower()
    if vendor == "mysql" and level != "read committed":
        yield (
            "a view would not see the current state of a task, and would block the workers; remove "
            '"isolation_level" from the OPTIONS, so that it is "read committed"'
        )
