"""Tests what happens to database connections around handlers."""

import os
import threading
import warnings

import pytest
from asgiref.sync import sync_to_async
from django.db import connections

from dledger_py.integrations.django import prepare_worker
from dledger_py.worker import Worker
from tests.polling import block_until


def connect(alias):
    """Use this thread's connection to a database, and return Django's wrapper for it."""
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT 1")
    return connections[alias]


@pytest.fixture
def app(project):
    return prepare_worker(Worker())


def test_an_expired_connection_is_closed_even_if_the_handler_fails(app, rocketmq, rocketmq_worker):
    used = []

    @app.handler("Orders", group="billing", attempts=1)
    def bill(order: str):
        used.extend([connect("default"), connect("persistent")])
        raise KeyError

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        rocketmq.assert_dead_letter("billing")
        assert [False, True] == [wrapper.connection is not None for wrapper in used]
    block_until(lambda: used[1].connection is None, "the end of the thread to close its connection")


def test_a_persistent_connection_is_reused_until_it_breaks(app, rocketmq_worker):
    used = []

    @app.handler("Orders", group="billing", concurrency=1)
    def bill(order: str):
        wrapper = connect("persistent")
        used.append(wrapper.connection)
        if order == "breaks":
            wrapper.connection.close()
            wrapper.is_usable = lambda: False  # SQLite's backend assumes that nothing breaks.

    with rocketmq_worker(app) as worker:
        for order in ("first", "breaks", "last"):
            worker.client.send("Orders", order)
            worker.wait_idle()
        assert 3 == worker.statistics().handlers["bill"].succeeded
    assert used[0] is used[1] is not used[2]


def test_async_handlers_query_concurrently_and_leave_no_connection(app, rocketmq_worker):
    used, both = [], threading.Barrier(2, timeout=10)

    @app.handler("Orders", group="billing")
    async def bill(order: str):
        used.append(await sync_to_async(connect)("persistent"))
        await sync_to_async(both.wait)()

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        worker.client.send("Orders", "o-2")
        worker.wait_idle()
        assert 2 == worker.statistics().handlers["bill"].succeeded
        block_until(lambda: all(wrapper.connection is None for wrapper in used))


def test_a_forked_child_does_not_close_the_connections_of_other_threads(django_set_up):
    prepare_worker(Worker())
    closed, connected, forked = [], threading.Event(), threading.Event()

    def hold():
        wrapper = connect("persistent")
        close = wrapper.close
        wrapper.close = lambda: closed.append(True) or close()
        connected.set()
        forked.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    connected.wait()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        if (pid := os.fork()) == 0:
            os._exit(len(closed))
    forked.set()
    thread.join()
    assert (0, [True]) == (os.waitpid(pid, 0)[1], closed)
