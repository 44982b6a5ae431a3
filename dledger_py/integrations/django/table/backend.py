"""The backend that inserts a row for each task, whose message is sent after the commit."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any

from django.core import checks
from django.db import connections, transaction
from django.tasks import Task, TaskResult
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.module_loading import import_string

from dledger_py.integrations.django.results import as_enqueued, as_result
from dledger_py.integrations.django.table.databases import (
    DjangoDatabase,
    current_alias,
    find_problems,
    possible_aliases,
)
from dledger_py.integrations.django.table.statements import DjangoStatements
from dledger_py.integrations.django.task_types import identify
from dledger_py.integrations.django.tasks import DEFAULT_PREFIX, DledgerBackend, task_topics
from dledger_py.tasks.messages import check_run_after
from dledger_py.tasks.table import requests
from dledger_py.tasks.table.rows import Row, create_token
from dledger_py.tasks.table.sweeper import KEEP_FINISHED, check_keep_finished
from dledger_py.tasks.table.tables import table_in


class TableBackend(DledgerBackend):
    """A `BACKEND` for the `TASKS` setting that also keeps tasks in the database."""

    supports_get_result = True
    option_names = ("TOPIC_PREFIX", "KEEP_FINISHED")
    runner_path = "dledger_py.integrations.django.table.runner.TableRunner"

    @property
    def keep_finished(self) -> timedelta:
        """How long the row of a finished task is kept."""
        kept: timedelta = self.options.get("KEEP_FINISHED", KEEP_FINISHED)
        return kept

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Add the task to the current transaction, or return the earlier one with the same key."""
        task_id, idempotency_key = identify(task)
        message = self.create_message(task, task_id, args, kwargs)
        if message.run_after is not None:
            check_run_after(message.run_after)
        key = getattr(task, "unique_key", None)
        # The keys in the rows of release 0.11 have no prefix.
        prefix = "" if self.topic_prefix == DEFAULT_PREFIX else self.topic_prefix
        row = Row.from_message(
            message,
            backend=self.alias,
            queue=task.queue_name,
            topic=self.topic_of(task.queue_name),
            unique_key=key and f"{prefix}{task.module_path}:{key}",
        )
        database, has_key = current_alias(), bool(key or idempotency_key)
        with transaction.atomic(database, savepoint=False) if has_key else nullcontext():
            [stored] = requests.enqueue(DjangoStatements(database), [row], [bool(idempotency_key)])
        if stored.token != row.token:
            return as_result(stored.as_message(database), task, stored)
        result = as_result(message, task)
        task_enqueued.send_robust(type(self), task_result=result)
        _send_on_commit(database, row.id, row.token, inserted=row)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current result. **Raises** TaskResultDoesNotExist."""
        database, is_valid = current_alias(), requests.is_valid_id(result_id)
        row = requests.read(DjangoStatements(database), result_id) if is_valid else None
        if row is None or row.backend != self.alias:
            raise TaskResultDoesNotExist(result_id)
        message = row.as_message(database)
        task = as_enqueued(import_string(row.task), message, backend=self.alias, queue=row.queue)
        return as_result(message, task, row)

    def cancel(self, result_id: str) -> bool:
        """Cancel a waiting task in the current transaction, and return whether there was one."""
        with self._locked(current_alias(), result_id) as (statements, row):
            return row is not None and requests.cancel(statements, row)

    def retry(self, result_id: str) -> bool:
        """Enqueue a failed or cancelled task again, and return whether there was one."""
        database, token = current_alias(), create_token()
        with self._locked(database, result_id) as (statements, row):
            if row is None:
                return False
            is_retried = requests.retry(
                statements, row, topic=self.topic_of(row.queue), token=token
            )
        if is_retried:
            _send_on_commit(database, row.id, token)
        return is_retried

    def check(self, **arguments: object) -> Iterator[checks.Error]:
        """Report the mistakes in the settings, without connecting."""
        yield from super().check(**arguments)
        try:
            check_keep_finished("KEEP_FINISHED", self.keep_finished)
        except ValueError as error:
            yield checks.Error(str(error), obj=f"TASKS[{self.alias!r}]", id="dledger.E004")
        for alias in possible_aliases():
            for problem in find_problems(alias):
                yield checks.Error(problem, obj=f"DATABASES[{alias!r}]", id="dledger.E005")

    @contextmanager
    def _locked(
        self, database: str, result_id: str
    ) -> Iterator[tuple[DjangoStatements, Row | None]]:
        statements = DjangoStatements(database)
        with transaction.atomic(database, savepoint=False):
            row = requests.lock(statements, result_id) if requests.is_valid_id(result_id) else None
            yield statements, row if row is not None and row.backend == self.alias else None


def _send_on_commit(database: str, result_id: str, token: str, inserted: Row | None = None) -> None:
    connection = connections[database]
    # The end of a transaction proves nothing. PostgreSQL's commit rolls back one that has failed.
    committed = None if connection.in_atomic_block else inserted

    def send() -> None:
        table = table_in(DjangoDatabase(database))
        if committed is None:
            table.sender.send(task_topics(), [(result_id, token)])
        else:
            table.sender.send_committed(task_topics(), committed)
        if connection.vendor == "sqlite" and connection.is_in_memory_db():
            table.flush()  # In such a test database, a query fails while another thread writes.

    transaction.on_commit(send, using=database, robust=True)
