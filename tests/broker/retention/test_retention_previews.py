"""A preview counts everything that a change of retention rules deletes, including retries."""

import json
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from unittest.mock import AsyncMock

import pytest
import structlog
import trio
from attrs import define
from click.testing import CliRunner

from dledger_py.admin import Admin, groups, retention
from dledger_py.admin.definitions import definition_files, definitions
from dledger_py.admin.definitions.units import format_retention, parse_retention
from dledger_py.broker.app import Broker
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.retention import retention as trimming
from dledger_py.broker.retention import sizes
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.names import retry_topic_name
from dledger_py.cli.admin.topics import update_topic
from dledger_py.cli.definitions import import_definitions
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection, open_connection
from dledger_py.embedded import Cluster, Options, open_cluster
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.pop import PopMessage
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records
from tests.broker.running_brokers import pull, send
from tests.console.visitor import Visitor, open_console

LIMITS = {"retention_bytes": 60_000, "keep_unfinished": False, "ledger.segment_size_bytes": 30_000}
RULES = ("default", "forever", "7d", "1KiB", "4KiB", "consumed, 7d", "consumed, 2KiB")
RETRIES = retry_topic_name("billing")


@pytest.fixture(autouse=True)
def checks_only_on_request(monkeypatch):
    monkeypatch.setattr(trimming, "CHECK_INTERVAL_S", 1e9)
    monkeypatch.setattr(trimming.Retention, "watch_size", lambda self: None)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(Rewriter, "run", AsyncMock(return_value=False))
    with structlog.testing.capture_logs():
        yield


@define
class Site:
    """An embedded cluster, and shortcuts to its only broker."""

    cluster: Cluster
    admin: Admin
    broker: Broker
    connection: Connection

    @property
    def state(self):
        return self.broker.context.state

    async def create(self, topic, rule="default", attributes=""):
        changes = retention.changes_between({}, retention.with_rule({}, parse_retention(rule)))
        await self.admin.update_topic(
            topic, read_queues=1, write_queues=1, attributes=changes or attributes
        )

    async def send(self, topic, count):
        for _ in range(count):
            await send(self.connection, topic, bytes(400))

    async def abandon(self, topic, count):
        """Pop messages without acknowledging them, so that they move to a pop retry topic."""
        source = {"consumer_group": "workers", "topic": topic, "queue_id": 0}
        request = PopMessage(**source, max_msg_nums=count, invisible_time=10_000, poll_time=0)
        await self.connection.call(request, accept=(0, ResponseCode.POLLING_TIMEOUT))
        await self.cluster.clock.advance(minutes=1, patience_s=0)

    async def commit(self, group, topic, offset):
        await groups.update(self.admin, group, {})
        command = CommitOffsets(stamped_ms=1, commits=((group, topic, 0, offset),))
        await self.broker.context.proposer.commit(command)

    async def archive(self):
        """Trim all earlier messages from the log."""
        position = self.broker.context.ledger.committed_position
        for _ in range(6):
            await send(self.connection, "Clicks", bytes(20_000))
        assert position <= (await self.broker.parts.retention.current.check()).position

    async def readable(self):
        """Apply the rules, and return the topic and the offset of each readable message."""
        await self.broker.parts.retention.current.check()
        found = set()
        for topic in set(self.state.queues.by_topic) - {"Clicks"}:
            offset = self.state.first_readable_offset(topic, 0)
            while offset < self.state.queues.next_offset(topic, 0):
                reply = await pull(self.connection, topic, offset)
                found.update((topic, record.queue_offset) for record in decode_records(reply.body))
                assert reply.header.next_begin_offset > offset, (topic, reply)
                offset = reply.header.next_begin_offset
        return found

    def reported(self):
        """Return the losses that the broker has reported for each consumer group."""
        losses = Counter()
        for event in self.broker.monitor.events.all():
            if event.key == "retention.deleted_unread":
                losses[event.subject] += int(event.text.split()[2])
        return losses

    async def invoke(self, command, *arguments, text=None):
        arguments = [*arguments, "-n", self.admin.name_servers[0]]
        return await trio.to_thread.run_sync(partial(CliRunner().invoke, command, arguments, text))


