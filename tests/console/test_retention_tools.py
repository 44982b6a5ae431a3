"""Tests of retention rules, quotas and gaps in the admin library, the commands and the console."""

import html
import json
import re
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import structlog
import trio
from click.testing import CliRunner

from dledger_py.admin import Admin, retention
from dledger_py.admin.definitions.units import format_retention
from dledger_py.admin.messages import queue_browser
from dledger_py.broker.retention import retention as trimming
from dledger_py.cli.consume import consume
from dledger_py.cli.definitions import export_definitions, import_definitions
from dledger_py.cli.terminal import confirmation
from dledger_py.client import Queue, connect
from dledger_py.embedded import Options, open_cluster
from dledger_py.remoting.commands.gaps import NO_GAPS
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.progress import QueueEntries, QueueEntry
from tests.console.scenes import open_orders, run
from tests.console.visitor import Visitor, change, confirm, open_console, preview
from tests.losses import first_offset
from tests.placement import create_in_one_group

pytestmark = pytest.mark.usefixtures("patient_console")

MESSAGES, BYTES = "quota.messages.per.second", "quota.bytes.per.second"


@pytest.fixture(autouse=True)
def _no_log_lines():
    """Silence the servers, whose log lines would otherwise be mixed with a command's output."""
    with structlog.testing.capture_logs():
        yield


@asynccontextmanager
async def open_history():
    """Yield a cluster in which Orders keeps ten messages of 10 KiB for ever."""
    async with open_orders() as (visitor, admin):
        await retention.set_rule(admin, "Orders", "forever")
        async with connect(admin.name_servers, timeout_s=30) as client:
            for _ in range(10):
                await client.send("Orders", bytes(10 << 10), compression=None)
        yield visitor, admin


async def rule_of(admin):
    """Return the rule of Orders, on which all broker groups must agree."""
    (rule,) = {format_retention(row.rule) for row in await retention.status(admin, "Orders")}
    return rule


async def invoke(admin, command, *arguments, text=None):
    arguments = [*arguments, "-n", admin.name_servers[0]]
    return await trio.to_thread.run_sync(partial(CliRunner().invoke, command, arguments, text))


async def test_no_tool_shortens_a_rule_without_consent():
    async with open_history() as (_, admin):
        with pytest.raises(retention.WouldDelete) as refusal:
            await retention.set_rule(admin, "Orders", "20KiB")
        (shortening,) = refusal.value.shortenings
        assert 0 < shortening.messages < 10
        for options in ("--retention 20KiB", "-a -reserve.mode,+reserve.bytes=20480"):
            output = await run(admin, f"updateTopic -t Orders {options}", 1)
            assert f"{shortening} dledger: nothing was changed" in output
        output = await run(admin, "updateTopic -t Orders --retention 20KiB --dry-run")
        assert str(shortening) in output
        text = json.dumps(
            {"topicConfigTable": {"Orders": {"attributes": {"reserve.bytes": 20480}}}}
        )
        result = await invoke(admin, import_definitions, "-", text=text)
        assert (1, True) == (result.exit_code, str(shortening) in result.output)
        assert "not a valid retention" in await run(admin, "updateTopic -t X --retention 5m", 2)
        assert "forever" == await rule_of(admin)

        assert "deletes no messages" in await run(admin, "updateTopic -t Orders --retention 7d")
        rows = json.loads(await run(admin, "topicRetention -t Orders --json"))
        assert {("7d", 0)} == {(row["retention"], row["archiveBytes"]) for row in rows}
        assert 10 == sum(row["logMessages"] for row in rows)
        assert 0 == (await invoke(admin, import_definitions, "-", "--force", text=text)).exit_code
        assert "20KiB" == await rule_of(admin)


@pytest.mark.parametrize("agrees", [False, True])
def test_a_terminal_is_asked_for_confirmation(monkeypatch, capsys, agrees):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("click.confirm", lambda *_, **__: agrees)
    exits = []
    monkeypatch.setattr(confirmation, "fail", exits.append)
    loss = retention.Shortening(
        topic="T", old=None, new=None, messages=1200, size_bytes=3 << 20, unread={"billing": 7}
    )

    confirmation.confirm_changes([loss], ask=True)

    assert "1,200 messages (3 MiB). Not yet consumed: 7 by billing." in capsys.readouterr().err
    assert ([] if agrees else ["nothing was changed"]) == exits


