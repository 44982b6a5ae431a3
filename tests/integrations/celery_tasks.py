"""The application that `test_celery` runs. Only `CELERY_BROKER_URL` selects the transport."""

import fcntl
import os
import signal
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject, WorkerShutdown
from celery.schedules import crontab
from kombu import Exchange, Queue
from kombu.common import Broadcast


def create_app(broker=None):
    app = Celery("checks", broker=broker, backend="rpc://", set_as_current=False)
    app.conf.task_acks_late = True
    app.conf.worker_prefetch_multiplier = 1
    app.conf.task_queues = [
        Queue("celery"),
        Queue("ranked", routing_key="ranked", max_priority=9),
        Broadcast("everyone"),
        Queue("feeds", Exchange("tasks", "topic"), routing_key="feed.#"),
        Queue("images", Exchange("media", "direct"), routing_key="image.compress"),
        Queue("guarded", routing_key="guarded", queue_arguments={"x-dead-letter-exchange": "dlx"}),
    ]
    return app


app = create_app()

if beat_runs := os.environ.get("BEAT_RUNS"):
    # Celery 5.5 skips the rest of a last run's hour if that was yesterday. One hour is too little.
    last_run = datetime.now(UTC) - timedelta(hours=2)
    app.conf.beat_schedule = {
        "interval": {"task": "record", "schedule": 0.2, "args": (beat_runs, "interval")},
        "crontab": {
            "task": "record",
            "schedule": crontab(minute=(last_run.minute + 30) % 60),
            "args": (beat_runs, "crontab"),
            "last_run_at": last_run,
            "options": {"expires": 600},
        },
    }


@app.task(name="add")
def add(a, b):
    return a + b


@app.task(name="now")
def now():
    return time.time()


@app.task(name="eta", bind=True)
def eta(self):
    return self.request.eta


@app.task(name="forward")
def forward(a, b):
    return add.delay(a, b).id


@app.task(name="flaky", bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task(name="threads_accept_sigterm")
def threads_accept_sigterm():
    """Send a task, and return for each other thread whether it would accept SIGTERM."""
    add.delay(1, 1)
    statuses = (
        Path(f"/proc/self/task/{thread_id}/status").read_text()
        for thread_id in os.listdir("/proc/self/task")
        if int(thread_id) != os.getpid()
    )
    masks = (int(status.split("SigBlk:")[1].split()[0], 16) for status in statuses)
    return [not mask & 1 << (signal.SIGTERM - 1) for mask in masks]


@app.task(name="pid")
def pid():
    return os.getpid()


@app.task(name="refuse")
def refuse():
    raise Reject(requeue=False)


@app.task(name="leave")
def leave(how):
    raise {"exit": SystemExit, "interrupt": KeyboardInterrupt, "shutdown": WorkerShutdown}[how](1)


@app.task(name="record")
def record(path, text):
    with open(path, "a") as file:
        file.write(f"{text}\n")


@app.task(name="hold")
def hold(path):
    """Record the start, and run until the test unlocks the file."""
    record(path, os.getpid())
    with open(path) as file:
        fcntl.flock(file, fcntl.LOCK_SH)
    return "released"


@app.task(name="hold_acknowledged", acks_late=False)
def hold_acknowledged(path):
    return hold(path)
