"""The worker's side of the `TableBackend`: it finds a task's database, and sweeps all of them."""

from typing import cast

from attrs import define, frozen
from django.db import connections

from dledger_py.integrations.django.table.backend import TableBackend
from dledger_py.integrations.django.table.databases import (
    DjangoDatabase,
    current_alias,
    possible_aliases,
)
from dledger_py.integrations.django.table.statements import DjangoConnection
from dledger_py.integrations.django.task_handlers import BackendRunner
from dledger_py.integrations.django.tasks import task_topics
from dledger_py.tasks.table.statements import Connection
from dledger_py.tasks.table.sweeper import SWEEP_ROWS_MAX, Sweeper
from dledger_py.tasks.table.tables import Table, table_in
from dledger_py.worker.outcomes import UnknownTask


@frozen
class TableRunner(BackendRunner):
    """What the queues of a `TableBackend` share in a worker."""

    def table_named(self, database: str | None) -> Table:
        if database is not None and database not in connections.settings:
            raise UnknownTask(f"the task's database {database[:200]!r} is not in DATABASES")
        return table_in(DjangoDatabase(database or current_alias()))

    def sweepers(self) -> list[Sweeper]:
        backend = cast(TableBackend, self.backend)
        topics = {queue: backend.topic_of(queue) for queue in self.queues}
        return [
            _DatabaseSweeper(
                table=table_in(DjangoDatabase(alias)),
                topics=task_topics(),
                topic_names=topics.values(),
                backend=backend.alias,
                keep_finished=backend.keep_finished,
                topic_of_queue=topics,
            )
            for alias in possible_aliases()
        ]


@define(eq=False, kw_only=True)
class _DatabaseSweeper(Sweeper):
    """Passes over a database without the table, and gives a topic to the rows that lack one."""

    topic_of_queue: dict[str, str]
    has_table: bool = False

    def sweep(self, *, is_full: bool = True) -> bool:
        is_behind = is_full and self.table.connection.run(self._prepare)
        return self.has_table and (super().sweep(is_full=is_full) or is_behind)

    def _prepare(self, connection: Connection) -> bool:
        statements = cast(DjangoConnection, connection)
        self.has_table = self.has_table or statements.has_table()
        if not self.has_table:
            return False
        with statements.transaction():
            counts = [
                statements.adopt(self.backend, queue, topic, limit=SWEEP_ROWS_MAX)
                for queue, topic in self.topic_of_queue.items()
            ]
        return max(counts) >= SWEEP_ROWS_MAX
