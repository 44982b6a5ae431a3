"""Tests that neither broadcasting nor clustering consumers hide the others' backlog in a group."""

import pytest

from dledger_py.admin import message_states
from dledger_py.admin.broker_groups import retirement
from dledger_py.admin.consumers.unread_queues import unread_queues
from dledger_py.admin.queues import spreading
from dledger_py.admin.queues.ordered_resize import survey
from dledger_py.client import connect
from tests.admin.broker_groups import open_groups
from tests.polling import wait_until


async def backlogs(site):
    """Return what a resize of topic T, and the removal of broker group `a`, would wait for."""
    holdings = await retirement.inspect(await retirement.find(site.admin, "a"))
    return [*await (await survey(site.admin, "T")).undelivered(), *map(str, holdings.remainders)]


@pytest.mark.parametrize("has_offset", [False, True])
async def test_a_broadcasting_consumer_does_not_hide_a_stopped_group(tmp_path, has_offset):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=2)
        state = (await site.groups["a"].wait_leader()).broker.context.state
        async with site.client.consumer("g", "T"):
            await wait_until(lambda: state.subscribed_groups("T"))
        if has_offset:
            await site.client.commit_offset("g", "T", 1, 0)
        await site.client.send("T", b"x", queue=1)

        async with site.client.consumer("g", "T", broadcast=True, from_="first") as consumer:
            (await anext(consumer)).ack()
            assert ["1 message for g (stopped) in a", "lag in T for g (1)"] == await backlogs(site)
            total = (await message_states.counts(site.admin, "g")).total
            assert (1, 0) == (total.ready, total.in_flight)
            progress = await site.run("consumerProgress -g g")
            assert "Inflight Total: 0" in progress.stdout
            assert "unsubscribeGroup" not in progress.stderr

            await site.create("T", "a", queues=1)
            assert await unread_queues(site.admin, "T")


async def test_a_clustering_consumer_does_not_hide_a_broadcasting_one(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.wait_adopted()
        await site.create("T", "a", queues=1)
        await site.client.send("T", b"x")
        async with (
            connect(site.admin.name_servers, timeout_s=30) as other,
            other.consumer("g", "T", from_="first") as clustering,
            site.client.consumer("g", "T", broadcast=True, from_="first") as broadcasting,
        ):
            (await anext(clustering)).ack()
            await other.commit_offset("g", "T", 0, 1)
            message = await anext(broadcasting)

            async def waits_for(*expected):
                return list(expected) == await backlogs(site)

            await wait_until(
                lambda: waits_for("1 message for g (broadcasting) in a", "lag in T for g (1)")
            )
            spread = await spreading.plan(site.admin, None, cluster=None, broker_name=None)
            assert {"T"} == spread.broadcast
            message.ack()
            await wait_until(waits_for)
