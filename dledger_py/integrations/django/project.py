"""Prepares a `Worker` to run in a Django project that has been set up."""

from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import datetime, timedelta, tzinfo
from typing import Any

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand
from django.core.signals import setting_changed
from django.db import connections
from django.utils.module_loading import autodiscover_modules

from dledger_py.integrations.django.connections import manage_connections
from dledger_py.integrations.django.sending import connect_arguments, read_setting
from dledger_py.values.cluster_urls import ClusterUrl
from dledger_py.worker import Worker
from dledger_py.worker.signatures import signature_of


def prepare_worker(app: Worker) -> Worker:
    """Import the `handlers` module of every installed app, and manage the connections of *app*.

    `dledger worker` does this by itself. Call it before you run the worker in any other way, such
    as in a test. It returns *app*, and a second call has no effect.
    """
    autodiscover_modules("handlers")
    manage_connections(app)
    return app


def handle_tasks(
    app: Worker, *queues: str, backend: str = "default", attempts: int = 1, **options: Any
) -> None:
    """Add a handler to *app* for each queue of a `django.tasks` backend.

    This imports the `tasks` module of every installed app.

    - *queues*: the names of the queues. The default is all the `QUEUES` of the backend.
    - *backend*: the alias of the backend in the `TASKS` setting.
    - *attempts*: how many attempts a task has before it becomes a dead letter.
    - *options*: `concurrency`, `backoff` and `timeout_s`, as for `Worker.handler`.

    **Raises** ImproperlyConfigured if Django is older than version 6, or if the backend or a queue
    is unsuitable.
    """
    if django.VERSION < (6,):
        raise ImproperlyConfigured(f"tasks need Django 6 or later, not {django.__version__}")
    from dledger_py.integrations.django.task_handlers import add_handlers

    add_handlers(app, queues, backend, attempts, options)
    autodiscover_modules("tasks")


def schedule_task(
    app: Worker,
    task: Any,
    *,
    cron: str | None = None,
    timezone: str | tzinfo | None = None,
    every: float | str | timedelta | None = None,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    name: str | None = None,
    owner: str | None = None,
) -> None:
    """Add a periodic job to *app* that enqueues *task* with *args* and *kwargs* at each tick.

    - *cron*, *timezone*, *every*: as for `Worker.periodic`. The default time zone is `TIME_ZONE`.
    - *name*: the name of the job. The default is the task's path, with hyphens instead of dots.
      The backend's `TOPIC_PREFIX` precedes it, unless that is the default.
    - *owner*: as for `Worker.periodic`. The default consists of the task's queue and path.

    **Raises** TypeError or ValueError if an argument is unsuitable.
    """
    from django.tasks import Task  # The package must remain importable with Django 5.
    from django.utils.json import normalize_json

    from dledger_py.integrations.django.task_types import DledgerTask
    from dledger_py.integrations.django.tasks import DEFAULT_PREFIX

    if not isinstance(task, Task):
        raise TypeError(f"schedule_task() expects a function with @task, not {task!r}")
    if not isinstance(args, list | tuple):
        raise TypeError(f"args must be a list or a tuple, not {args!r}")
    arguments, keywords = normalize_json([args, dict(kwargs or {})])
    signature_of(task.func).bind(*[None] * task.takes_context, *arguments, **keywords)
    if cron is not None and timezone is None:
        timezone = settings.TIME_ZONE
    name = task.module_path.replace(".", "-") if name is None else name
    owner = f"{task.queue_name}:{task.module_path}" if owner is None else owner
    prefix = getattr(task.get_backend(), "topic_prefix", DEFAULT_PREFIX)
    job = name if prefix == DEFAULT_PREFIX else f"{prefix}{name}"
    if not isinstance(task, DledgerTask):
        task = DledgerTask(**{field.name: getattr(task, field.name) for field in fields(Task)})

    @app.periodic(job, cron=cron, timezone=timezone, every=every, attempts=None, owner=owner)
    def enqueue(tick: datetime) -> None:
        task.using(idempotency_key=f"{name}-{tick.timestamp():.0f}").enqueue(*arguments, **keywords)


def choose_connection(
    given: Mapping[str, Any], default_name_servers: str | ClusterUrl
) -> dict[str, Any]:
    """Return the arguments of `connect`. Those *given* on the command line override the setting.

    The result replaces the setting, so that handlers send to the cluster that they receive from.
    """
    setting = _overridden({"NAME_SERVERS": default_name_servers}, read_setting())
    setting = _overridden(
        setting, {name.upper(): value for name, value in given.items() if value is not None}
    )
    settings.DLEDGER = setting
    setting_changed.send(type(settings), setting="DLEDGER", value=setting, enter=True)
    return connect_arguments()


def _overridden(setting: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Apply *changes*, and remove the credentials and the CA that they replace."""
    keys = ("ACCESS_KEY", "SECRET_KEY", "CREDENTIALS_FILE")
    old_url, new_url = (
        url if isinstance(url := table.get("NAME_SERVERS"), ClusterUrl) else None
        for table in (setting, changes)
    )
    has_credentials = bool(new_url and new_url.user) or not changes.keys().isdisjoint(keys)
    has_authorities = bool(new_url and new_url.authorities)
    replaced = [*(keys if has_credentials else ()), *(["TLS"] if has_authorities else ())]
    kept = {key: value for key, value in setting.items() if key not in replaced}
    if old_url is not None:
        has_ca = not isinstance(changes.get("TLS", True), bool)
        kept["NAME_SERVERS"] = old_url.without(credentials=has_credentials, authorities=has_ca)
    return kept | changes


def check() -> None:
    """Run the system checks, as a management command does. **Raises** SystemCheckError."""
    BaseCommand().check()
    connections.close_all()  # This thread will run the event loop, which cannot use them.
