"""The application of the tests with real processes. It can pause at the step that `STEP` names.

`dledger worker` runs its `app`, gunicorn its `create_site()`, and `python -m` makes one request.
"""

import json
import os
import signal
import threading
from pathlib import Path

from dledger_py.tasks.table.claims import Claim
from dledger_py.tasks.topics import TaskTopics
from tests.polling import block_until
from tests.tasks.databases.drivers import open_driver
from tests.tasks.databases.short_times import QUICK_TAKEOVER, SHORT_TIMES, shorten


def reach(step):
    if step == os.environ.get("STEP") and not Path("paused").exists():
        Path("paused").touch()
        block_until(Path("proceed").exists)


def surround(owner, method, step):
    original = getattr(owner, method)

    def call(*arguments):
        if step == "start" and os.environ.get("STEP") == "after send":
            block_until(Path("proceed").exists)  # Only the sender's thread has paused.
        reach(f"before {step}")
        value = original(*arguments)
        if os.environ.get("STEP") == f"after {step}" and owner is Claim:
            value.result()
        reach(f"after {step}")
        return value

    setattr(owner, method, call)


def run(value):
    with open("runs", "a") as runs:
        print(value, file=runs)
    reach("task")
    if value == "hangs":
        threading.Event().wait()
    if value == "kills":
        os.kill(os.getpid(), signal.SIGKILL)
    return "done"


def gave_up(error: str, value: str) -> None:
    print(f"the hook has received {value}: {error}", flush=True)


def create_site():
    """The table's threads and its connection are still there when gunicorn forks."""
    driver.enqueue("before the fork")
    driver.disconnect()
    driver.sweeper().table.flush()

    def respond(environment, start_response):
        start_response("200 OK", [])
        return [driver.enqueue(environment["PATH_INFO"]).encode()]

    return respond


driver = open_driver(os.environ["DRIVER"], os.environ["DATABASE_URL"], run)
driver.on_dead = gave_up
app = driver.worker(**json.loads(os.environ["OPTIONS"]))
shorten(setattr, **SHORT_TIMES | QUICK_TAKEOVER)
surround(TaskTopics, "send_all", "send")
surround(Claim, "start", "start")
surround(Claim, "succeed", "success")

if __name__ == "__main__":
    with driver.transaction() as request:
        request.enqueue("bill")
        reach("before commit")
    driver.disconnect()
