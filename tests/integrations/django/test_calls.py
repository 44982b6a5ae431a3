"""Tests that a call of a handler has its own state in Django, as a request has."""

import threading
from contextvars import ContextVar

import anyio
import pytest
from asgiref.local import Local
from asgiref.sync import sync_to_async
from django.core.cache import caches
from django.core.cache.backends.locmem import LocMemCache
from django.test import override_settings
from django.urls import get_script_prefix, get_urlconf, set_urlconf
from django.utils import timezone, translation

from dledger_py.integrations.django import prepare_worker
from dledger_py.worker import Worker
from tests.polling import PATIENCE_S, block_until

local, variable = Local(), ContextVar("variable", default=None)


class Cache(LocMemCache):
    is_closed = False

    def close(self, **_):
        self.is_closed = True


@pytest.fixture
def app(project):
    settings = {"default": {"BACKEND": f"{__name__}.Cache"}}
    with override_settings(CACHES=settings, FORCE_SCRIPT_NAME="/shop"):
        yield prepare_worker(Worker())


def read_and_change_state():
    state = (
        *(translation.get_language(), timezone.get_current_timezone_name()),
        *(get_urlconf(), get_script_prefix(), getattr(local, "value", None), variable.get()),
    )
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    set_urlconf("other.urls")
    local.value = "changed"
    variable.set("changed")
    return state


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_no_call_sees_the_state_of_another(app, rocketmq_worker, loop):
    states, used_caches = [], []

    @app.on_startup
    async def start():
        variable.set("from start-up")
        local.value = caches["default"]

    @app.handler("Orders", group="plain", concurrency=1)
    def plain(order: str):
        states.append(read_and_change_state())
        used_caches.append(caches["default"])

    @app.handler("Orders", group="async", concurrency=1)
    async def awaited(order: str):
        plain(order)

    with rocketmq_worker(app, backend=loop) as worker:
        worker.client.send_batch("Orders", ["o-1", "o-2"])
        worker.wait_idle()
    assert 4 * [("en-us", "America/Chicago", None, "/shop/", None, "from start-up")] == states
    # The plain calls share the client of their thread, and each async call has its own.
    assert 3 * [True] == [cache.is_closed for cache in set(used_caches)]


def test_a_failing_clean_up_does_not_repeat_the_call(app, rocketmq_worker, monkeypatch):
    monkeypatch.setattr(Cache, "close", lambda _: 1 / 0)

    @app.handler("Orders", group="billing")
    def bill(order: str):
        caches["default"].get(order)

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        worker.wait_idle()
        assert 1 == worker.statistics().handlers["bill"].succeeded


def test_concurrent_async_calls_do_not_share_a_cache_client(app, rocketmq_worker):
    used, both = set(), threading.Barrier(2, timeout=10)

    @app.on_startup
    async def start():
        caches.all()  # Django's system checks do this too.

    @app.handler("Orders", group="billing")
    async def bill(order: str):
        used.add(await sync_to_async(lambda: caches["default"])())
        await sync_to_async(both.wait)()

    with rocketmq_worker(app) as worker:
        worker.client.send_batch("Orders", ["o-1", "o-2"])
        worker.wait_idle()
    assert [True, True] == [cache.is_closed for cache in used]


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_a_call_with_its_own_state_can_be_cancelled(app, rocketmq, rocketmq_worker, loop):
    seen = []

    @app.handler("Orders", group="billing", attempts=1, timeout_s=0.01)
    async def bill(order: str):
        with translation.override("de"):
            try:
                await anyio.sleep_forever()
            finally:
                seen.append(translation.get_language())

    with rocketmq_worker(app, backend=loop) as worker:
        worker.client.send("Orders", "o-1")
        assert "time limit" in rocketmq.assert_dead_letter("billing").dead_letter_reason
    assert ["de"] == seen


def test_a_key_waits_for_a_query_that_outlives_the_time_limit(app, rocketmq_worker, monkeypatch):
    monkeypatch.setattr("dledger_py.worker.cancellation.CLEAN_UP_S", 0.01)
    written, may_write = [], threading.Event()

    @app.handler("Orders", group="billing", ordered=True, attempts=1, timeout_s=0.5)
    async def bill(order: str):
        if order == "o-1":
            await sync_to_async(lambda: may_write.wait(PATIENCE_S) and written.append(order))()
        else:
            written.append(order)

    with rocketmq_worker(app) as worker:
        for order in ("o-1", "o-2"):
            worker.client.send("Orders", order, group="key")
        block_until(lambda: written or worker.statistics().handlers["bill"].overdue)
        may_write.set()
        block_until(lambda: len(written) == 2)
    assert ["o-1", "o-2"] == written
