"""Tests that commands and pages read only what they act on, by counting the work."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from dledger_py.admin import Admin, groups
from dledger_py.admin.messages import lookups, resender
from dledger_py.admin.messages.dead_letters import BLOCK_OFFSETS
from dledger_py.admin.messages.resender import WINDOW_OFFSETS
from dledger_py.broker.store.archived_keys import ArchivedKeySearch
from dledger_py.broker.store.key_search import KeySearch
from dledger_py.cli.admin import messages
from dledger_py.client import Client, Outgoing, ResponseError, connect, job_requests
from dledger_py.embedded import Options, open_cluster
from tests.console.scenes import run
from tests.console.visitor import Visitor, confirm, open_console
from tests.placement import create_in_one_group
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("patient_console")

LETTERS = "topic=%25DLQ%25billing&broker=broker-a&queue=0"
RESEND = "resendDeadLetters -g billing"


@asynccontextmanager
async def open_dead_letters(count, settings=None):
    """Yield a cluster, an admin, a client and the offset of the first of *count* dead letters."""
    options = Options(settings=settings or {})
    async with open_cluster(options) as cluster, connect(cluster.address, timeout_s=30) as client:
        admin = Admin(cluster.address, 30)
        await groups.update(admin, "billing", {})
        for topic in ("Orders", "%RETRY%billing", "%DLQ%billing"):
            await create_in_one_group(cluster.address, topic)
        letter = Outgoing(body="x", properties={"RETRY_TOPIC": "Orders"})
        receipts = await client.send_batch("%DLQ%billing", [letter] * count)
        yield cluster, admin, client, receipts[0].queue_offset


def record_calls(monkeypatch, owner, *names):
    """Return a list that receives the name and the arguments of each call of these methods."""
    calls = []

    def recording(method):
        def record(self, *arguments, **options):
            calls.append((method.__name__, *arguments))
            return method(self, *arguments, **options)

        return record

    for name in names:
        monkeypatch.setattr(owner, name, recording(getattr(owner, name)))
    return calls


async def test_a_resend_searches_for_one_window_and_sends_while_it_reads(monkeypatch):
    async with open_dead_letters(3 * WINDOW_OFFSETS) as (_, admin, _, _):
        searches = record_calls(monkeypatch, KeySearch, "find")
        calls = record_calls(monkeypatch, Client, "pull", "send")

        assert f"{3 * WINDOW_OFFSETS} sent" in await run(admin, f"{RESEND} --all")

        assert len({query.key for _, query, _ in searches}) <= WINDOW_OFFSETS // BLOCK_OFFSETS
        names = [name for name, *_ in calls]
        assert "pull" in names[names.index("send") :]


async def test_the_console_searches_for_only_the_first_blocks_of_a_resend(monkeypatch):
    monkeypatch.setattr(resender, "WINDOW_OFFSETS", BLOCK_OFFSETS)
    async with (
        open_dead_letters(100) as (cluster, _, _, first),
        open_console(cluster.address) as port,
    ):
        visitor, searches = Visitor(port), record_calls(monkeypatch, KeySearch, "find")

        preview = await visitor.get(f"/group/resend?{LETTERS}&first={first}&count=100")
        await confirm(visitor, "/group/resend", preview)

        assert len({query.key for _, query, _ in searches}) <= 2
        await visitor.wait_for("/group?name=billing", "Ready 100")


@pytest.mark.parametrize("selection", ["-o {}", "-i broker-a:d0.{}", "--all"])
async def test_a_resend_does_not_read_the_earlier_dead_letters(monkeypatch, selection):
    async with open_dead_letters(3) as (_, admin, _, first):
        await run(admin, f"{RESEND} -o {first} -o {first + 1}")
        pulls = record_calls(monkeypatch, Client, "pull")

        assert " 1 sent" in await run(admin, f"{RESEND} {selection.format(first + 2)}")

        assert [first + 2] == [offset for *_, offset, _count in pulls]


async def test_the_search_continues_while_it_finds_unmarked_copies(monkeypatch):
    monkeypatch.setattr(resender, "WINDOW_OFFSETS", BLOCK_OFFSETS)
    async with open_dead_letters(70) as (_, admin, _, _):
        monkeypatch.setattr(job_requests, "mark_resent", AsyncMock(return_value=False))
        await run(admin, f"{RESEND} --all")

        assert "70 skipped" in await run(admin, f"{RESEND} --all")


async def test_a_resend_does_not_count_the_copies_of_a_simultaneous_one(monkeypatch):
    async with open_dead_letters(3) as (_, admin, _, first):
        with monkeypatch.context() as patch:  # The other resend has not marked its copy yet.
            patch.setattr(job_requests, "mark_resent", AsyncMock(return_value=False))
            await run(admin, f"{RESEND} -o {first}")
        monkeypatch.setattr(resender._CopySearch, "copied", AsyncMock(return_value=set()))

        output = await run(admin, f"{RESEND} --all")

        assert "1 skipped" in output
        assert " 2 sent" in output


@pytest.mark.parametrize("command", ["consumerProgress", "topicList -c"])
async def test_a_list_does_not_connect_or_look_up_routes_for_each_row(monkeypatch, command):
    monkeypatch.setattr("dledger_py.admin.requests.shared_connections.REUSE_S", 3600)
    async with open_dead_letters(1) as (cluster, admin, client, _):
        calls, counts = record_calls(monkeypatch, Admin, "_connect_to", "cluster_routes"), []
        for name in ("first", "second"):
            await create_in_one_group(cluster.address, name)
            await client.commit_offset(name, name, 0, 0)
            calls.clear()
            assert name in await run(admin, command)
            counts.append(len(calls))

        assert counts[0] == counts[1]


async def test_the_archived_chunks_of_other_topics_are_not_searched(monkeypatch):
    small_log = {
        "retention_bytes": 100_000,
        "ledger.segment_size_bytes": 100_000,
    }
    async with (
        open_dead_letters(2, small_log) as (cluster, admin, client, first),
        open_console(cluster.address) as port,
    ):
        monkeypatch.setattr(job_requests, "mark_resent", AsyncMock(return_value=False))
        await run(admin, f"{RESEND} -o {first}")
        await client.commit_offset("billing", "Orders", 0, 0)  # A reader keeps its retries.
        await run(admin, "updateTopic -t Other --retention forever")
        broker = (await cluster.group.wait_leader()).broker

        async def is_archived():
            await client.send("Other", bytes(50_000), compression=None)
            await broker.parts.retention.current.check()
            return {"Other", "%RETRY%billing"} <= broker.context.state.archive.topics()

        await wait_until(is_archived)
        visitor, steps = Visitor(port), record_calls(monkeypatch, ArchivedKeySearch, "_search")

        assert "1 skipped" in await run(admin, f"{RESEND} --all")
        await visitor.wait_for("/group/jobs?group=billing&state=dead", "Resent")
        await visitor.wait_for(f"/topic/queue?{LETTERS}", "Resent")
        await visitor.wait_for(f"/message?{LETTERS}&offset={first}", "Resent once")

        searched = {chunk.topic for _, chunks in steps for chunk in chunks}
        assert {"%RETRY%billing", "%DLQ%billing"} == searched
        with pytest.raises(ResponseError, match="too many archivePrefixes"):
            await lookups.search(admin, "", "key", archive_prefixes=["a"] * 17)


async def test_a_list_does_not_format_the_parts_of_bodies_that_it_omits(monkeypatch):
    async with open_dead_letters(1) as (_, admin, client, _):
        await client.send("%DLQ%billing", "y" * 10_000)
        monkeypatch.setattr(messages, "printable", printable := Mock(wraps=messages.printable))

        assert "y…" in await run(admin, "deadLetters -g billing")

        assert sum(len(call.args[0]) for call in printable.call_args_list) < 1_000
