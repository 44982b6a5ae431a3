"""Tests how the command line and the console show a topic with many priority levels."""

import json
import re

import pytest
import trio
from click.testing import CliRunner

from dledger_py.admin.requests.requester import ask
from dledger_py.cli.main import cli
from dledger_py.client import connect
from dledger_py.remoting.commands.pop import FROM_FIRST
from tests.broker.pop.pop_harness import pop
from tests.console.scenes import open_orders
from tests.placement import create_in_one_group, first_group

pytestmark = pytest.mark.usefixtures("patient_console")


async def table(admin, line):
    """Return the lines of a command's standard output, without the broker's log."""
    words = [*line.split(), "-n", admin.name_servers[0]]
    result = await trio.to_thread.run_sync(CliRunner().invoke, cli.commands["admin"], words)
    assert 0 == result.exit_code, result.output
    return [line for line in result.stdout.splitlines() if not re.match(r"\[\w+ *\]", line)]


def last_cells(lines, start):
    return [line.split()[-1] for line in lines if line.startswith(start)]


async def test_only_levels_with_messages_are_listed_with_the_application_s_numbers():
    async with open_orders(one_group=True) as (visitor, admin):
        attributes = "+message.type=PRIORITY,+priority.lowest=-100"
        await create_in_one_group(admin.name_servers, "Jobs", 201, attributes)
        async with connect(admin.name_servers[0]) as client:
            for level in (95, 100, 100):
                await client.send("Jobs", b"x", priority=level)
        request = pop(topic="Jobs", consumer_group="billing", max_msg_nums=1, init_mode=FROM_FIRST)
        await ask(admin, await first_group(admin), request)

        status = await table(admin, "topicStatus -t Jobs")
        progress = await table(admin, "consumerProgress -g billing -t Jobs")
        preview = await table(admin, "skipAccumulatedMessage -g billing -t Jobs --dry-run")
        as_json = await table(admin, "consumerProgress -g billing -t Jobs --json")
        pages = [
            await visitor.get("/topic?name=Jobs"),
            await visitor.get("/group?name=billing"),
            await visitor.get("/group/reset?group=billing&topic=Jobs&to=end"),
        ]
        skipped = await table(admin, "skipAccumulatedMessage -g billing -t Jobs --force")

    assert ["-5", "0"] == last_cells(status, "broker") == last_cells(preview, "broker")
    assert ["-5", "0"] == last_cells(progress, "Jobs")[:2]
    assert len(progress) < 20
    assert len(skipped) < 5
    (document,) = json.loads("".join(as_json))
    assert 201 == len(document["queues"]) == len(document["priorities"])
    assert {"topic": "Jobs", "priority": 0, "diff": 2} in document["priorities"]
    for page in pages:
        assert ["-5", "0"] == re.findall(r"\(priority (-?\d+)\)", page.text)
