"""Enqueues a task of `django.tasks` on a schedule."""

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import datetime, timedelta, tzinfo
from typing import Any

from django.conf import settings

from dledger_py.worker import Worker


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
) -> None:
    """Add a periodic job to *app* that enqueues *task* with *args* and *kwargs* at each tick.

    - *cron*, *timezone*, *every*: as for `Worker.periodic`. The default time zone is `TIME_ZONE`.
    - *name*: the name of the job. The default is the task's path, with hyphens instead of dots.

    **Raises** TypeError or ValueError if an argument is unsuitable.
    """
    from django.tasks import Task  # The package must remain importable with Django 5.
    from django.utils.json import normalize_json

    from dledger_py.integrations.django.task_types import DledgerTask

    if not isinstance(task, Task):
        raise TypeError(f"schedule_task() expects a function with @task, not {task!r}")
    if not isinstance(args, list | tuple):
        raise TypeError(f"args must be a list or a tuple, not {args!r}")
    arguments, keywords = normalize_json([args, dict(kwargs or {})])
    inspect.signature(task.func).bind(*[None] * task.takes_context, *arguments, **keywords)
    if cron is not None and timezone is None:
        timezone = settings.TIME_ZONE
    name = task.module_path.replace(".", "-") if name is None else name
    keyed = DledgerTask(**{field.name: getattr(task, field.name) for field in fields(Task)})

    @app.periodic(name, cron=cron, timezone=timezone, every=every, attempts=None)
    def enqueue(tick: datetime) -> None:
        keyed.using(idempotency_key=f"{name}-{tick.timestamp():.0f}").enqueue(
            *arguments, **keywords
        )
