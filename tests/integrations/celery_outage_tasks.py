"""A Celery application for `test_celery`, in which the first run of a task cannot publish."""

from pathlib import Path

from celery import Celery, signals

from dledger_py.client import SendRefused
from dledger_py.client.sync import Client

app = Celery("outage", backend="rpc://")
app.conf.update(task_acks_late=True, task_publish_retry=False, task_ignore_result=True)
send = Client.send


@signals.task_prerun.connect
def end_outage(**_arguments):
    Client.send = send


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
