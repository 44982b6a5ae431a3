"""`make suite NAME=django`: kills a real web process, a worker or all brokers at each step."""

import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.admin import message_states
from dledger_py.client import ClientError
from dledger_py.cluster.local import FreePorts, LocalCluster
from dledger_py.remoting.commands.message_states import COUNTED_STATES
from tests.polling import wait_until

STEPS = """
import os, time
from pathlib import Path
from django.tasks import task
from dledger_py.integrations.django import handle_tasks
from dledger_py.integrations.django.table import backend, models, runner
from dledger_py.worker import Worker

runner.SWEEP_INTERVAL_S = models.SEND_WAIT_S = runner.PAUSE_S = 0.3
runner.ALIVE_S = int(os.environ["INVISIBLE_S"])

def reach(step):
    if step == os.environ["STEP"] and not Path("paused").exists():
        Path("paused").touch()
        while not Path("proceed").exists():
            time.sleep(0.01)

def surround(owner, method, name):
    original = getattr(owner, method)
    def call(self, *arguments):
        step = name(*arguments)
        reach(f"before {step}")
        value = original(self, *arguments)
        reach(f"after {step}")
        return value
    setattr(owner, method, call)

surround(backend.TableBackend, "send", lambda *_: "send")
surround(models.TaskRecord, "record", lambda result, _: result.status.lower())

@task
def bill():
    with open("runs", "a") as runs:
        runs.write("x")

app = Worker(invisible_s=int(os.environ["INVISIBLE_S"]))
handle_tasks(app)
"""
VIEW = """
from django.db import transaction
from steps import bill, reach

with transaction.atomic():
    bill.enqueue()
    reach("before commit")
"""
FINISH = """
import time
while TaskRecord.objects.exclude(status="SUCCESSFUL").exists():
    time.sleep(0.05)
"""
WEB_STEPS = ("before commit", "before send", "after send")
SWEEP_STEPS = ("before send", "after send")
CALL_STEPS = ("before running", "after running", "before successful", "after successful")


class Shop:
    def __init__(self, example, cluster):
        self.example, self.cluster = example, cluster

    def web(self, step):
        command = [sys.executable, "manage.py", "shell", "-c", VIEW]
        variables = os.environ | self.example.variables | {"STEP": step}
        return subprocess.Popen(command, cwd=self.example.folder, env=variables)

    async def wait_paused(self):
        await wait_until((self.example.folder / "paused").exists, timeout_s=30)

    async def kill_paused(self, process):
        await self.wait_paused()
        process.kill()
        await trio.to_thread.run_sync(process.wait)

    @asynccontextmanager
    async def brokers_killed(self):
        """Let the paused process continue while no broker runs."""
        await self.wait_paused()
        for node in self.cluster.members:
            await self.cluster.kill(node)
        (self.example.folder / "proceed").touch()
        yield
        async with trio.open_nursery() as starts:
            for node in self.cluster.members:
                starts.start_soon(self.cluster.start, node)

    async def prepare_worker_step(self, step):
        """Start a worker that pauses. It has to send the task itself if the step is a send."""
        if step in SWEEP_STEPS:
            await self.kill_paused(self.web("before send"))
            (self.example.folder / "paused").unlink()
        else:
            assert 0 == await trio.to_thread.run_sync(self.web("").wait)
        return self.example.worker("steps:app", STEP=step)

    async def count_runs(self, worker=None):
        """Let a worker finish all rows and messages, and prepare for the next step."""
        worker = worker or self.example.worker("steps:app")
        await trio.to_thread.run_sync(self.example.manage, "shell", "-c", FINISH)
        await wait_until(self._has_no_messages, interval_s=0.1, retry_on=ClientError)
        await trio.to_thread.run_sync(worker.expect, "is consuming")
        worker.process.terminate()
        assert 0 == await trio.to_thread.run_sync(worker.wait)
        runs = self.example.folder / "runs"
        count = runs.stat().st_size if runs.exists() else 0
        for name in ("runs", "paused", "proceed"):
            (self.example.folder / name).unlink(missing_ok=True)
        return count

    async def _has_no_messages(self):
        counts = (await message_states.counts(self.cluster.admin(), "tasks-default")).total
        return not any(counts.of(state) for state in COUNTED_STATES)


@pytest.fixture(params=["sqlite", "postgres"])
def database(request, example):
    if request.param == "postgres":
        settings = request.getfixturevalue("running_postgres").settings
        example.append("mysite/settings.py", f"DATABASES = {{'default': {settings!r}}}")
    example.append("steps.py", STEPS)
    example.manage("migrate", "dledger")
    example.manage("shell", "-c", "TaskRecord.objects.all().delete()")


@pytest.fixture
async def shop(database, example, tmp_path):
    async with LocalCluster(tmp_path / "cluster", ports=FreePorts()).running() as cluster:
        await cluster.wait_leader()
        example.variables |= {
            "NAMESRV_ADDR": cluster.namesrv_address,
            "STEP": "",
            "INVISIBLE_S": "2",
        }
        yield Shop(example, cluster)


async def test_a_committed_task_runs_once_if_the_web_process_is_killed(shop):
    runs = []
    for step in reversed(WEB_STEPS):
        await shop.kill_paused(shop.web(step))
        runs.append(await shop.count_runs())
    assert [1, 1, 0] == runs


async def test_a_killed_worker_repeats_only_a_task_whose_success_is_not_saved(shop):
    runs = {}
    for step in (*SWEEP_STEPS, *CALL_STEPS):
        worker = await shop.prepare_worker_step(step)
        await shop.kill_paused(worker.process)
        assert -signal.SIGKILL == worker.wait()
        runs[step] = await shop.count_runs()
    assert dict.fromkeys(runs, 1) | {"before successful": 2} == runs


async def test_a_task_runs_once_if_all_brokers_are_killed(shop):
    shop.example.variables["INVISIBLE_S"] = "10"
    runs = []
    for step in WEB_STEPS:
        web = shop.web(step)
        async with shop.brokers_killed():
            assert 0 == await trio.to_thread.run_sync(web.wait)
            worker = shop.example.worker("steps:app")
            await trio.to_thread.run_sync(worker.expect, "is consuming")
        runs.append(await shop.count_runs(worker))
    for step in (*SWEEP_STEPS, *CALL_STEPS):
        worker = await shop.prepare_worker_step(step)
        async with shop.brokers_killed():
            pass
        runs.append(await shop.count_runs(worker))
    assert 9 * [1] == runs


async def test_a_task_that_hangs_past_its_time_limit_ends_with_its_process(shop):
    steps = shop.example.folder / "steps.py"
    limited = "handle_tasks(app, attempts=2, backoff=0, timeout_s=2)"
    hanging = steps.read_text().replace('runs.write("x")', "time.sleep(600)")
    steps.write_text(hanging.replace("handle_tasks(app)", limited))
    assert 0 == await trio.to_thread.run_sync(shop.web("").wait)

    worker = shop.example.worker("steps:app")
    await trio.to_thread.run_sync(worker.expect, "attempt 2 .* dead letter: the time limit")

    check = "assert 2 == len(TaskRecord.objects.get(status='FAILED').worker_ids)"
    await trio.to_thread.run_sync(shop.example.manage, "shell", "-c", check)
