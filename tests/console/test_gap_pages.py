"""Tests that the console and the commands count and select messages across the gap of a loss."""

from contextlib import asynccontextmanager

from dledger_py.admin import Admin, groups
from dledger_py.admin.messages import queue_browser
from dledger_py.client import connect
from dledger_py.embedded import Options, open_cluster
from tests.console.scenes import run
from tests.console.visitor import Visitor, open_console
from tests.losses import first_offset, leave_gap
from tests.placement import create_in_one_group

LETTERS = "topic=%25DLQ%25billing&broker=broker-a&queue=0"


async def test_dead_letters_on_both_sides_of_a_gap_are_counted_and_resent():
    async with (
        open_cluster(Options()) as cluster,
        open_console(cluster.address) as port,
        connect(cluster.address, timeout_s=30) as client,
    ):
        admin, visitor = Admin(cluster.address, 30), Visitor(port)
        await create_in_one_group(cluster.address, "Orders")
        await groups.update(admin, "stopped", {})
        await client.commit_offset("stopped", "Orders", 0, 0)
        async with client.consumer("billing", "Orders") as consumer:
            for count in range(1, 5):
                if count == 3:
                    await leave_gap(cluster.group)
                receipt = await client.send("Orders", f"order-{count}")
                (await anext(aiter(consumer))).reject()
                page = await visitor.wait_for(f"/topic/queue?{LETTERS}", f"{count} message")

        assert "Resend all" in page.text
        preview = await visitor.get(f"/group/resend?{LETTERS}&first=0&count=4")
        assert "4 dead letters" in preview.text
        found = await run(admin, f"queryMsgById -t Orders -i {receipt.offset_message_id}")
        assert "3 messages ahead of it" in found
        assert "4 sent" in await run(admin, "resendDeadLetters -g billing --all")
        assert "dledger: 4 skipped" in await run(admin, "resendDeadLetters -g billing --all")


@asynccontextmanager
async def open_orders(*runs, queues=1):
    """Yield a cluster whose topic Orders has these numbers of messages, each followed by a gap."""
    async with open_cluster() as cluster, connect(cluster.address, timeout_s=30) as client:
        await create_in_one_group(cluster.address, "Orders", queues)
        for count in runs:
            for _ in range(count):
                await client.send("Orders", "order")
            await leave_gap(cluster.group)
        yield cluster, client, Admin(cluster.address, 30)


async def test_a_queue_that_ends_with_a_gap_has_no_newer_page():
    async with open_orders(2) as (cluster, _, admin), open_console(cluster.address) as port:
        first = await first_offset(admin)
        page = await Visitor(port).wait_for(
            "/topic/queue?topic=Orders&broker=broker-a&queue=0", "2 messages"
        )

    assert f"2 messages, at offsets {first:,} to {first + 1:,} " in page.text
    assert "Fewer" not in page.text
    assert "Newer" not in page.text


async def test_the_newest_messages_are_found_with_one_request_across_gaps(monkeypatch):
    list_entries, starts = queue_browser._list_entries, []

    async def record_start(admin, address, queue, offset, count):
        starts.append(offset)
        return await list_entries(admin, address, queue, offset, count)

    monkeypatch.setattr(queue_browser, "_list_entries", record_start)
    async with open_orders(3, 1) as (_, _, admin):
        queues = await admin.topic_status("Orders")
        newest = await queue_browser.newest(admin, "Orders", queues, 3)

    first, last = queues[0].min_offset, queues[0].gaps[-2][1]
    assert [last, first + 2, first + 1] == [entry.offset for entry in newest]
    assert [first + 1] == starts


async def test_the_offsets_of_a_group_that_has_consumed_nothing_are_not_cloned():
    async with open_orders(0) as (_, client, admin):
        receipt = await client.send("Orders", "order")
        for group in ("idle", "copy"):
            await groups.update(admin, group, {})
        clone = "cloneGroupOffset -s idle -d copy -t Orders"

        assert "copied" not in await run(admin, clone, exit_code=1)
        await client.commit_offset("idle", "Orders", 0, receipt.queue_offset + 1)
        assert "copied the offsets" in await run(admin, f"{clone} --force")


async def test_an_offset_is_not_reported_as_the_number_of_messages_ahead():
    async with open_orders(0, queues=2) as (cluster, client, admin):
        await groups.update(admin, "billing", {})
        receipt = await client.send("Orders", "order", queue=1)
        await client.commit_offset("billing", "Orders", 1, receipt.queue_offset + 1)
        await create_in_one_group(cluster.address, "Orders", 1)

        found = await run(admin, f"queryMsgById -t Orders -i {receipt.offset_message_id}")

    assert "billing" in found
    assert "messages ahead of it" not in found