async def test_export_and_import_carry_rules_and_quotas():
    async with open_orders() as (_, admin):
        await run(admin, "updateTopic -t Orders --retention consumed,30d")
        await run(admin, "quota set -t Orders --bytes 10MiB")
        await run(admin, "quota set -g billing --messages 50")
        exported, quotas = (await invoke(admin, export_definitions)).output, await admin.quotas()
        await run(admin, "updateTopic -t Orders --retention 1GiB")
        await run(admin, "quota clear -t Orders")
        await run(admin, "quota clear -g billing")

        assert 0 == (await invoke(admin, import_definitions, "-", text=exported)).exit_code

        assert "until consumed, 30d" == await rule_of(admin)
        assert quotas == await admin.quotas()
        assert {("group", None), ("topic", 10 << 20)} == {
            (quota.kind, quota.bytes_per_second) for quota in quotas
        }


async def test_the_console_previews_rules_and_edits_quotas():
    async with open_history() as (visitor, admin):
        path = "/topic/settings"
        assert (
            "upper bound"
            in (await preview(visitor, path, name="Orders", retention="consumed")).text
        )
        page = await preview(visitor, path, name="Orders", retention="20 kib", **{BYTES: "1 MiB"})
        assert str(*await retention.preview_rule(admin, "Orders", "20KiB")) in page.text
        await confirm(visitor, path, page)
        text = (await visitor.get("/topic?name=Orders")).text
        assert "Retention 20KiB" in text
        assert "1 MiB 0 Within quota" in text

        await change(visitor, "/group/settings", name="billing", **{MESSAGES: "50"})
        assert "Receiving broker-a 50" in (await visitor.get("/group?name=billing")).text
        await change(visitor, "/group/settings", name="billing", **{MESSAGES: ""})
        assert {"topic"} == {quota.kind for quota in await admin.quotas()}

        await change(visitor, "/topic/create", name="State", retention="compacted")
        assert (
            "cannot be changed" in (await preview(visitor, path, name="State", retention="7d")).text
        )


async def test_a_compacted_topic_is_browsed_and_printed_across_its_gaps(monkeypatch):
    monkeypatch.setattr(trimming, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr("dledger_py.console.pages.topics.QUEUE_MESSAGES", 2)
    limits = {"retention_bytes": 1 << 16, "ledger.segment_size_bytes": 1 << 16}
    queue = Queue("State", "broker-a", 0)
    async with (
        open_cluster(Options(settings=limits)) as cluster,
        open_console(cluster.address) as port,
        connect(cluster.address, timeout_s=30) as client,
    ):
        admin, visitor = Admin(cluster.address, 30), Visitor(port)
        await create_in_one_group(cluster.address, "State", 1, "+cleanup.policy=COMPACTION")
        for offset, key in enumerate("abbbbcdddeee"):
            await client.send("State", f"{key}{offset}", keys=key)
        first = await first_offset(admin, "State")
        with trio.fail_after(60):
            while len(await queue_browser.without_gaps(admin, queue, range(first, first + 12))) > 5:
                await client.send("Filler", bytes(1 << 15), compression=None)

        async def walk(path, label):
            pages = []
            while path:
                page = await visitor.get(path)
                pages.append(re.findall(r"\b[a-e][0-9]+\b", page.text))
                match = re.search(f'href="([^"]+)">{label}<', page.body.decode())
                path = match and html.unescape(match[1])
            return pages

        path = "/topic/queue?topic=State&broker=broker-a&queue=0"
        assert [["d8", "e11"], ["b4", "c5"], ["a0"]] == await walk(path, "Older")
        assert [["b4", "c5"], ["d8", "e11"]] == await walk(f"{path}&offset={first + 1}", "Newer")
        assert [["e11", "d8", "c5", "b4", "a0"]] == await walk("/topic?name=State", "Older")
        printed = await invoke(admin, consume, "State", "--stored")
        assert ["a0", "b4", "c5", "d8", "e11"] == printed.output.split()
        await run(admin, f"queryMsgByOffset -t State -i 0 -o {first + 2}", 1)


@pytest.mark.parametrize(
    "offsets",
    [range(5, 60), [3, 4, 900, 10**9, 10**9 + 1], [7], []],
    ids=lambda each: str(len(each)),
)
async def test_the_last_entries_are_found_across_gaps(offsets):
    requests = []

    async def ask(_address, request, _body, **_options):
        requests.append(request)
        entries = [
            QueueEntry(physic_offset=0, physic_size=1, tags_code=0, queue_offset=offset)
            for offset in offsets
            if offset >= request.index
        ]
        body = QueueEntries(
            min_queue_index=0, max_queue_index=0, queue_data=tuple(entries[: request.count])
        )
        return SimpleNamespace(body=encode_body(body))

    admin, queue = SimpleNamespace(_ask=ask), Queue("T", "broker-a", 0)
    for end in (0, 8, 60, 10**9 + 1, 10**10):
        requests.clear()
        entries = await queue_browser._last_entries(admin, "", queue, 0, end, 3, NO_GAPS)
        assert [o for o in offsets if o < end][-3:] == [entry.offset for entry in entries]
        assert len(requests) <= (1 if end - 1 in offsets and len(offsets) > 5 else 35)
