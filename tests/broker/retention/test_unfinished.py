"""Tests that unfinished messages outlive the log's limits."""

import pytest
from structlog.testing import capture_logs

from dledger_py.admin import Admin
from dledger_py.broker.admin.runtime_table import settings_report
from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.leadership import feature_levels
from dledger_py.broker.settings.apache import broker_conf
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state.adoption import Adoption
from dledger_py.broker.state.commands.jobs import MarkDeadLetters
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.tags import RecordTags
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.feature_level import UNFINISHED
from dledger_py.broker.state.group_tags import TagRow
from dledger_py.broker.state.recorded_settings import RecordedSettings
from dledger_py.broker.state.topics import pop_retry_topic
from dledger_py.client import ResponseError, connect
from dledger_py.embedded import open_cluster
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.pop import ChangeInvisibleTime
from dledger_py.remoting.commands.settings_text import encode_settings
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.settings import load, load_with_origins, print_config
from dledger_py.storage.files import RealFiles
from tests.broker.retention.backlogs import (
    abandon_a_job,
    archive_jobs,
    check_only_on_request,
    open_session,
    push_out,
)
from tests.broker.retention.sessions import Session
from tests.broker.running_brokers import brokers, dial
from tests.polling import wait_until


@pytest.fixture(autouse=True)
def checks_on_request(monkeypatch):
    check_only_on_request(monkeypatch)


async def change(session, **changes):
    await session.client.call(UpdateBrokerConfig(), encode_settings(changes))


async def discard(session, *ranges):
    mark = MarkDeadLetters(
        stamped_ms=1, topic="%DLQ%workers", queue_id=0, ranges=ranges, discard=True
    )
    await session.leader.broker.context.proposer.commit(mark)


async def test_by_default_a_long_outage_of_a_worker_loses_no_job():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await mq.create_topic("Unread")
        await mq.send("Unread", b"job", queue=0)
        await abandon_a_job(cluster, mq)
        state = (await cluster.group.wait_leader()).broker.context.state

        for _ in range(2):
            await cluster.clock.advance(days=30)

        assert list(state.archive.topics()) == ["Jobs"]
        assert state.first_readable_offset("Unread", 0) == state.queues.next_offset("Unread", 0) > 0
        async with mq.pop_consumer("workers", "Jobs") as messages:
            assert (await anext(messages)).body == b"job"


async def test_a_size_limit_deletes_old_jobs_only_once_it_is_reached():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await abandon_a_job(cluster, mq)
        state = (await cluster.group.wait_leader()).broker.context.state

        async def has_job_after_a_month(limit):
            admin = Admin(cluster.address)
            for group in await admin.broker_groups():
                body = encode_settings({"retentionBytes": limit})
                await admin.ask(group.broker_addrs[0], UpdateBrokerConfig(), body)
            await cluster.clock.advance(days=30)
            return state.first_readable_offset("Jobs", 0) < state.queues.next_offset("Jobs", 0)

        assert [await has_job_after_a_month("1GiB") for _ in range(2)] == [True, True]
        assert list(state.archive.topics()) == ["Jobs"]
        await mq.send("Other", bytes(2 << 20), queue=0)
        assert not await has_job_after_a_month("1MiB")


async def test_an_age_limit_deletes_kept_dead_letters_only_on_request_and_reports_them():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await mq.send("Jobs", b"job")
        async with mq.pop_consumer("workers", "Jobs", from_="first") as messages:
            (await anext(messages)).reject()
        for _ in range(2):
            await cluster.clock.advance(days=30)
        admin = Admin(cluster.address)

        async def change_all(**changes):
            for group in await admin.broker_groups():
                body = encode_settings(changes)
                await admin.ask(group.broker_addrs[0], UpdateBrokerConfig(), body)

        with pytest.raises(ResponseError, match="first set keepUnfinished"):
            await change_all(fileReservedTime="168")
        await change_all(fileReservedTime="168", keepUnfinished="false")
        await cluster.clock.advance(hours=1)

        texts = [event.text for event in await admin.events()]
        assert any("of %DLQ%workers that workers" in text for text in texts)


async def test_jobs_beyond_a_size_limit_are_not_copied(tmp_path):
    async with open_session(tmp_path, keep_unfinished="auto") as session:
        await archive_jobs(session, 1)

        assert await session.read("Jobs") == []
        assert session.state.archive.highest_id == (0, 0)


async def test_jobs_retries_and_dead_letters_stay_until_they_are_finished(tmp_path):
    async with open_session(tmp_path) as session:
        topics = "Jobs", "%RETRY%workers", "%DLQ%workers", "Unread"
        for topic in topics:
            await session.put_topic(topic)
            await session.send(topic, range(3))
        await session.commit("workers", "Jobs", 1)
        await push_out(session)
        await session.check()

        assert [await session.read(topic) for topic in topics] == [[1, 2], [0, 1, 2], [0, 1, 2], []]
        assert (await session.storage("Jobs", "+reserve.time=-1")).deleted_messages == 0
        assert (await session.storage("Jobs", "+reserve.bytes=1")).keeps_unfinished

        await session.commit("workers", "Jobs", 3)
        await session.commit("workers", "%RETRY%workers", 3)
        await session.check()

        assert list(session.state.archive.topics()) == ["%DLQ%workers"]

        for ranges, left in ((((0, 1), (2, 3)), [1, 2]), (((1, 2),), [])):
            await discard(session, *ranges)
            await session.check()
            assert await session.read("%DLQ%workers") == left
        assert session.losses() == []


