"""Tests of context managers that are entered and exited concurrently."""

from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.worker.together import open_together


@asynccontextmanager
async def slow(events, name, entry_s=1, error=None):
    await trio.sleep(entry_s)
    if error is not None:
        raise error
    try:
        yield name
    finally:
        events.append(name)
        await trio.sleep(1)


async def test_values_keep_their_order_and_no_manager_waits_for_another(autojump_clock):
    async with open_together([slow([], "a", 2), slow([], "b", 1)]) as values:
        assert (["a", "b"], 2) == (values, trio.current_time())
    assert 3 == trio.current_time()


async def test_an_error_is_raised_as_it_is_after_the_others_have_exited(autojump_clock):
    events = []
    managers = [slow(events, "a"), slow(events, "b", 2, LookupError()), slow(events, "c", 100)]
    with pytest.raises(LookupError):
        await open_together(managers).__aenter__()
    assert ["a"] == events


async def test_a_cancelled_block_ends_before_the_managers(autojump_clock):
    events = []
    with trio.move_on_after(5):
        async with open_together([slow(events, "a")]):
            with trio.CancelScope(shield=True):
                await trio.sleep(10)
            events.append("block")
    assert ["block", "a"] == events
