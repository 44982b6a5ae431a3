"""Tests the command that adds topics to more broker groups."""

import json
from types import SimpleNamespace

import trio

from dledger_py.admin import groups
from dledger_py.admin.broker_groups.settings import update as update_settings
from dledger_py.admin.queues import spreading
from dledger_py.admin.requests.requester import ask
from dledger_py.client import connect
from dledger_py.remoting.commands.assignments import RequestMode, SetRequestMode
from dledger_py.remoting.commands.json_bodies import encode_body
from tests.admin.broker_groups import open_groups

ATTRIBUTES = "+message.type=FIFO,+reserve.time=48,+quota.messages.per.second=500"


async def subscribe(site, group, topic="T"):
    async with site.client.consumer(group, topic):
        pass


async def set_mode(site, name, group, mode):
    body = encode_body(RequestMode(topic="T", consumer_group=group, mode=mode))
    await ask(site.admin, site.addresses[name], SetRequestMode(), body)


async def receive(consumer, count):
    bodies = []
    with trio.fail_after(60):
        while len(bodies) < count:
            (message := await anext(consumer)).ack()
            bodies.append(message.body)
    return bodies


async def test_a_topic_is_spread_with_what_its_consumers_need(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=3, attributes=ATTRIBUTES)
        await site.create("%DLQ%billing", "a", queues=1, attributes="+reserve.time=900")
        await site.create("Other", "a")
        await groups.update(
            site.admin, "billing", {"retry_max_times": 5}, broker_address=site.addresses["a"]
        )
        await subscribe(site, "billing")
        await set_mode(site, "a", "billing", "POP")
        await site.client.send("T", b"x", group="key")

        planned = await site.run("spreadTopics -t T --dry-run --json")
        assert None is await site.config("b", "T")
        done = await site.run("spreadTopics -t T --json --force")

        document = json.loads(done.stdout)
        mode = {"brokerName": "b", "kind": "pop mode", "name": "T@billing"}
        assert mode in json.loads(planned.stdout)["added"]
        assert mode in document["added"]
        (move,) = document["keyMoves"]
        assert (0.5, {"billing": 1}) == (move["movedShare"], move["backlogs"])
        assert move["warning"] in done.stderr
        for topic in ("T", "%DLQ%billing"):
            assert await site.config("a", topic) == await site.config("b", topic)
        settings = await groups.settings(site.admin, "billing")
        assert [5, 5] == [entry.config.retry_max_times for entry in settings]
        assert "already have" in (await site.run("spreadTopics -t T")).stdout
        assert None is await site.config("b", "Other")
        await site.run("spreadTopics --all -b b")
        assert await site.config("a", "Other") == await site.config("b", "Other")


async def test_spreading_all_topics_moves_no_ordered_work_even_if_forced(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("Fifo", "a", attributes="+message.type=FIFO")
        for topic in ("Keyed", "Plain", "periodic-report"):
            await site.create(topic, "a")
        for topic, key in (("Fifo", None), ("Keyed", "key"), ("Plain", None)):
            await site.client.send(topic, b"x", group=key)

        result = await site.run("spreadTopics --all --force")

        assert await site.config("b", "Plain")
        for topic in ("Fifo", "Keyed", "periodic-report"):
            assert None is await site.config("b", topic)
            assert f"{topic} is skipped" in result.stderr
        assert "resizeTopic -t Fifo --add b\n" in result.stderr


async def test_a_periodic_job_without_stored_ticks_moves_only_with_confirmation(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("periodic-report", "a")

        for command in ("spreadTopics", "updateTopic -w 8 -r 8"):
            refused = await site.run(f"{command} -t periodic-report", 1)
            assert "It belongs to a periodic job" in refused.stderr
        await site.run("spreadTopics -t periodic-report --force")

        assert await site.config("b", "periodic-report")


async def test_what_a_broker_group_has_is_not_overwritten(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=8)
        await site.create("T", "b", queues=2, perm=4)
        await groups.update(site.admin, "billing", {})
        await set_mode(site, "a", "billing", "POP")
        await set_mode(site, "b", "billing", "PULL")

        assert "already have" in (await site.run("spreadTopics --all")).stdout
        for line, code, text in (
            ("", 2, "either -t or --all"),
            ("-t T -t Typo", 1, "no topic to spread named Typo"),
            ("-t T -b z", 1, "'z' is not registered"),
        ):
            result = await site.run(f"spreadTopics {line}", code)
            assert text in f"{result.stderr}{result.exception}"


async def test_consumers_receive_what_the_new_queues_stored_before_they_saw_them(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("dledger_py.client.consume.assignment.REBALANCE_INTERVAL_S", 0.1)
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=1)
        await subscribe(site, "stopped")
        async with site.client.consumer("running", "T") as running:
            await site.run("spreadTopics -t T")
            async with connect(site.admin.name_servers, timeout_s=30) as producer:
                receipts = [await producer.send("T", b"x") for _ in range(4)]
                assert {"a", "b"} == {receipt.broker for receipt in receipts}
                async with producer.consumer("stopped", "T") as restarted:
                    assert 4 == len(await receive(restarted, 4))
            routes = site.client._services.routes
            await routes.refresh("T", await routes.get("T"))  # as it does every 30 s
            assert 4 == len(await receive(running, 4))


async def test_sends_wait_for_broadcasting_consumers_even_after_an_interruption(
    tmp_path, monkeypatch
):
    async def interrupt(_seconds):
        scope.cancel()
        await trio.lowlevel.checkpoint()

    async def spread():
        await spreading.apply(site.admin, await spreading.plan(site.admin, None, **everywhere))

    everywhere = {"cluster": None, "broker_name": None}
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.create("Other", "a")
        async with site.client.consumer("caches", "T", broadcast=True):
            with monkeypatch.context() as patch, trio.CancelScope() as scope:
                patch.setattr(spreading, "anyio", SimpleNamespace(sleep=interrupt))
                await spread()
            config = await site.config("b", "T")
            assert (4, 0) == (config.read_queue_nums, config.write_queue_nums)
            assert 4 == (await site.config("b", "Other")).write_queue_nums

            monkeypatch.setattr(spreading, "NOTICE_S", 0)
            await spread()

        assert await site.config("a", "T") == await site.config("b", "T")


async def test_a_spread_names_a_broker_group_that_it_could_not_reach(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.stop("b")
        await site.wait_listed("T", "a:4;b:4")

        for options in ("--all", "-t T -b b"):
            result = await site.run(f"spreadTopics {options}", 3)
            assert "broker group b is not registered" in result.stderr


async def test_a_shorter_retention_is_reported_and_warned_about(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.create("U", "b")
        await site.wait_adopted()
        for name, changes in (
            ("a", {"fileReservedTime": "720"}),
            ("b", {"retentionBytes": "1GiB"}),
        ):
            await update_settings(site.admin, changes, broker_address=site.addresses[name])

        assert "fileReservedTime (a: 720, b: 72)" in (await site.run("health")).stdout
        warnings = (await site.run("spreadTopics -t T --dry-run")).stderr
        assert "b deletes messages sooner than a, because its fileReservedTime is 72" in warnings
        assert "retentionBytes is 1073741824 instead of 0" in warnings
        assert "sooner" not in (await site.run("spreadTopics -t U --dry-run")).stderr
