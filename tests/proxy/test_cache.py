"""Tests for the proxy's cache of topics and consumer groups, using a virtual clock."""

import pytest
import trio

from dledger_py.proxy import cache
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError, Transient


async def test_cached_value_survives_unresponsive_servers_but_not_a_rejection(
    nursery, autojump_clock
):
    outcomes = ["old", "new", Transient("silent"), ProxyError(pb.TOPIC_NOT_FOUND, "deleted")]

    async def load(key):
        if isinstance(outcome := outcomes.pop(0), Exception):
            raise outcome
        return outcome

    values = cache.Cache(nursery, load)
    assert "old" == await values.get("key")
    autojump_clock.jump(2 * cache.REFRESH_AFTER_S)
    assert "old" == await values.get("key") == await values.get("key")
    await trio.testing.wait_all_tasks_blocked()
    assert "new" == await values.get("key") == await values.current("key")
    autojump_clock.jump(2 * cache.STALE_AFTER_S)
    with pytest.raises(ProxyError, match="deleted"):
        await values.get("key")


async def test_oldest_value_is_evicted(nursery, monkeypatch):
    monkeypatch.setattr(cache, "ENTRIES_MAX", 2)

    async def load(key):
        return key

    values = cache.Cache(nursery, load)
    assert [*"abc"] == [await values.get(key) for key in "abc"]
    assert [None, "b", "c"] == [values.peek(key) for key in "abc"]
