"""Tests that the Kombu transport counts tasks and keeps its bindings after a loss."""

from contextlib import asynccontextmanager

import pytest
import trio
from attrs import evolve

from dledger_py.admin import Admin, groups
from dledger_py.client import sync
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.embedded import open_cluster
from dledger_py.integrations.kombu import formats, work_queues
from dledger_py.integrations.kombu.bindings import BindingTable, StoredBinding
from dledger_py.remoting.commands.operations import GetTopicStats
from tests.losses import leave_gap
from tests.placement import create_in_one_group

in_thread = trio.to_thread.run_sync


@asynccontextmanager
async def open_topic(topic):
    """Yield a cluster's broker group and a blocking client, which only other threads may call."""
    async with open_cluster() as cluster:
        await groups.update(Admin(cluster.address, 30), formats.worker_group(topic), {})
        connection = sync.connect(cluster.address, timeout_s=30)
        client = await in_thread(connection.__enter__)
        try:
            await create_in_one_group(cluster.address, topic)
            yield cluster.group, client
        finally:
            await in_thread(connection.__exit__, None, None, None)


async def test_the_length_of_a_queue_does_not_include_gaps():
    async with open_topic("celery") as (group, client):
        receipts, lengths = [], []
        for _ in range(3):
            receipts.append(await in_thread(client.send, "celery", b"task"))
            await leave_gap(group)
            lengths.append(await in_thread(work_queues.backlog, client, "celery"))
        for receipt in receipts:
            offset = receipt.queue_offset + 1
            await in_thread(client.commit_offset, "celery-workers", "celery", 0, offset)
            lengths.append(await in_thread(work_queues.backlog, client, "celery"))

    assert [1, 2, 3, 2, 1, 0] == lengths


async def test_the_length_includes_a_task_that_a_follower_has_yet_to_apply(monkeypatch):
    request, outdated = QueueRequester.request, []

    async def request_with_lag(requester, queue, message, *arguments):
        reply = await request(requester, queue, message, *arguments)
        if not isinstance(message, GetTopicStats):
            return reply
        outdated.append(reply)
        return outdated[0] if len(outdated) <= 3 else reply

    monkeypatch.setattr(QueueRequester, "request", request_with_lag)
    async with open_topic("celery") as (group, client):
        await leave_gap(group)
        assert 0 == await in_thread(work_queues.backlog, client, "celery")
        await in_thread(client.send, "celery", b"task")

        assert 1 == await in_thread(work_queues.backlog, client, "celery")


@pytest.mark.parametrize("surviving", [0, 1])
async def test_a_binding_is_stored_again_after_its_record_was_lost(surviving):
    jobs = StoredBinding(exchange="work", exchange_type="direct", queue="jobs")
    declared = [jobs, evolve(jobs, queue="mails")]
    async with open_topic("bindings") as (_, client), open_topic("bindings") as (group, restored):
        owner = BindingTable(client, "bindings")
        for binding in declared:
            await in_thread(owner.bind, binding)
        for binding in declared[:surviving]:
            await in_thread(BindingTable(restored, "bindings").bind, binding)
        gap_end = await leave_gap(group)

        owner._client = restored
        for _ in range(3):
            await in_thread(owner.current, "work")

        assert declared == await in_thread(BindingTable(restored, "bindings").current, "work")
        end = await in_thread(restored.max_offset, "bindings", 0)
        assert gap_end + 2 - surviving == end  # Each lost record is stored once.
