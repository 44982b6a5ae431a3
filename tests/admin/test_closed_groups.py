"""Tests that the tools show a closed broker group, and say what happens to its keys."""

import json

from tests.admin.broker_groups import open_groups
from tests.console.visitor import Visitor, open_console

REOPEN = "b is closed to producers; to reopen it, run dledger admin addWritePerm -b b"


async def test_every_tool_shows_a_closed_group(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.console.viewer.STATUS_TIMEOUT_S", 30)
    async with open_groups(tmp_path) as site, open_console(site.admin.name_servers[0]) as port:
        await site.run("wipeWritePerm -b b")

        assert "closed" in (await site.run("clusterList")).stdout.split()
        members = json.loads((await site.run("clusterList --json")).stdout)
        assert {"b"} == {member["brokerName"] for member in members if member["closed"]}
        assert REOPEN in (await site.run("health")).stdout
        report = json.loads((await site.run("health --json")).stdout)
        assert [False, True] == [group["closed"] for group in report["groups"]]
        assert REOPEN in (await Visitor(port).wait_for("/", "b Closed")).text
        assert "Closed" in (await Visitor(port).get("/consensus?broker=b")).text

        await site.run("addWritePerm -b b")
        for command in ("clusterList", "health"):
            assert "closed" not in (await site.run(command)).output.lower()


async def test_closing_names_the_ordered_topics_and_how_to_move_their_keys(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("Alone", "b", order=True)
        await site.create("Plain", "a", "b")
        await site.create("Orders", "a", "b", order=True)
        await site.wait_listed("Orders", "a:4;b:4")

        advice = (await site.run("wipeWritePerm -b b")).stderr

        assert "their sends now fail instead of moving" in advice
        assert advice.endswith("span b and other broker groups: Orders\n")
        command = advice.partition("run ")[2].partition("\n")[0].replace("TOPIC", "Orders")
        assert "is open with a:4\n" in (await site.run(f"{command} --route-wait 0")).stdout


async def test_no_topic_is_spread_to_a_closed_group(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.run("wipeWritePerm -b b")

        await site.run("spreadTopics --all")
        refused = await site.run("spreadTopics --all -b b", 1)

        assert "reopen it with addWritePerm -b b" in str(refused.exception)
        assert None is await site.config("b", "T")
