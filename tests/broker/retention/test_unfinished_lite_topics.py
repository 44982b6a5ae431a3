"""Tests that unconsumed lite messages outlive the log, and that nothing else stays with them."""

import shutil
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from attrs import define, evolve
from click.testing import CliRunner

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.archive import lite_release
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.pop.lite_cleanup import LiteCleanup
from dledger_py.broker.retention.copier import Copier
from dledger_py.broker.state.commands.lite import ResetLiteOffsets
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup, DeleteTopic
from dledger_py.broker.state.feature_level import LITE_ARCHIVE
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.archived_keys import ArchivedKeySearch
from dledger_py.broker.store.message_lookup import record_at
from dledger_py.broker.store.queue_files import DIRECTORY_NAME
from dledger_py.broker.store.stored_records import KeyQuery
from dledger_py.broker.table_places import table_place
from dledger_py.cli.log.backups import backup, restore
from dledger_py.cli.log.inspection import verify
from dledger_py.client import connect
from dledger_py.embedded import open_cluster
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import ChangeLiteSubscriptions
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.settings_text import encode_settings
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import decode_record
from tests.broker.pop.ordering_harness import (
    LITE_GROUP,
    PARENT,
    lite_ack,
    lite_change,
    lite_deliveries,
    lite_pop,
)
from tests.broker.retention.backlogs import check_only_on_request, push_out
from tests.broker.retention.sessions import LIMIT_BYTES, SEGMENT_BYTES, Session
from tests.broker.running_brokers import brokers, dial

REWRITE = Rewriter.run


@pytest.fixture(autouse=True)
def checks_on_request(monkeypatch):
    check_only_on_request(monkeypatch)
    monkeypatch.setattr(lite_release, "PAUSE_S_MAX", 0)


def binding(group, parent):
    return encode_body(GroupConfig(group_name=group, attributes={"+lite.bind.topic": parent}))


@define
class LiteSession(Session):
    @property
    def context(self):
        return self.leader.broker.context

    async def bind(self, group=LITE_GROUP):
        await self.client.call(CreateGroup(), binding(group, PARENT))

    async def send_lite(self, names, numbers):
        """Send each number to each lite topic. A name has one letter."""
        for number in numbers:
            for name in names:
                text = props.encode({props.LITE_TOPIC: name, props.KEYS: f"{name}{number}"})
                request = SendMessage(producer_group="p", topic=PARENT, queue_id=0, properties=text)
                await self.client.call(request, b"%d" % number)

    async def pop_lite(self, name, group=LITE_GROUP, count=32):
        await self.client.call(ChangeLiteSubscriptions(), lite_change(name, name, group=group))
        request = lite_pop(name, consumer_group=group, max_msg_num=count)
        frame = Frame(code=request.code, fields=schema.encode(request))
        return lite_deliveries(await self.client.call_frame(frame))

    async def consume(self, name, group=LITE_GROUP, count=32, pops=100):
        """Return the numbers of the remaining messages, which must equal their offsets."""
        numbers = []
        for _ in range(pops):
            if not (deliveries := await self.pop_lite(name, group, count)):
                break
            for delivery in deliveries:
                assert (delivery.name, delivery.offset) == (name, int(delivery.body))
                await self.client.call(evolve(lite_ack(delivery), consumer_group=group))
                numbers.append(delivery.offset)
        return numbers

    async def move(self, name, offset):
        offsets = ((name, offset),)
        await self.context.proposer.commit(
            ResetLiteOffsets(stamped_ms=1, group=LITE_GROUP, parent=PARENT, offsets=offsets)
        )

    async def tidy(self):
        """Release what is finished, and return the number of archived lite messages."""
        while await REWRITE(self.leader.broker.parts.retention.current.rewriter):
            pass
        await self.leader.broker.parts.lite_cleanup.current.expire_topics()
        return self.archived()

    def archived(self):
        return sum(chunk.messages for chunk in self.state.archive.of_topic(LITE_INDEX))


@asynccontextmanager
async def open_group(folder, size=1):
    async with brokers(folder, size, retention_bytes=LIMIT_BYTES, keep_unfinished=True) as group:
        group.ledger_settings["segment_size_bytes"] = SEGMENT_BYTES
        await group.start()
        yield group


@asynccontextmanager
async def session_with(group):
    leader = await group.wait_leader()
    await group.wait_until(lambda: leader.broker.context.state.feature_level.has(LITE_ARCHIVE))
    async with dial(leader) as client:
        session = LiteSession(leader, client)
        await session.put_topic(PARENT, "+message.type=LITE")
        yield session


@asynccontextmanager
async def open_session(folder):
    async with open_group(folder) as group, session_with(group) as session:
        await session.bind()
        yield session


