"""A task of Procrastinate in Django. Each job is enqueued in a transaction of its own."""

import django
from django.core.management import call_command
from procrastinate.contrib.django import app

from bench.tasks import programs
from bench.worker import meter

record_start = app.task(name="record_start")(meter.record_start)


def create_table() -> None:
    django.setup()
    call_command("migrate")


def main() -> None:
    django.setup()
    programs.enqueue_jobs(lambda now: app.tasks["record_start"].defer(enqueued_at=now))
