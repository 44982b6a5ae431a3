"""Stores an application's jobs: in the brokers alone, or in its table and then in the brokers."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import anyio.to_thread
from attrs import field, frozen

from dledger_py.client import Receipt
from dledger_py.tasks.clients import Clients
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.sessions import SessionTable
from dledger_py.tasks.table import requests
from dledger_py.tasks.table.rows import Row
from dledger_py.tasks.table.statements import Connection, Statements, limited
from dledger_py.tasks.table.tables import Table, table_in
from dledger_py.tasks.topics import Send, TaskTopics

PRIORITIES: Final = range(-5, 6)

SENDS_MAX: Final = 1_000
"""How many messages of a bulk enqueue share one timeout."""


@frozen(kw_only=True)
class NewJob:
    """A job that is about to be enqueued. Its keys are fully qualified."""

    topic: str
    message: TaskMessage
    unique_key: str | None
    idempotency_key: str | None


@frozen
class Change[T]:
    """Statements that belong in one transaction, and the rows to send when that has ended."""

    work: Callable[[Statements], T]
    tokens: Sequence[tuple[str, str]] = ()


@frozen(kw_only=True)
class Store:
    """The brokers and the table of one application."""

    name: str
    session_table: SessionTable | None
    clients: Clients = field(factory=Clients)

    def topics(self) -> TaskTopics:
        """Return the application's topics in the cluster that it currently uses."""
        return TaskTopics(self.clients.current(), PRIORITIES)

    def require_table(self, feature: str) -> SessionTable:
        """Return the table, or raise TypeError because *feature* needs one."""
        if self.session_table is None:
            raise TypeError(
                f"{feature} needs the table of tasks; create the application with "
                f"TaskApp({self.name!r}, table=TaskTable(metadata, engine))"
            )
        return self.session_table

    def table(self) -> Table:
        """Return what this process keeps for the table."""
        assert self.session_table is not None
        return table_in(self.session_table.database())

    def send(self, jobs: Sequence[NewJob]) -> list[Receipt]:
        """Send jobs that have no rows. **Raises** ClientError, perhaps after sending some."""
        topics, receipts = self.topics(), dict[int, Receipt]()
        chunks = defaultdict[tuple[str, int], dict[int, Send]](dict)
        for index, job in enumerate(jobs):
            chunks[job.topic, index // SENDS_MAX][index] = Send(
                topic=job.topic, message=job.message, idempotency_key=job.idempotency_key
            )
        for chunk in chunks.values():
            for index, outcome in zip(chunk, topics.send_all([*chunk.values()]), strict=True):
                if isinstance(outcome, Exception):
                    raise outcome
                receipts[index] = outcome
        return [receipts[index] for index in range(len(jobs))]

    def insertion(self, jobs: Sequence[NewJob]) -> Change[list[Row]]:
        """Return the change that enqueues *jobs* in the table."""
        rows = [
            Row.from_message(
                job.message, backend=self.name, topic=job.topic, unique_key=job.unique_key
            )
            for job in jobs
        ]
        idempotent = [job.idempotency_key is not None for job in jobs]
        work = partial(requests.enqueue, rows=rows, idempotent=idempotent)
        return Change(work, [(row.id, row.token) for row in rows])

    def apply[T](self, change: Change[T], session: object | None) -> T:
        """Make *change* in the transaction of *session*, or else in one of its own."""
        if session is not None:
            return self.require_table("session=").run(session, change.work, self._sending(change))

        def work(connection: Connection) -> T:
            with connection.transaction():
                return change.work(connection)

        send = self._sending(change)
        try:
            return self.table().callers_changes.run(work)
        finally:
            send()

    async def apply_async[T](self, change: Change[T], session: object | None) -> T:
        """Like `apply`, for an async session."""
        if session is None:
            return await anyio.to_thread.run_sync(self.apply, change, None)
        table = self.require_table("session=")
        return await table.run_async(session, change.work, self._sending(change))

    def read(self, job_id: str) -> Row | None:
        """Return a job's row as it has been committed."""
        return self.table().callers_reads.run(limited(partial(requests.read, job_id=job_id)))

    def _sending[T](self, change: Change[T]) -> Callable[[], None]:
        if not change.tokens:
            return lambda: None
        return partial(self.table().sender.send, self.topics(), change.tokens)
