"""Stores and checks the data of two groups at feature level 8, for `make_data` and `test_data`.

Idempotency keys and tags expire, so the servers that check them need the time of `stored_at_s`.
"""

import json
import time
from datetime import timedelta

from dledger_py.admin import job_actions
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.jobs import list_jobs
from dledger_py.admin.queues import ordered_resize
from dledger_py.client import connect
from dledger_py.client.errors import ClientError
from dledger_py.cluster.local import LocalCluster
from tests.polling import wait_until

FOLDER = "groups"
RESIZED = "broker-a:3;broker-b:3"


def two_groups(folder, **options):
    return LocalCluster(folder, nodes=1, groups=2, **options)


async def store(folder, *, kill):
    async with (
        two_groups(folder).running() as cluster,
        connect(cluster.namesrv_address, timeout_s=30) as mq,
    ):
        await cluster.wait_leaders()
        assert await cluster.wait_peers()
        admin, open_group = cluster.admin(), cluster.members["n0"].address
        await _store_resize(admin)
        for topic in ("Once", "Failing", "Purged", "Left"):
            await admin.update_topic(topic, broker_address=open_group)
        await _store_jobs(mq, admin)
        await mq.send("Placed", b"on every group")
        await wait_until(lambda: _is_on_both_groups(admin, "Placed"))
        await settings.update(admin, {"fileReservedTime": "1234"})
        await admin.wipe_write_perm("broker-b")
        receipt = await mq.send("Once", b"first", idempotency_key="invoice-7")
        if kill:
            await cluster.kill("n0")
    expected = {"stored_at_s": time.time(), "message_id": receipt.message_id}
    (folder / "expected.json").write_text(json.dumps(expected))


async def check(mq, admin, expected):
    repeated = await mq.send("Once", b"second", idempotency_key="invoice-7")
    assert expected["message_id"] == repeated.message_id
    assert ["broker-b"] == [g.broker_name for g in await admin.broker_groups() if g.closed]
    assert {"1234"} == {row["fileReservedTime"] for _, row in await settings.read_settings(admin)}
    assert await _is_on_both_groups(admin, "Placed")
    found = await ordered_resize.survey(admin, "Resized")
    assert (RESIZED, RESIZED, False) == (found.queue_list, found.newest.after, found.is_paused)
    assert [("retried", "no such city")] == [
        (job.preview, job.last_error) for job in await _jobs(admin, "retrying")
    ]
    assert ["dead"] == [job.preview for job in await _jobs(admin, "dead")]
    assert ["after the purge"] == [job.preview for job in await _jobs(admin, "scheduled")]
    assert () == await admin.topic_readers("Left")


async def _store_resize(admin):
    await admin.update_topic("Resized", read_queues=2, write_queues=2)

    async def plan():
        found = await ordered_resize.survey(admin, "Resized")
        return await ordered_resize.plan(found, queues=3, add=(), remove=())

    await wait_until(lambda: _is_on_both_groups(admin, "Resized"), retry_on=ClientError)
    resizer = ordered_resize.Resizer(
        admin=admin,
        topic="Resized",
        resize=await wait_until(plan, retry_on=ClientError),
        timeout_s=30,
        route_wait_s=0,
        report=lambda phase, waits: None,
    )
    assert RESIZED == await resizer.run()


async def _store_jobs(mq, admin):
    """Store a retry with its error, a discarded dead letter, a purge and an ended subscription."""
    for body in ("retried", "dead", "discarded"):
        await mq.send("Failing", body, tag="charge")
    await mq.send("Purged", "purged", delay=timedelta(days=1))
    subscriptions = {"Failing": "charge", "Purged": "*", "Left": "*"}
    async with mq.pop_consumer("billing", subscriptions) as messages:
        for _ in range(3):
            message = await anext(messages)
            if message.body == b"retried":
                message.nack(timedelta(hours=2), reason="no such city")
            else:
                message.reject()
        await wait_until(lambda: admin.topic_readers("Left"))
    (discarded,) = (job for job in await _jobs(admin, "dead") if job.preview == "discarded")
    await job_actions.discard_dead_letter(admin, "billing", discarded.id)
    await job_actions.purge(admin, "billing", "Purged", scheduled=True)
    await mq.send("Purged", "after the purge", delay=timedelta(days=1))
    await admin.unsubscribe("billing", "Left", force=True)


async def _jobs(admin, state):
    return (await list_jobs(admin, "billing", state)).jobs


async def _is_on_both_groups(admin, topic):
    return len(await admin.topic_hosts(topic)) == 2