async def holders_of(session):
    holdings = await session.leader.broker.parts.retention.current.holders.measure()
    return [(holder.topic, holder.groups) for holder in holdings.holders]


async def test_by_default_a_subscriber_that_is_away_for_days_loses_nothing():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await mq.create_topic("Sessions", message_type="LITE")
        admin = Admin(cluster.address)
        for group in await admin.broker_groups():
            await ask(admin, group.broker_addrs[0], CreateGroup(), binding("gateway", "Sessions"))
        for body in (b"first", b"second"):
            await mq.send("Sessions", body, lite_topic="alice")
            await cluster.clock.advance(days=4)
        await cluster.clock.advance(days=4)
        leader = await cluster.group.wait_leader()
        assert list(leader.broker.context.state.archive.topics()) == [LITE_INDEX]

        async with mq.lite_consumer("gateway", "Sessions", names=["alice"]) as messages:
            for body in (b"first", b"second"):
                message = await anext(messages)
                assert message.body == body
                message.ack()


async def test_only_unconsumed_messages_are_archived_and_they_arrive_in_order(tmp_path):
    async with open_session(tmp_path) as session:
        for first in (0, 50):
            await session.send_lite("ab", range(first, first + 50))
            await session.move("b", first + 50)
            await push_out(session)
        await session.send_lite("a", range(100, 140))

        assert await session.tidy() == 100
        assert session.state.lite_topics.get(PARENT, "b") is None
        assert await session.consume("a") == list(range(140))
        assert await session.tidy() == 0
        assert not session.losses()


async def test_a_message_waits_for_the_first_group_and_then_for_the_slowest(tmp_path):
    async with open_group(tmp_path) as group, session_with(group) as session:
        await session.send_lite("a", range(3))
        await push_out(session)
        assert await session.tidy() == 3

        await session.bind()
        await session.bind("slow")
        assert await session.consume("a") == [0, 1, 2]
        assert await session.tidy() == 3
        assert await session.consume("a", "slow") == [0, 1, 2]
        assert await session.tidy() == 0


async def test_an_abandoned_lite_topic_keeps_only_its_own_messages(tmp_path):
    async with open_session(tmp_path) as session:
        await session.send_lite("ab", range(2))
        await session.send_lite("b", range(2, 70))
        await push_out(session)
        await session.send_lite("b", range(70, 140))
        await push_out(session)
        await session.move("b", 139)

        assert await session.tidy() == 3
        assert not session.state.lite_topics.marks.bucket_numbers()
        await session.move("b", 0)
        assert await session.consume("b") == [139]
        assert await session.consume("a") == [0, 1]


async def test_a_message_in_flight_neither_holds_the_log_nor_is_lost(tmp_path):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(2))
        (delivery,) = await session.pop_lite("a", count=1)
        assert session.leader.broker.parts.retention.current._first_popped_lite_position() is None
        await push_out(session)

        assert await session.tidy() == 2
        await session.client.call(lite_ack(delivery))
        assert await session.consume("a") == [1]


async def test_a_rebuilt_index_still_leads_into_the_archive(tmp_path):
    async with open_group(tmp_path) as group:
        async with session_with(group) as session:
            await session.bind()
            await session.send_lite("ab", range(3))
            await session.flood()
            await session.send_lite("a", range(3, 6))  # The leader records this link.
            await session.check()
            await session.send_lite("b", range(3, 6))  # This message records its own link.
            await group.wait_until(lambda: session.context.ledger.first_position)
            assert await session.tidy() == 6
        member = session.leader
        await group.stop(member.node)
        shutil.rmtree(session.context.config.data_dir / DIRECTORY_NAME)
        await group.start()

        async with session_with(group) as session:
            await push_out(session)  # The rebuilt links are archived too.
            assert await session.tidy() == 12
            assert not session.state.lite_topics.marks.bucket_numbers()
            assert await session.consume("a") == await session.consume("b") == list(range(6))


async def test_a_new_leader_delivers_the_archived_messages(tmp_path):
    async with open_group(tmp_path, 3) as group:
        async with session_with(group) as session:
            await session.bind()
            await session.send_lite("a", range(3))
            await push_out(session)
            await session.send_lite("a", range(3, 6))
        await group.stop(session.leader.node)

        async with session_with(group) as session:
            assert await session.consume("a") == list(range(6))


