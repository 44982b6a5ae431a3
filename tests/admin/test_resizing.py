"""Tests that every tool warns before a change of a topic's queues moves keys."""

import json
from types import SimpleNamespace

import pytest

from dledger_py.admin import Admin, groups
from dledger_py.admin.queues import ordering, resizing
from dledger_py.admin.queues.key_moves import Backlog
from dledger_py.cli.terminal import confirmation
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.statistics import ClientConnection, ConsumerConnections, GroupList
from dledger_py.remoting.wire.codes import RequestCode
from tests.admin.broker_groups import open_groups
from tests.console.visitor import Visitor, open_console, preview


@pytest.fixture
def terminal(monkeypatch):
    stream = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(confirmation, "sys", SimpleNamespace(stdin=stream, stderr=stream))


async def send_keys(site, topic="T"):
    for number in range(12):
        await site.client.send(topic, b"x", group=f"key{number}")


async def move_of(site, topic="T"):
    perm = (await site.config("a", topic)).perm
    return await resizing.preview(site.admin, topic, {"a": {"writeQueueNums": 6, "perm": perm}})


async def test_each_command_asks_on_a_terminal_and_obeys_the_answer(tmp_path, terminal):
    (file := tmp_path / "file.json").write_text(
        json.dumps({"topicConfigTable": {"T": {"writeQueueNums": 2}}})
    )
    async with open_groups(tmp_path, b="Other") as site:
        await site.create("T", "a", "b")
        await send_keys(site)
        before = [await site.config(name, "T") for name in "ab"]

        for line, after in {
            "updateTopic -b {a} -t T -w 6": "a:6 + b:4 moves 80%",
            "updateTopic -b {a} -t T -p 4": "b:4 moves 50%",
            "updateTopicPerm -b {b} -t T -p 4": "a:4 moves 50%",
            "deleteTopic -c Other -t T": "a:4 moves 50%",
            f"import -c Other {file}": "a:4 + b:2 moves 75%",
        }.items():
            refused = await site.run(line, 1, text="n\n")
            assert f"from a:4 + b:4 to {after}" in refused.stderr
            assert "Make this change anyway?" in refused.stderr
            dry_run = await site.run(f"{line} --dry-run")
            assert (True, False) == (after in dry_run.stderr, "?" in dry_run.stderr)
            assert before == [await site.config(name, "T") for name in "ab"]

        await site.run("updateTopic -b {a} -t T -w 3", text="y\n")
        await site.run("updateTopicPerm -b {b} -t T -p 4 --force")
        assert 3 == (await site.config("a", "T")).write_queue_nums
        assert 4 == (await site.config("b", "T")).perm


