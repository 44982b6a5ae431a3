"""A task of Django with our table. Each job is enqueued in a transaction of its own."""

import django
from django.apps import apps
from django.core.management import call_command
from django.tasks import task

from bench.tasks import programs
from bench.worker import meter
from dledger_py.integrations.django import handle_tasks
from dledger_py.worker import Worker

if not apps.ready:
    django.setup()


def record_start(enqueued_at: float) -> None:
    meter.record_start(enqueued_at)


record_start = task(record_start)
handle_tasks(app := Worker())


def create_table() -> None:
    call_command("migrate")


def main() -> None:
    programs.enqueue_jobs(record_start.enqueue)  # type: ignore[attr-defined]