async def test_a_restored_backup_has_the_archived_messages(tmp_path):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(3))
        await push_out(session)
        await session.send_lite("a", range(3, 6))
    original, copy = str(session.context.config.data_dir), str(tmp_path / "backup")
    for command, *arguments in (
        (backup, original, copy, "--whole-log"),
        (verify, copy),
        (restore, copy, str(tmp_path / "restored/n0"), "--member=n0", "--members=n0"),
    ):
        result = CliRunner().invoke(command, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output

    async with open_group(tmp_path / "restored") as group, session_with(group) as session:
        await session.send_lite("a", [6])
        assert await session.consume("a") == list(range(7))


async def test_an_unreadable_chunk_delays_only_its_own_messages(tmp_path, monkeypatch):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(3))
        await push_out(session)
        await session.send_lite("b", range(3))

        with monkeypatch.context() as patch:
            failure = Mock(side_effect=ArchiveUnavailable("the disk has failed"))
            patch.setattr(type(session.context.archive), "open", failure)
            assert await session.consume("b") == [0, 1, 2]
            await session.client.call(ChangeLiteSubscriptions(), lite_change("b", "a"))
            await session.send_lite("b", [3])
            assert [delivery.name for delivery in await session.pop_lite("b")] == ["b"]
            assert await session.tidy() == 3

        assert await session.consume("a") == [0, 1, 2]


async def test_a_rewind_during_a_trim_or_a_release_keeps_the_messages(tmp_path, monkeypatch):
    async with open_session(tmp_path) as session:

        def rewind_before(owner, name):
            original = getattr(owner, name)

            async def rewind_and_continue(*arguments):
                await session.move("a", 0)
                return await original(*arguments)

            monkeypatch.setattr(owner, name, rewind_and_continue)

        await session.send_lite("a", range(4))
        await session.move("a", 3)
        rewind_before(Copier, "copy")
        await push_out(session)
        assert session.archived() == 4

        await session.move("a", 3)
        rewind_before(Rewriter, "_store")
        assert await session.tidy() == 4
        assert await session.consume("a") == [0, 1, 2, 3]


async def test_an_ordinary_reader_keeps_the_parents_queues(tmp_path):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(4))
        await session.commit("audit", PARENT, 1)
        await session.move("a", 4)
        await push_out(session)

        assert await session.read(PARENT) == [1, 2, 3]
        assert await holders_of(session) == [(PARENT, ("audit",))]


@pytest.mark.parametrize("reader_offset", [None, 0])
async def test_an_archived_message_is_found_by_position_and_by_key(tmp_path, reader_offset):
    async with open_session(tmp_path) as session:
        broker = session.context
        await session.send_lite("ab", range(2))
        position = broker.queues.range(PARENT, 0, 3, 1).location()[0]
        if reader_offset is not None:
            await session.commit("audit", PARENT, reader_offset)
        await push_out(session)

        found = await record_at(broker.log_reader, broker.queues, broker.cold_reads, position)
        record = decode_record(found)
        assert record.queue_offset == (-1 if reader_offset is None else 3)
        assert table_place(broker, LITE_GROUP, record) == ((LITE_GROUP, f"%LMQ%${PARENT}$b", 1), 1)
        query = KeyQuery(topic=PARENT, key="b1", begin_ms=0, end_ms=2**62, unique=False)
        search = ArchivedKeySearch(broker, query)
        assert [await search.next_record() for _ in range(2)] == [found, None]


@pytest.mark.parametrize(
    "command",
    [
        DeleteTopic(stamped_ms=1, name=PARENT),
        DeleteGroup(stamped_ms=1, name=LITE_GROUP, clean_offsets=True),
    ],
)
async def test_deleting_the_parent_or_its_last_group_releases_the_messages(tmp_path, command):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(3))
        await push_out(session)
        assert await holders_of(session) == [(PARENT, (LITE_GROUP,))]

        await session.context.proposer.commit(command)
        await session.put_topic(PARENT, "+message.type=LITE")
        await session.send_lite("a", [3])
        await push_out(session)

        assert await session.tidy() == 1


async def test_an_expiration_deletes_archived_messages_and_reports_them(tmp_path, monkeypatch):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(3))
        await session.move("a", 1)
        await push_out(session)
        monkeypatch.setattr(LiteCleanup, "_idle_cutoff_ms", lambda _cleanup, _parent: 2**62)

        await session.tidy()

        assert await session.tidy() == 0
        assert session.losses() == [
            f"retention deleted 2 messages of {PARENT} that {LITE_GROUP} had not consumed"
        ]


async def test_without_keep_unfinished_the_limits_apply_and_losses_are_reported(tmp_path):
    async with open_session(tmp_path) as session:
        await session.send_lite("a", range(3))
        await push_out(session)
        await session.send_lite("a", range(3, 5))
        await session.client.call(
            UpdateBrokerConfig(), encode_settings({"keepUnfinished": "false"})
        )

        await push_out(session)

        assert session.archived() == 0
        assert sorted(text.split()[2] for text in session.losses()) == ["2", "3"]
        assert await session.consume("a") == []
