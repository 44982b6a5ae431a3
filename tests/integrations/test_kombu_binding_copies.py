"""Tests that a process finds the Kombu bindings whichever broker group is down."""

import pytest
import trio
from attrs import asdict

from dledger_py.client import Queue, sync
from dledger_py.integrations.kombu.bindings import BindingTable, StoredBinding
from tests.admin.broker_groups import open_groups
from tests.polling import wait_until

JOBS = StoredBinding(exchange="work", exchange_type="direct", queue="jobs")
MAILS = StoredBinding(exchange="work", exchange_type="direct", queue="mails")


async def start_process(site, *, binds=(), unbinds=None):
    """Make changes with a new client and table, and return the bindings that it then knows."""

    def run():
        with sync.connect(site.admin.name_servers, timeout_s=30) as client:
            table = BindingTable(client, "bindings")
            for binding in binds:
                table.bind(binding)
            table.unbind(lambda binding: binding == unbinds)
            assert not table.problem
            return table.current("work")

    return await trio.to_thread.run_sync(run)


@pytest.mark.parametrize("stopped", "ab")
async def test_bindings_and_removals_outlast_either_group(tmp_path, stopped):
    async with open_groups(tmp_path) as site:
        await site.create("bindings", "a", "b")
        await site.wait_listed("bindings", "a:4;b:4")
        await start_process(site, binds=[JOBS, MAILS])
        await start_process(site, unbinds=MAILS)
        await site.stop(stopped)

        assert [JOBS] == await start_process(site)
        await start_process(site, binds=[MAILS], unbinds=JOBS)
        assert [MAILS] == await start_process(site)


async def test_a_group_that_has_missed_a_binding_receives_one_copy(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.wait_adopted()
        await site.create("bindings", "a")
        await start_process(site, binds=[JOBS])
        await site.create("bindings", "b")
        await site.wait_listed("bindings", "a:4;b:4")
        for _ in range(2):
            await start_process(site, binds=[JOBS])

        for name in "ab":
            end = await site.client.max_offset("bindings", 0, broker=name)

            async def first_record(name=name):
                return (await site.client.pull("bindings", 0, 0, broker=name)).messages[:1]

            (record,) = await wait_until(first_record)  # A follower may lag.
            assert end == record.queue_offset + 1


async def test_any_process_repairs_a_group_that_has_missed_changes(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("bindings", "a", "b")
        await site.wait_listed("bindings", "a:4;b:4")
        await start_process(site, binds=[MAILS])
        await site.stop("b")
        await start_process(site, binds=[JOBS], unbinds=MAILS)
        await site.start("b")
        await start_process(site)
        await site.stop("a")

        assert [JOBS] == await start_process(site)


@pytest.mark.parametrize("repaired", ["a", "ab"])
async def test_a_late_repair_does_not_undo_a_newer_change(tmp_path, repaired):
    async with open_groups(tmp_path) as site:
        await site.create("bindings", "a", "b")
        await site.wait_listed("bindings", "a:4;b:4")
        await start_process(site, binds=[JOBS])
        old = {"ORIGINAL_MS": "1700000000000"}
        for name in repaired:
            queue = Queue("bindings", name, 0)
            await site.client.send(
                "bindings", json=asdict(JOBS), tag="unbound", properties=old, queue=queue
            )

        assert [JOBS] == await start_process(site)
