"""`make suite NAME=django`: runs the rows and messages that the real release 0.11 has written."""

import subprocess

import pytest

from tests.integrations.django.example import FOLDER

RELEASE = "9c6fc658"

JOBS = """
from pathlib import Path
from django.tasks import task
from dledger_py.integrations.django import handle_tasks
from dledger_py.worker import Worker

@task
def bill(name, *, note):
    assert ["é", None] == note
    print("running", name, flush=True)
    if name in ("retrying", "failed") and not Path("upgraded").exists():
        from dledger_py.worker import Reject
        raise Reject("no") if name == "failed" else KeyError(name)
    return name

app = Worker()
handle_tasks(app, attempts=2, backoff=600)
"""
PRELUDE = """
from datetime import timedelta
from django.tasks import default_task_backend as backend
from django.utils import timezone
from dledger_py.integrations.django.tasks import DledgerBackend
from jobs import bill

def enqueue(name, **options):
    return bill.using(**options).enqueue(name, note=["é", None])

def result(name):
    return backend.get_result(TaskRecord.objects.get(arguments__contains=f'"{name}"').id)
"""
BEFORE_THE_OLD_WORKER = """
assert not hasattr(TaskRecord, "topic")
for name in ("finished", "failed", "retrying"):
    enqueue(name, idempotency_key=name)
"""
AFTER_THE_OLD_WORKER = """
enqueue("waiting", unique_key="weekly")
enqueue("delayed", run_after=timezone.now() + timedelta(minutes=5))
backend.cancel(enqueue("cancelled").id)
DledgerBackend.enqueue(backend, bill, ["rowless"], {"note": ["é", None]})
type(backend).send_row = lambda *_: None
enqueue("unsent")
"""
AFTER_THE_MIGRATION = """
type(backend).send_row = lambda *_: None
enqueue("late")
"""
BEFORE_THE_NEW_WORKER = """
assert "finished" == enqueue("again", idempotency_key="finished").return_value
assert ["waiting"] == enqueue("again", unique_key="weekly").args
assert "TaskCancelled" == result("cancelled").errors[0].exception_class.__name__
assert backend.retry(result("failed").id)
"""
AT_THE_END = """
assert ["CANCELLED"] == [row.status for row in TaskRecord.objects.exclude(status="SUCCESSFUL")]
assert (2, KeyError) == (result("retrying").attempts, result("retrying").errors[0].exception_class)
"""


@pytest.fixture(scope="module")
def old_release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    command = ("git", "archive", RELEASE, "dledger_py", "broker", "namesrv")
    archive = subprocess.check_output(command, cwd=FOLDER.parents[2])
    subprocess.run(("tar", "-x"), input=archive, cwd=folder, check=True)
    return {"PYTHONPATH": str(folder)}


@pytest.mark.parametrize("database", ["SQLite", "PostgreSQL"])
def test_the_tasks_of_release_0_11_run_after_the_migration(
    example, rocketmq, old_release, database, request
):
    def shell(code, release):
        example.manage("shell", "-c", PRELUDE + code, **release)

    def stop(worker):
        worker.process.terminate()
        assert 0 == worker.wait()

    if database == "PostgreSQL":
        example.append("mysite/settings.py", request.getfixturevalue("postgres_settings"))
    example.append("jobs.py", JOBS)
    example.manage("migrate", "dledger", **old_release)
    shell(BEFORE_THE_OLD_WORKER, old_release)
    worker = example.worker("jobs:app", **old_release)
    worker.expect("running ", times=3)
    stop(worker)
    shell(AFTER_THE_OLD_WORKER, old_release)

    example.manage("migrate", "dledger")
    shell(AFTER_THE_MIGRATION, old_release)
    example.append("upgraded", "")
    shell(BEFORE_THE_NEW_WORKER, {})
    worker = example.worker("jobs:app")
    for name in ("waiting", "rowless", "failed", "unsent", "late"):
        worker.expect(f"running {name}")
    rocketmq.clock.advance(minutes=11)
    for name in ("delayed", "retrying"):
        worker.expect(f"running {name}")
    stop(worker)
    assert 7 == worker.output.count("running ")
    shell(AT_THE_END, {})