@asynccontextmanager
async def open_site():
    async with open_cluster(Options(settings=LIMITS)) as cluster:
        broker = await cluster.clock.wait_arrived()
        async with open_connection(*broker.context.server.addresses[0]) as connection:
            yield Site(cluster, Admin(cluster.address, 30), broker, connection)


@asynccontextmanager
async def open_retries(*topics):
    """Yield a site whose only messages are ten archived retries of a group that reads `topics`."""
    async with open_site() as site:
        for topic in topics:
            await site.create(topic, "forever")
            await site.commit("billing", topic, 0)
        await site.send(RETRIES, 10)
        await site.archive()
        yield site


def file_with(rules):
    table = {
        topic: {"attributes": (parse_retention(rule) or retention.RetentionRule()).attributes()}
        for topic, rule in rules.items()
    }
    return json.dumps({"topicConfigTable": table})


async def test_every_tool_counts_the_retries_that_removing_a_rule_deletes():
    async with open_retries("Orders") as site, open_console(site.admin.name_servers[0]) as port:
        with pytest.raises(retention.WouldDelete, match=r"10 messages .*, including 10 retries"):
            await retention.set_rule(site.admin, "Orders", None)
        (shortening,) = await retention.preview_rule(site.admin, "Orders", None)
        assert {"billing": 10} == shortening.unread

        update = await site.invoke(update_topic, "-t", "Orders", "--retention=default")
        assert (1, True) == (update.exit_code, str(shortening) in update.output)
        text = file_with({"Orders": "default"})
        dry_run = await site.invoke(import_definitions, "-", "--dry-run", text=text)
        assert str(shortening) in dry_run.output
        assert (
            "lose 10 archived messages"
            in (await Visitor(port).get("/topic/delete?name=Orders")).text
        )
        assert 10 == len(await site.readable())

        await retention.set_rule(site.admin, "Orders", None, force=True)
        assert not await site.readable()


async def test_retries_that_two_rules_keep_are_counted_once_if_an_import_removes_both():
    async with open_retries("Orders", "Refunds") as site:
        (alone,) = await retention.preview_rule(site.admin, "Orders", None)
        wanted = definition_files.from_text(file_with({"Orders": "default", "Refunds": "default"}))
        both = await retention.preview_plan(site.admin, await definitions.plan(site.admin, wanted))
        assert [0, 10, 0] == [item.messages for item in (alone, *both)]


async def test_an_import_that_moves_a_rule_to_another_topic_keeps_the_retries(monkeypatch):
    async with open_retries("Orders", "Refunds") as site:
        await retention.set_rule(site.admin, "Refunds", None)
        put_topics = definitions._put_topics

        async def put_and_check(*arguments):
            await put_topics(*arguments)
            assert 10 == len(await site.readable())

        monkeypatch.setattr(definitions, "BATCH_SIZE", 1)
        monkeypatch.setattr(definitions, "_put_topics", put_and_check)
        text = file_with({"Orders": "default", "Refunds": "forever"})
        plan = await definitions.plan(site.admin, definition_files.from_text(text))
        assert [0] == [item.messages for item in await retention.preview_plan(site.admin, plan)]
        await definitions.apply(site.admin, plan)


async def test_retries_that_lose_their_rule_with_its_topic_are_reported():
    async with open_retries("Orders") as site:
        await site.admin.delete_topic("Orders")
        assert (set(), {"billing": 10}) == (await site.readable(), site.reported())


async def test_compaction_cannot_delete_from_an_existing_topic_without_a_preview():
    async with open_retries("Orders") as site:
        with pytest.raises(ResponseError, match="cannot change attribute"):
            await retention.set_rule(site.admin, "Orders", retention.RetentionRule(compacted=True))


