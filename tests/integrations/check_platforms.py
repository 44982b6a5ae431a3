"""`make suite NAME=integrations`: runs workers and Kombu without what Windows or macOS lacks."""

import pytest

from tests.portability.platforms import check_worker, on_each_platform, run_python

KOMBU = """
import os, pkgutil
from importlib import import_module
from kombu import Connection
import dledger_py.integrations.kombu as package

for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
    if not module.name.endswith(("celery_worker", "failed_publishes")):  # Celery would need Unix.
        import_module(module.name)
url = "dledger://" + os.environ["NAMESRV_ADDR"]
with Connection(url) as broker, broker.SimpleQueue("jobs") as jobs:
    jobs.put("resize")
    job = jobs.get(timeout=60)
    job.ack()
    print(job.payload)
"""


@pytest.mark.parametrize(
    "platform, options",
    [
        ("darwin", ()),
        ("darwin", ("--processes", "2", "--backend", "trio")),
        ("win32", ("--processes", "2", "--backend", "trio")),
        ("win32", ("--reload",)),
    ],
    ids=str,
)
def test_a_worker_handles_messages_and_stops_cleanly(rocketmq, platform, options):
    check_worker(platform, rocketmq, *options)


@on_each_platform
def test_the_kombu_transport_sends_and_receives(rocketmq, platform):
    assert "resize\n" == run_python(platform, rocketmq, "-c", KOMBU)


@on_each_platform
def test_the_command_line_lists_its_commands_and_sends(rocketmq, platform):
    assert "worker" in run_python(platform, rocketmq, "-m", "dledger_py.cli", "--help")
    run_python(platform, rocketmq, "-m", "dledger_py.cli", "send", "Orders", "paid")
    rocketmq.assert_delivered("Orders", "paid")
