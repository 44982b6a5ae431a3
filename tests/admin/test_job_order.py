"""Tests that purges, resends and changes of the pop mode keep keys in order, and stall no others."""

import pytest
import trio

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


BY_QUEUE = {"ordered": True, "order_by": "queue"}


@pytest.mark.parametrize("order", [ORDERED, BY_QUEUE])
@pytest.mark.parametrize("first", ["resent", "later"])
async def test_a_resent_dead_letter_does_not_run_beside_another_job_of_its_key(shop, order, first):
    await shop.send("resent", group="k")
    await shop.receive(1, lambda message: message.reject("no"), **order)
    await shop.wait_for(dead=1)
    steps = {"resent": shop.resend, "later": lambda: shop.send("later", group="k")}
    async with consumer_of(shop, **order) as consumer:
        await steps.pop(first)()
        running = await anext(consumer)
        second, step = steps.popitem()
        await step()
        with trio.move_on_after(0.5):
            pytest.fail(f"{(await anext(consumer)).body} runs beside {running.body}")
        if order is ORDERED:
            await shop.send("other", group="other")
            assert b"other" == (message := await anext(consumer)).body
            message.ack()
        running.ack()
        assert second == (message := await anext(consumer)).body.decode()
        message.ack()
    await shop.wait_for()
