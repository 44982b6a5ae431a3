"""Tests of the trace records that are outstanding when a client closes."""

import math
from types import SimpleNamespace

import pytest
import trio

from dledger_py.client.telemetry.message_trace import CLOSE_TIMEOUT_S, FLUSH_INTERVAL_S, Tracer


@pytest.mark.parametrize(("send_s", "expected_batches"), [(0.5, 1), (math.inf, 0)])
async def test_closing_waits_briefly_for_the_batch_in_flight(
    autojump_clock, send_s, expected_batches
):
    stored = []

    async def send(encoded, timeout_s):
        await trio.sleep(send_s)
        stored.append(encoded)

    tracer = Tracer(SimpleNamespace(send=send), "shop", lambda: "ID", trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tracer.run)
        tracer._add(["key"], "Pub")
        await trio.sleep(FLUSH_INTERVAL_S + 0.1)
        with trio.fail_after(CLOSE_TIMEOUT_S + 0.1):
            await tracer.close()
        nursery.cancel_scope.cancel()

    assert expected_batches == len(stored)
