"""Tests of what an action on an ordered job does to the messages that were popped with it."""

import trio
import trio.testing

from dledger_py.remoting.commands.job_actions import EndWait
from tests.broker.message_states.consumers import job_page
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopHarness


async def test_the_successor_of_a_cancelled_job_is_not_charged_with_its_failure(tmp_path):
    harness = PopHarness(tmp_path).populate()
    harness.send(b"a", b"b")
    harness.change(harness.pop(order=True).handles[0], 3_600_000, retry=True)
    harness.advance(INVISIBLE_MS)
    (job,) = (await job_page(harness, "retrying", GROUP)).rows

    async with trio.open_nursery() as nursery:
        request = EndWait(consumer_group=GROUP, topic="orders", job_id=job.id, cancel=True)
        nursery.start_soon(harness.ask_async, request)
        while nursery.child_tasks:
            await trio.testing.wait_all_tasks_blocked()
            harness.end_iteration()

    popped = harness.pop(order=True)
    assert ([b"b"], [0]) == (popped.bodies, popped.counts)
