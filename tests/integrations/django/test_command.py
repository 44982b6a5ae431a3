"""Tests `dledger worker` in the example project. `check_example.py` has the slower cases."""

import pytest

from dledger_py.client.sync import connect

pytestmark = pytest.mark.e2e

CREATE_AN_ORDER = """
from django.core.management import call_command

@app.on_startup
def create():
    call_command("migrate", run_syncdb=True)
    Order.objects.create(cents=1999)
"""


def test_the_handlers_of_all_apps_run_against_the_cluster_on_the_command_line(example, rocketmq):
    example.append("orders/handlers.py", CREATE_AN_ORDER)
    example.append("mysite/settings.py", "DLEDGER = {'NAME_SERVERS': 'not an address'}")
    example.append("mysite/settings.py", "LOGGING = {'version': 1}")  # It disables existing logs.
    for topic in ("Orders", "Payments"):
        rocketmq.create_topic(topic)
    with connect(rocketmq.address) as mq:
        mq.send("Orders", json=1)

    worker = example.worker("orders.handlers:app", "-n", rocketmq.address)
    worker.expect("order 1 is paid: 1999 cents")
    worker.process.terminate()
    assert 0 == worker.wait()
    assert "handler send_receipt is consuming" in worker.output


def test_missing_settings_are_explained(example):
    worker = example.worker("orders.handlers:app", DJANGO_SETTINGS_MODULE="")

    assert 2 == worker.wait()
    assert "DJANGO_SETTINGS_MODULE=mysite.settings dledger worker orders.han" in worker.output
    assert "Traceback" not in worker.output
