"""`make suite NAME=integrations`: runs the examples with their frameworks' own commands."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.dev.running import WAIT_S, dev, fetch, running, stop, wait_line

FOLDER = Path(__file__).resolve().parents[2] / "examples" / "integrations"


@pytest.fixture(scope="module")
def address():
    with dev("--port", "0") as addresses:
        yield addresses["namesrv"]


def start(address, command):
    environment = {**os.environ, "NAMESRV_ADDR": address, "PYTHONUNBUFFERED": "1"}
    words = (sys.executable, "-m", *command.split())
    return running(*words, cwd=FOLDER, env=environment, stderr=subprocess.STDOUT)


def url_of(server):
    return re.search(r"http://[\d.]+:\d+", wait_line(server, "unning on http"))[0]


def test_fastapi_sends_consumes_and_commits_on_shutdown(address):
    for order in ("o-1", "o-2"):
        with start(address, "uvicorn fastapi_app:app --port 0 --no-access-log") as server:
            url, deadline = url_of(server), time.monotonic() + WAIT_S
            fetch(f"{url}/orders/{order}", "POST")
            while order not in (invoices := json.loads(fetch(f"{url}/invoices"))):
                assert time.monotonic() < deadline
            assert [order] == invoices
            stop(server)
            wait_line(server, "Application shutdown complete")


def test_a_flask_view_sends_to_its_worker(address):
    with (
        start(address, "flask --app flask_app run --port 0") as server,
        start(address, "flask --app flask_app work") as worker,
    ):
        fetch(f"{url_of(server)}/users/ada", "POST")
        wait_line(worker, "welcome, ada")
        assert 0 == stop(worker)


def test_a_celery_worker_runs_tasks_immediately_and_after_a_countdown(address):
    with start(address, "celery --app celery_app worker --concurrency 2") as worker:
        for picture, more in (("cat", ""), ("dog", "--countdown 2")):
            call = f'celery --app celery_app call celery_app.resize --args ["{picture}"] {more}'
            with start(address, call) as caller:
                assert 0 == caller.wait(WAIT_S), caller.stdout.read()
            wait_line(worker, f"resized {picture}")
        assert 0 == stop(worker)