async def test_an_age_limit_that_turns_it_off_is_reported_until_the_setting_is_written(tmp_path):
    async with brokers(tmp_path, 1, retention_hours=72) as group:
        with capture_logs() as events:
            await group.start()
            leader = await group.wait_leader()
        context = leader.broker.context
        assert "settings.keep_unfinished_off" in [event["event"] for event in events]
        assert "keep_unfinished is off" in settings_report(context)["settingsNotes"]

        async with dial(leader) as client:
            await change(Session(leader, client), keepUnfinished="false")
        assert settings_report(context)["settingsNotes"] == ""


async def test_turning_it_off_deletes_only_what_the_limits_do_not_allow(tmp_path):
    async with open_session(tmp_path) as session:
        await archive_jobs(session, 1)
        await change(session, keepUnfinished="false", retentionBytes="1GiB")
        await session.check()
        assert await session.read("Jobs") == [0, 1]

        await change(session, retentionBytes="")
        await session.check()
        assert await session.read("Jobs") == []


async def test_an_upgraded_group_keeps_its_behaviour_until_it_opts_in(tmp_path, monkeypatch):
    monkeypatch.setattr(feature_levels, "HIGHEST", UNFINISHED - 1)
    async with brokers(tmp_path, 1) as group:
        await group.start()
        leader = await group.wait_leader()
        context = leader.broker.context
        await group.wait_until(lambda: context.state.feature_level.has(UNFINISHED - 1))
        await context.proposer.commit(RaiseFeatureLevel(stamped_ms=1, level=UNFINISHED))
        assert not context.keeps_unfinished

        async with dial(leader) as client:
            await change(Session(leader, client), keepUnfinished="true")
        assert context.keeps_unfinished


@pytest.mark.parametrize(
    ("text", "changes", "is_new", "keeps"),
    [
        ("", {}, True, True),
        (print_config(load_with_origins(BrokerConfig)), {}, True, True),
        ("retention_bytes = 0", {"retention_hours": None}, True, True),
        ("", {}, False, False),
        ("retention_hours = 72", {}, True, False),
        ("retention_bytes = 1000000", {}, True, True),
        ("retention_bytes = 1000000", {}, False, False),
        ("", {"retention_hours": 72}, True, False),
        ("brokerName=broker-a\nbrokerIP1=127.0.0.1", {}, True, False),
        ("keep_unfinished = true", {"retention_hours": 24}, False, True),
        ("retention_hours = 24", {"keep_unfinished": 1}, False, True),
        ("retention_hours = 24\nkeep_unfinished = false", {}, True, False),
    ],
    ids=range(12),
)
def test_the_default_applies_to_a_new_group_without_a_written_limit(
    tmp_path, text, changes, is_new, keeps
):
    (path := tmp_path / "broker.conf").write_text(text)
    settings = LiveSettings(
        start=load(BrokerConfig, path, {}, [f"data_dir={tmp_path}"], broker_conf({})),
        files=RealFiles(),
        host=RealHost(),
        recorded=RecordedSettings(changes=changes),
        adoption=Adoption(founded_ms=1 if is_new else None),
    )
    assert settings.config.keep_unfinished is keeps
    is_implied = text == "retention_hours = 72" or changes == {"retention_hours": 72}
    assert bool(settings.unfinished_warning()) is is_implied


@pytest.mark.parametrize("keep_unfinished", [False, "auto"])
@pytest.mark.parametrize(("tags", "kept"), [("ab", [0, 1]), ("a", [])])
async def test_messages_that_wait_for_a_tag_in_force_outlast_the_size_limit(
    tmp_path, keep_unfinished, tags, kept
):
    async with open_session(tmp_path, keep_unfinished="auto") as session:
        broker = session.leader.broker.context
        if not keep_unfinished:
            await change(session, keepUnfinished="false")
        retries = pop_retry_topic("workers", "Jobs", session.state.feature_level)
        await broker.proposer.commit(EnsureTopics(stamped_ms=1, topics=(retries,)))
        rows = tuple(TagRow("workers", "Jobs", tag, broker.now_ms() + IN_FORCE_MS) for tag in tags)
        await broker.proposer.commit(RecordTags(stamped_ms=1, rows=rows))
        await session.send("Jobs", (0, 1))
        for ack in await session.pop("Jobs", 2):
            fields = {name: getattr(ack, name) for name in ("topic", "extra_info", "offset")}
            await session.client.call(
                ChangeInvisibleTime(
                    consumer_group="workers", queue_id=0, invisible_time=1, suspend=True, **fields
                )
            )
        await wait_until(lambda: session.state.queues.next_offset(retries.name, 0) == 2)
        for _ in range(2):
            await push_out(session)

        assert kept == await session.read(retries.name)
        preview = await session.storage("Jobs", "+reserve.bytes=1")
        assert bool(kept) == (retries.name in preview.deleted_retries)