async def test_a_script_needs_force_and_gets_the_warning_on_standard_error(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await send_keys(site)
        alias = site.addresses["b"].replace("127.0.0.1", "localhost")

        await site.run(f"updateTopic -b {alias} -t T -r 4 -w 4", 1)
        result = await site.run(f"updateTopic -b {alias} -t T -r 4 -w 4 --force")

        assert "from a:4 to a:4 + b:4 moves 50%" in result.stderr
        assert "its messages have message groups" in result.stderr
        assert result.stdout.splitlines() == [
            f"create topic to {alias} success.",
            "Created the new topic T: readQueueNums = 4; writeQueueNums = 4.",
        ]


async def test_nobody_is_asked_unless_order_may_matter(tmp_path, terminal):
    async with open_groups(tmp_path) as site:
        assert "" == (await site.run("updateTopic -t T -o true")).stderr
        assert "" == (await site.run("updateTopic -t T -w 4")).stderr  # It has no messages.
        await send_keys(site)
        for options in ("-r 9", "-w 4", "-p 4", "-p 6"):
            assert "" == (await site.run(f"updateTopic -t T {options}")).stderr

        await site.create("Plain", "a")
        await site.client.send("Plain", b"x")
        result = await site.run("updateTopic -b {a} -t Plain -w 2")
        assert result.stderr.endswith("a sample of the newest messages has no message groups.\n")


async def test_idempotency_keys_get_no_all_clear_for_a_move_between_groups(tmp_path, terminal):
    async with open_groups(tmp_path) as site:
        await site.wait_adopted()
        await site.create("T", "a")
        await site.client.send("T", b"x")
        # A sample without keys proves nothing about the other messages.
        assert "stored twice" in (await site.run("spreadTopics -t T --dry-run")).stderr

        await site.client.send("T", b"x", idempotency_key="order-1")
        assert "stored twice" not in (await site.run("updateTopic -b {a} -t T -w 6 -r 6")).stderr
        spread = await site.run("spreadTopics -t T", text="y\n")
        await site.wait_listed("T", "a:6;b:6")
        retired = await site.run("retireBrokerGroup -b b --route-wait 1s", 1, text="n\n")

        for result in (spread, retired):
            assert "messages have idempotency keys" in result.stderr
            assert "Make this change anyway?" in result.stderr


async def test_a_change_of_a_read_only_topic_is_compared_with_its_backlog(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", attributes="+cleanup.policy=COMPACTION")
        await site.client.send("T", b"x", keys="k")
        await site.run("updateTopicPerm -b {a} -t T -p 4")

        assert "compaction keeps two values" in str(await move_of(site))


async def test_ordered_and_stopped_groups_are_named_with_their_backlogs(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=1)
        await groups.update(site.admin, "flagged", {"consume_message_orderly": True})
        for _ in range(3):
            await site.client.send("T", b"x")
        client, options = site.client, {"from_": "first", "concurrency": 1}
        for name in ("stopped", "flagged"):
            async with client.consumer(name, "T", ordered=True, **options) as consumer:
                (await anext(consumer)).ack()
        async with (
            client.consumer("locks", "T", ordered=True, **options) as locks,
            client.pop_consumer("pops", "T", ordered=True, **options) as pops,
            client.pop_consumer("unordered", "T", **options) as unordered,
        ):
            for consumer in (locks, pops, unordered):
                await anext(consumer)

            move = await move_of(site)

        assert move.backlogs == (
            Backlog(group="flagged", messages=2),
            Backlog(group="locks", messages=3),
            Backlog(group="pops", messages=3),
            Backlog(group="stopped", messages=2, is_certain=False),
        )


@pytest.mark.parametrize(("report", "expected"), [("true", True), ("false", False), ("", None)])
async def test_the_consumers_of_another_kind_of_broker_are_asked(report, expected):
    consumer = ClientConnection(client_id="c", client_addr="", language="JAVA", version=1)
    bodies = {
        RequestCode.GET_CONSUMER_CONNECTION_LIST: encode_body(
            ConsumerConnections(connection_set=(consumer,))
        ),
        RequestCode.GET_CONSUMER_RUNNING_INFO: f'"PROP_CONSUMEORDERLY":"{report}"'.encode(),
    }

    async def ask(_address, request, _body, **_options):
        return SimpleNamespace(code=request.code not in bodies, body=bodies.get(request.code))

    requester = SimpleNamespace(_ask=ask)
    assert expected == await ordering.consumes_in_order(requester, "", "G", GroupList())


async def test_a_change_without_a_name_server_says_so_and_can_be_forced(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        site.admin = Admin(f"127.0.0.1:{site.groups['a'].ports.reserve_any()}")

        result = await site.run("updateTopic -b {a} -t T -w 2 --force")

        assert "may move its keys to other queues. Its current queues are unknown" in result.stderr


async def test_the_console_shows_the_same_warning(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.console.viewer.READ_TIMEOUT_S", 30)
    async with open_groups(tmp_path) as site, open_console(site.admin.name_servers[0]) as port:
        await site.create("T", "a")
        await send_keys(site)

        edit = await preview(Visitor(port), "/topic/settings", name="T", writeQueueNums="6")
        creation = await preview(Visitor(port), "/topic/create", name="T")

        assert str(await move_of(site)) in edit.text
        assert "from a:4 to a:4 + b:8 moves 67%" in creation.text


async def test_a_change_says_that_one_of_the_broker_groups_is_unreachable(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.create("OnlyB", "b")
        await site.stop("b")
        await site.wait_listed("T", "a:4;b:4")

        result = await site.run("updateTopic -b {a} -t T -w 6 -r 6", 1)

        assert "from a:4 + b:4 to a:6 + b:4" in result.stderr
        assert "backlog is unknown: broker group b is not registered" in result.stderr
        result = await site.run("updateTopic -b {a} -t OnlyB", 1)
        assert "queues are unknown: broker group b is not registered" in result.stderr
