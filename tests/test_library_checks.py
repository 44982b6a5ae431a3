"""Tests that a change to another library's internals causes a warning at start-up."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace

import pytest
import trio
from asgiref.sync import SyncToAsync
from celery.worker import state
from celery.worker.consumer import Gossip

from dledger_py.integrations.django import connections
from dledger_py.integrations.kombu import celery_internals
from dledger_py.runtime import reactor
from dledger_py.worker import Worker, cancellation


def changes(caplog):
    """Return the warnings about changed libraries."""
    return [message for message in caplog.messages if "has changed internally" in message]


def test_a_server_uses_plain_loops_if_trio_has_changed(monkeypatch, caplog):
    async def install():
        with monkeypatch.context() as patch:
            patch.delattr(trio._core._run.GLOBAL_RUN_CONTEXT, "task")
            assert not reactor.install()
        await reactor.sleep(0)

    trio.run(install)
    (warning,) = changes(caplog)
    assert "Trio" in warning
    assert "'task'" in warning


@pytest.mark.parametrize("has_changed", [False, True])
def test_a_worker_warns_if_anyio_does_not_name_its_scope(
    rocketmq_worker, monkeypatch, caplog, has_changed
):
    app = Worker()

    @app.handler("Orders", group="billing")
    async def bill(body: bytes):
        await asyncio.sleep(0)

    if has_changed:
        monkeypatch.setattr(cancellation, "_names_scope", lambda _message, _scope: False)
    with rocketmq_worker(app, backend="asyncio"):
        assert [True] * has_changed == ["AnyIO" in warning for warning in changes(caplog)]


def test_a_django_worker_warns_if_asgiref_has_changed(monkeypatch, caplog):
    monkeypatch.setattr(connections.connection_created, "connect", lambda _receiver: None)
    connections.manage_connections(Worker())
    assert [] == changes(caplog)

    monkeypatch.setattr(connections, "_LOCAL", "another name")
    monkeypatch.delattr(SyncToAsync, "context_to_thread_executor")
    connections.manage_connections(Worker())
    shared_state, abandoned_query = changes(caplog)
    assert "time zone" in shared_state
    assert "context_to_thread_executor" in abandoned_query


def test_each_missing_part_of_celery_has_its_own_warning(monkeypatch, caplog):
    monkeypatch.delattr(Gossip, "compatible_transports")
    monkeypatch.delattr(state, "should_stop")
    changed = SimpleNamespace()
    celery_internals.disable_event_loop(changed)
    celery_internals.enable_mingle_and_gossip()
    celery_internals.intercept_unknown_tasks(changed, lambda _message, _error: True)
    celery_internals.stop_batching_events(changed)
    celery_internals.keep_sent_jobs(changed)
    celery_internals.check_task_handling(changed)
    celery_internals.wrap_jobs(changed, print)

    names = ["use_eventloop", "compatible_transports", "on_unknown_task", "buffer_group", "_pool"]
    for name, warning in zip([*names, "on_apply", "should_stop"], changes(caplog), strict=True):
        assert repr(name) in warning
    assert {} == vars(changed)
    assert not celery_internals.is_stopping()


@pytest.mark.e2e
def test_a_kombu_program_without_celery_gets_no_warning():
    program = (
        "import sys; sys.modules.update(celery=None, billiard=None); import kombu;"
        "from dledger_py.integrations.kombu import celery_internals;"
        "print(kombu.Connection('dledger://').transport.driver_name,"
        " celery_internals.is_broadcast('news'))"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ("dledger False\n", "") == (result.stdout, result.stderr)
