"""Tests of a Celery worker that starts during an outage."""

from types import SimpleNamespace

import pytest
from celery import Celery

from dledger_py.integrations.kombu import celery_worker


@pytest.mark.parametrize(
    ("url", "settings", "retries"),
    [
        ("dledger://127.0.0.1", {}, None),
        ("dledger://127.0.0.1", {"broker_connection_max_retries": 3}, 3),
        ("memory://", {}, 100),
    ],
)
def test_a_worker_keeps_connecting_unless_it_has_its_own_limit(url, settings, retries):
    with Celery(broker=url, set_as_current=False) as app:
        app.conf.update(settings)
        celery_worker.configure_worker(SimpleNamespace(app=app, pool_cls="prefork"))
        assert retries == app.conf.broker_connection_max_retries
