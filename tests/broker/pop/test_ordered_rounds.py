"""Tests that the acknowledgements of an ordered consumer's queues share replication rounds."""

import pytest

from dledger_py.broker.proposing.pacing import EXPECTED_SHARE, ORDERED_EXPECTED_MIN
from tests.broker.pop.pop_harness import PopHarness, ack


@pytest.mark.parametrize(
    "order, requests_needed", [(True, ORDERED_EXPECTED_MIN * EXPECTED_SHARE), (False, 1)]
)
async def test_only_ordered_acknowledgements_wait_under_a_light_load(
    tmp_path, order, requests_needed
) -> None:
    harness = PopHarness(tmp_path).populate()
    harness.send(*[b"x"] * 2 * ORDERED_EXPECTED_MIN)
    handles = harness.pop(order=order).handles
    for handle in handles[:ORDERED_EXPECTED_MIN]:
        harness.put(ack(handle))
    harness.context.end_iteration()
    harness.ledger.complete()

    requests = 0
    while not harness.ledger.proposed:
        harness.put(ack(handles[ORDERED_EXPECTED_MIN + requests]))
        harness.context.end_iteration()
        requests += 1

    assert requests_needed == requests