async def test_messages_are_counted_exactly_in_a_chunk_with_gaps(monkeypatch):
    async with open_site() as site:
        await site.create("Orders")
        await site.send("Orders", 20)
        pending = lambda _state, topic, *_: [(0, 4), (19, 20)] * (topic == "Orders")  # noqa: E731
        monkeypatch.setattr("dledger_py.broker.state.needs.pending_ranges", pending)
        await site.archive()
        count = partial(sizes.stored_messages, site.broker.context, "Orders", 0)
        assert [3, 1, 0, 5] == [*map(count, [(0, 3), (3, 19), (4, 19), (0, 20)])]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(4))
async def test_a_preview_matches_what_the_change_deletes(seed):
    print("seed", seed)
    random, topics = Random(seed), ("A", "B", "C")
    async with open_site() as site:
        filled = list(topics)
        for topic in topics:
            await site.create(topic, "forever")
        for group in ("billing", "shipping"):
            read = random.sample(topics, random.randint(1, 3))
            filled += [retry_topic_name(group)]
            for topic in read:
                await site.commit(group, topic, 0)
        for _ in range(5):
            for is_archived in (True, random.random() < 0.5):
                for topic in filled:
                    await site.send(topic, random.randint(0, 4))
                await site.abandon(random.choice(topics), random.randint(1, 4))
                if is_archived:
                    await site.archive()
            for topic in filled:
                for group in sorted(set(site.state.offsets.groups_of(topic)) - {"workers"}):
                    end = site.state.queues.next_offset(topic, 0)
                    await site.commit(group, topic, random.randint(0, end))
            before, reported = await site.readable(), site.reported()
            rules = {
                topic: random.choice(RULES) for topic in random.sample(topics, random.randint(1, 3))
            }
            plan = await definitions.plan(site.admin, definition_files.from_text(file_with(rules)))

            shortenings = await retention.preview_plan(site.admin, plan)
            await definitions.apply(site.admin, plan)

            deleted = [topic for topic, _offset in before - await site.readable()]
            assert len(deleted) == sum(item.messages for item in shortenings)
            assert sum(t not in topics for t in deleted) == sum(
                item.retries for item in shortenings
            )
            unread = sum((Counter(item.unread) for item in shortenings), Counter())
            assert site.reported() - reported == unread


async def test_an_export_restores_every_rule_in_an_empty_cluster():
    rules = {"Orders": "until consumed, 14d", "%DLQ%billing": "30d", "%DLQ%gone": "forever"}
    async with open_site() as site:
        await groups.update(site.admin, "billing", {})
        for topic, rule in (rules | {"%DLQ%plain": "default"}).items():
            await site.create(topic, rule)
        await site.create("State", attributes="+cleanup.policy=COMPACTION")
        for topic in set(site.state.topics.names()) - {"State", "%DLQ%plain", *rules}:
            with pytest.raises(ResponseError):  # No topic that an export omits can have a rule.
                await site.create(topic, "30d")
        exported = await definitions.read_cluster(site.admin)
    assert {"State", *rules} == set(exported.topics)

    async with open_site() as site:
        assert 0 == (await site.invoke(import_definitions, "-", text=exported.as_text())).exit_code
        restored = {k: format_retention(v) for k, v in site.state.retention_rules().items()}
        assert rules | {"State": "compacted"} == restored


@pytest.mark.parametrize("rules", [("30d", "default"), ("default", "30d"), ("30d", "7d")])
async def test_an_export_prefers_the_rule_of_the_broker_group_that_keeps_more(monkeypatch, rules):
    def tables(rule):
        attributes = retention.with_rule({}, parse_retention(rule))
        topics = {"Orders": {**definition_files.TOPIC.example, "attributes": attributes}}
        return definitions._Tables(topics=topics, groups={}, system_topics=frozenset())

    by_address = dict(enumerate(map(tables, rules)))
    monkeypatch.setattr(definitions, "_read_tables", AsyncMock(return_value=by_address))
    exported = await definitions.read_cluster(None)
    assert {"reserve.time": "720"} == exported.topics["Orders"]["attributes"]
