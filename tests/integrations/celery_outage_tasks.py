"""A Celery application for `test_celery`, in which the first run of a task cannot publish.

With `SEND_LOCK`, the sends of the worker's main process wait for that file's lock. With
`REMOVE_INTERNALS`, billiard lacks one of the names that the transport uses. With `BROKER_PORT`,
the settings select the transport instead of a URL.
"""

import fcntl
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event

from billiard.pool import ApplyResult
from celery import Celery, signals
from celery.worker import state
from celery.worker.control import control_command
from celery.worker.request import Request
from kombu.exceptions import OperationalError

from dledger_py.client import SendRefused
from dledger_py.client.sync import Client
from dledger_py.integrations.kombu import failed_publishes, outbox

app = Celery("outage", backend="rpc://")
app.conf.update(task_acks_late=True, task_publish_retry=False, task_ignore_result=True)
app.conf.event_exchange = os.environ.get("EVENT_EXCHANGE", "celeryev")
send = Client.send

if "REMOVE_INTERNALS" in os.environ:
    del ApplyResult._write_to
if "BROKER_PORT" in os.environ:
    app.conf.update(broker_transport="dledger", broker_port=int(os.environ["BROKER_PORT"]))


@signals.worker_ready.connect
def hold_sends(**_arguments):
    call, path = Client._call, os.environ.get("SEND_LOCK")

    def call_after_lock(client, method, *arguments, **options):
        if method.__name__.startswith("send"):
            with open(path) as file:
                fcntl.flock(file, fcntl.LOCK_SH)
        return call(client, method, *arguments, **options)

    if path:
        Client._call = call_after_lock
        record(path, "ready")


@control_command()
def note(_state, path):
    record(path, "command")
    return "noted"


@control_command()
def reach_hard_limit(panel, task_id):
    request = state.requests[task_id]
    if request.worker_pid:
        panel.consumer.pool._pool.on_hard_timeout(request._apply_result())
    return bool(request.worker_pid)


@signals.task_prerun.connect
def end_outage(**_arguments):
    Client.send = send


@app.task(name="has_outbox", ignore_result=False)
def has_outbox():
    return outbox.is_report("celeryev", {})


@app.task(name="record")
def record(path, text):
    with open(path, "a") as file:
        file.write(f"{text}\n")


@app.task(name="publish", bind=True)
def publish(self, path, how):
    def refuse(_client, topic, *_arguments, **_options):
        raise SendRefused(topic, "id", "the test refuses it", retryable=how != "forbidden")

    if not Path(path).exists():
        Client.send = refuse
    record(path, "next" if self.request.retries else "run")
    if how == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if how in ("delay", "forbidden"):
        record.delay(path, "next")
    if how == "thread":
        with ThreadPoolExecutor() as threads:
            threads.submit(record.delay, path, "next").result()
    if how in ("wrapped", "handled") and not self.request.retries:
        with suppress(OperationalError):
            record.delay(path, "next")
            return
        end_outage()
        raise self.retry(countdown=0) if how == "handled" else RuntimeError("it has no cause")


class RecordingRequest(Request):
    def on_failure(self, exc_info, **options):
        record(self.args[0], exc_info.type.__name__)
        return super().on_failure(exc_info, **options)


@app.task(name="publish_eagerly", Request=RecordingRequest)
def publish_eagerly(path):
    if publish.apply((path, "delay")).failed():
        raise OperationalError("this error has no note")


@app.task(name="stall", ignore_result=False)
def stall(path, limit, stall_s):
    def wait(*_arguments, **_options):
        end_outage()
        record(path, "waiting")
        if limit == "soft":
            signal.raise_signal(signal.SIGUSR1)
        Event().wait()

    failed_publishes.STALL_S = stall_s
    if not Path(path).exists():
        Client.send = wait
    record.delay(path, "next")
