"""Tests that purges, resends and changes of the pop mode keep keys in order, and stall no others."""

import pytest

from dledger_py.admin import job_actions
from tests.admin.test_job_actions import HOUR_S, ORDERED, cluster, shop  # noqa: F401

pytestmark = pytest.mark.slow


def consumer_of(shop, **options):
    return shop.client.pop_consumer(shop.name, shop.name, from_="first", **options)


@pytest.mark.parametrize("end", ["ack", "nack"])
async def test_a_purged_job_blocks_its_key_until_it_ends_and_is_not_retried(shop, end):
    await shop.send("running", group="k")
    async with consumer_of(shop, **ORDERED) as consumer:
        running = await anext(consumer)
        await shop.send("purged", group="k")
        await job_actions.purge(shop.admin, shop.name, shop.name)
        await shop.send("next", group="k")
        await shop.send("other", group="other")
        assert ["other"] == [(message := await anext(consumer)).body.decode()]
        message.ack()
        await shop.wait_for(blocked=1)
        running.ack() if end == "ack" else running.nack(retry_after=HOUR_S)
        assert b"next" == (message := await anext(consumer)).body
        message.ack()
    await shop.wait_for()
