"""One interface to Django's tasks and to a `TaskApp` with SQLAlchemy, each with a single task."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module

import django
from anyio.from_thread import start_blocking_portal
from attrs import frozen
from django.conf import settings
from django.core.management import call_command
from django.db import connection, connections, transaction
from sqlalchemy import MetaData, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dledger_py.integrations.django import handle_tasks, prepare_worker
from dledger_py.integrations.sqlalchemy import TaskTable
from dledger_py.tasks import TaskApp
from dledger_py.tasks.table.sweeper import KEEP_FINISHED, Sweeper
from dledger_py.worker import Worker

TABLE_APP = "dledger_py.integrations.django.table"


def open_driver(name, url, function, environment="shop"):
    """Return a driver whose task calls *function* with its one argument."""
    kind = {"django": Django, "sqlalchemy": Blocking, "asyncpg": Async}[name]
    return kind(make_url(url), function, environment)


@frozen
class Transaction:
    enqueue: Callable
    """It receives the argument and the options of `Task.using`, and returns the job's id."""
    cancel: Callable
    execute: Callable
    savepoint: Callable


class Driver(ABC):
    table_name: str
    topic: str

    @abstractmethod
    def create_table(self): ...

    @abstractmethod
    def transaction(self):
        """Return a context manager for a request's `Transaction`."""

    @abstractmethod
    def retry(self, job_id): ...

    @abstractmethod
    def worker(self, *, invisible_s=30, **options):
        """Return an application whose task has these options, and by default one attempt."""

    @abstractmethod
    def sweeper(self): ...

    @abstractmethod
    def disconnect(self):
        """Close the application's connections, as it would before a fork or after an error."""

    def close(self):
        self.disconnect()

    def enqueue(self, value, **options):
        with self.transaction() as request:
            return request.enqueue(value, **options)

    def cancel(self, job_id):
        with self.transaction() as request:
            return request.cancel(job_id)


class Django(Driver):
    """A process has only one project, so the newest driver replaces the others."""

    table_name = "dledger_taskrecord"

    def __init__(self, url, function, environment):
        from django.test import override_settings

        if not settings.configured:
            settings.configure(LOGGING_CONFIG=None, INSTALLED_APPS=[TABLE_APP], TIME_ZONE="UTC")
            django.setup()
        self.topic = f"{environment}-default"
        backend = {"BACKEND": f"{TABLE_APP}.backend.TableBackend"}
        self._settings = override_settings(
            TASKS={"default": backend | {"OPTIONS": {"TOPIC_PREFIX": f"{environment}-"}}},
            DLEDGER={},
        )
        self._settings.enable()
        connections.close_all()
        connections.settings.update(connections.configure_settings({"default": _database(url)}))
        connections["default"] = connections.create_connection("default")
        self._tasks = import_module("tests.tasks.databases.django_tasks")
        self._tasks.function = function

    def create_table(self):
        call_command("migrate", verbosity=0)

    @contextmanager
    def transaction(self):
        with transaction.atomic():
            cancel = self._tasks.run.get_backend().cancel
            yield Transaction(self._enqueue, cancel, self._execute, transaction.atomic)

    def retry(self, job_id):
        return self._tasks.run.get_backend().retry(job_id)

    def worker(self, *, invisible_s=30, **options):
        handle_tasks(app := Worker(invisible_s=invisible_s), **options)
        return prepare_worker(app)

    def sweeper(self):
        runner = import_module(f"{TABLE_APP}.runner").TableRunner
        return runner(self._tasks.run.get_backend(), ["default"]).sweepers()[0]

    def disconnect(self):
        connections.close_all()

    def close(self):
        self.disconnect()
        self._settings.disable()

    def _enqueue(self, value, *, delay=None, **options):
        run_after = delay and datetime.now(UTC) + timedelta(seconds=delay)
        return self._tasks.run.using(run_after=run_after, **options).enqueue(value).id

    def _execute(self, sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)


def _database(url):
    vendor = url.get_backend_name()
    if vendor == "sqlite":
        options = {"transaction_mode": "IMMEDIATE"}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database, "OPTIONS": options}
    return {
        "ENGINE": f"django.db.backends.{vendor}",
        "NAME": url.database,
        "USER": url.username,
        "HOST": url.host or url.query.get("host") or url.query["unix_socket"],
        "PORT": url.port,
    }


class _SqlAlchemy(Driver):
    table_name = "dledger_tasks"

    def __init__(self, engine, function, environment):
        self.engine, self._function, self._environment = engine, function, environment
        self.metadata = MetaData()
        self._table = TaskTable(self.metadata, engine)
        self._app, self.task = self._define()
        self.topic = self.task.topic
        self.on_dead = None

    def create_table(self):
        engine = create_engine(self.engine.url.set(drivername="postgresql+psycopg"))
        self.metadata.create_all(engine)
        engine.dispose()

    def retry(self, job_id):
        return self.task.job(job_id).retry()

    def worker(self, *, invisible_s=30, attempts=1, **options):
        app, task = self._define(invisible_s, attempts=attempts, **options)
        if self.on_dead is not None:
            task.on_dead(self.on_dead)
        return app

    def sweeper(self):
        return Sweeper(
            table=self._app._store.table(),
            topics=self._app._store.topics(),
            topic_names=[self.topic],
            backend=self._environment,
            keep_finished=KEEP_FINISHED,
        )

    def close(self):
        self.disconnect()
        self._app._store.clients.current().close()

    def _define(self, invisible_s=30, **options):
        app = TaskApp(self._environment, table=self._table, invisible_s=invisible_s)

        @app.task(**options)
        def run(value: str) -> str:
            return self._function(value)

        return app, run


class Blocking(_SqlAlchemy):
    def __init__(self, url, function, environment):
        engine = create_engine(url.set(drivername="postgresql+psycopg"))
        super().__init__(engine, function, environment)

    @contextmanager
    def transaction(self):
        with Session(self.engine) as session, session.begin():
            yield Transaction(
                lambda value, **options: (
                    self.task.using(session=session, **options).enqueue(value).id
                ),
                lambda job_id: self.task.job(job_id).cancel(session=session),
                lambda sql: session.execute(text(sql)),
                session.begin_nested,
            )

    def disconnect(self):
        self.engine.dispose()


class Async(_SqlAlchemy):
    """Its requests run in an event loop in another thread."""

    def __init__(self, url, function, environment):
        engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))
        super().__init__(engine, function, environment)
        self._stack, self._portal = ExitStack(), None

    @contextmanager
    def transaction(self):
        self._portal = portal = self._portal or self._stack.enter_context(start_blocking_portal())
        enter = portal.wrap_async_context_manager
        with enter(AsyncSession(self.engine)) as session, enter(session.begin()):
            yield Transaction(
                lambda value, **options: (
                    portal.call(self.task.using(session=session, **options).aenqueue, value).id
                ),
                lambda job_id: portal.call(partial(self.task.job(job_id).acancel, session=session)),
                lambda sql: portal.call(session.execute, text(sql)),
                lambda: enter(session.begin_nested()),
            )

    def disconnect(self):
        if self._portal is not None:
            self._portal.call(self.engine.dispose)
        self._stack.close()
        self._portal = None
