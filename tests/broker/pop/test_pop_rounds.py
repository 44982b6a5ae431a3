"""Tests when pops and acknowledgements wait to share a replication round."""

import pytest

from dledger_py.broker.proposing.pacing import EXPECTED_MIN, EXPECTED_SHARE, ORDERED_EXPECTED_MIN
from tests.broker.pop.pop_harness import PopHarness, ack, pop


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


@pytest.mark.parametrize(
    ("order", "follows_a_pop", "waits"),
    [(False, False, False), (False, True, True), (True, False, True)],
)
async def test_a_lone_pop_does_not_wait_for_the_acknowledgements_of_its_messages(
    tmp_path, order, follows_a_pop, waits
) -> None:
    harness = PopHarness(tmp_path).populate()
    harness.send(*[b"x"] * (EXPECTED_MIN + 2))
    handles = harness.pop(max_msg_nums=EXPECTED_MIN, order=order).handles
    harness.send(b"x")
    harness.context.proposer.pacer.has_unordered_pop = False  # The harness has bypassed the pacer.
    for handle in handles:
        harness.put(ack(handle))
    if follows_a_pop:
        harness.put(pop(max_msg_nums=1))
    harness.context.end_iteration()
    harness.ledger.complete()

    harness.put(pop(order=order))
    harness.context.end_iteration()

    assert waits == bool(harness.pop_batch.waiting)
