"""Tests `dledger worker` in the example project. `check_example.py` has the slower cases."""

import pytest

from dledger_py.client.sync import connect

pytestmark = pytest.mark.e2e

WITHOUT_TASKS = """
INSTALLED_APPS, MIDDLEWARE, TEMPLATES, TASKS, ROOT_URLCONF = ["orders", "mail"], [], [], {}, None
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
BILLING = """
from django.core.management import call_command
from dledger_py.integrations.django import send_on_commit
from mysite.worker import app
from orders.models import Order

@app.handler("Orders", group="billing")
def bill(order_id: int):
    send_on_commit("Payments", json=order_id)

@app.on_startup
def create():
    call_command("migrate", run_syncdb=True)
    Order.objects.create(cents=1999)
"""


@pytest.fixture
def example(example):
    """The example with a handler instead of its tasks, which need Django 6."""
    example.append("mysite/settings.py", WITHOUT_TASKS)
    (example.folder / "mysite/worker.py").write_text(
        "from dledger_py.worker import *; app = Worker()"
    )
    example.append("orders/handlers.py", BILLING)
    return example


def test_the_handlers_of_all_apps_run_against_the_cluster_on_the_command_line(example, rocketmq):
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
