"""`make suite NAME=tasks`: tests `dledger worker` and gunicorn, with the embedded broker."""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import closing

import pytest

from dledger_py.tasks.table.tables import flush_tables
from tests.dev.running import fetch, running, stop, wait_line
from tests.polling import block_until
from tests.tasks.databases.drivers import open_driver
from tests.tasks.databases.processes import MODULE, Processes
from tests.tasks.databases.short_times import forget_tables


@pytest.fixture
def processes(shop, tmp_path):
    with Processes(shop, tmp_path, shop.rocketmq.address) as processes:
        yield processes


def test_a_database_outage_beyond_the_time_limit_repeats_nothing(shop, processes):
    processes.options |= {"timeout_s": 2, "attempts": 3, "backoff": 0}
    first = shop.enqueue("first")
    flush_tables()
    forget_tables()
    worker = processes.worker("task")
    processes.wait_paused()
    shop.proxy.go_down()
    processes.proceed()
    direct = open_driver(shop.kind, shop.direct.url, shop.call)  # Only the worker is cut off.
    with closing(direct):
        second = direct.enqueue("second")
        flush_tables()
    worker.expect("cannot use the table")
    end_s = time.monotonic() + 8  # A worker whose call were still running would have exited.
    block_until(lambda: time.monotonic() > end_s or worker.process.poll(), interval_s=0.1)
    shop.proxy.heal()
    shop.wait_status("SUCCESSFUL", first, second)
    worker.process.terminate()
    assert 0 == worker.wait()
    assert ["first", "second"] == processes.runs()
    assert [(1, [])] * 2 == [(shop.attempts(job), shop.errors(job)) for job in (first, second)]


def test_a_job_that_kills_its_workers_fails_and_has_its_hook_called(shop, processes):
    job = shop.enqueue("kills")
    for _ in range(10):
        worker = processes.worker()
        block_until(
            lambda process=worker.process: process.poll() or shop.status(job) == "FAILED",
            interval_s=0.05,
        )
        if worker.process.poll() is None:
            break
        assert -signal.SIGKILL == worker.wait()
    assert ("FAILED", ["TaskLost"]) == (shop.status(job), shop.errors(job))
    if shop.kind != "django":  # Django's tasks have no hook.
        worker.expect("the hook has received kills: .*died")


@pytest.mark.parametrize("kind", ["django", "django-sqlite", "sqlalchemy", "asyncpg"])
def test_a_job_that_hangs_past_its_time_limit_ends_with_its_process(shop, processes):
    processes.options |= {"timeout_s": 2, "attempts": 2, "backoff": 0}
    job = shop.enqueue("hangs")
    processes.worker().expect("attempt 2 .* dead letter: the time limit")
    shop.wait_status("FAILED", job)
    assert (2, 2 * ["TimeLimitExceeded"]) == (shop.attempts(job), shop.errors(job))


def test_a_forked_web_process_sends_its_own_jobs(shop, processes):
    options = "--preload --workers 2 --max-requests 2 --bind 127.0.0.1:0 --no-control-socket"
    command = (sys.executable, "-m", "gunicorn", f"{MODULE}:create_site()", *options.split())
    variables = os.environ | processes.variables()
    with running(*command, cwd=processes.folder, env=variables, stderr=subprocess.STDOUT) as server:
        url = re.search(r"http://[\d.]+:\d+", wait_line(server, "Listening at"))[0]
        for number in range(6):
            fetch(f"{url}/{number}", "POST")
        assert 0 == stop(server)
        output = server.stdout.read().decode()
    assert not re.search("Traceback|cannot", output), output
    assert [] == shop.sql("SELECT arguments FROM TASKS WHERE NOT is_sent"), output
    assert [*(f"/{number}" for number in range(6)), "before the fork"] == sorted(shop.run_all())
