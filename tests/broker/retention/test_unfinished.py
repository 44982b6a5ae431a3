"""Tests that unfinished messages outlive the log's limits."""

import pytest

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.settings.apache import broker_conf
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state.commands.jobs import MarkDeadLetters
from dledger_py.broker.state.commands.tags import RecordTags
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.group_tags import TagRow
from dledger_py.broker.state.recorded_settings import MemberFiles, RecordedSettings
from dledger_py.broker.state.topics import pop_retry_topic
from dledger_py.client import connect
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
        await abandon_a_job(cluster, mq)
        state = (await cluster.group.wait_leader()).broker.context.state

        for _ in range(2):
            await cluster.clock.advance(days=30)

        assert list(state.archive.topics()) == ["Jobs"]
        async with mq.pop_consumer("workers", "Jobs") as messages:
            assert (await anext(messages)).body == b"job"


@pytest.mark.parametrize("limit", [{"fileReservedTime": "168"}, {"retentionBytes": "1"}], ids=str)
async def test_a_written_limit_deletes_unfinished_work_only_on_request_and_reports_it(limit):
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await mq.send("Orders", b"order")
        async with mq.pop_consumer("billing", "Orders", from_="first") as messages:
            (await anext(messages)).reject()
        await abandon_a_job(cluster, mq)
        admin = Admin(cluster.address)

        async def losses_after_two_months(**changes):
            for group in await admin.broker_groups():
                body = encode_settings(changes)
                await ask(admin, group.broker_addrs[0], UpdateBrokerConfig(), body)
            for _ in range(2):
                await cluster.clock.advance(days=30)
            events = await admin.events()
            return sorted(event.text for event in events if "retention deleted" in event.text)

        assert await losses_after_two_months(**limit) == []
        assert await losses_after_two_months(keepUnfinished="false") == [
            "retention deleted 1 message of %DLQ%billing that billing had not consumed",
            "retention deleted 1 message of Jobs that workers had not consumed",
        ]


async def test_jobs_retries_and_dead_letters_stay_until_they_are_finished(tmp_path):
    async with open_session(tmp_path) as session:
        topics = "Jobs", "%RETRY%workers", "%DLQ%workers"
        for topic in topics:
            await session.put_topic(topic)
            await session.send(topic, range(3))
        await session.commit("workers", "Jobs", 1)
        await push_out(session)
        await session.check()

        assert [await session.read(topic) for topic in topics] == [[1, 2], [0, 1, 2], [0, 1, 2]]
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


async def test_turning_it_off_deletes_only_what_the_limits_do_not_allow(tmp_path):
    async with open_session(tmp_path) as session:
        await archive_jobs(session, 1)
        await change(session, keepUnfinished="false", retentionBytes="1GiB")
        await session.check()
        assert await session.read("Jobs") == [0, 1]

        await change(session, retentionBytes="")
        await session.check()
        assert await session.read("Jobs") == []


@pytest.mark.parametrize(
    ("text", "changes", "keeps"),
    [
        ("", {}, True),
        (print_config(load_with_origins(BrokerConfig)), {}, True),
        ("retention_hours = 168", {}, True),
        ("retention_bytes = 1000000", {}, True),
        ('retention_hours = 168\nkeep_unfinished = "auto"', {}, True),
        ("", {"retention_hours": 72}, True),
        ("brokerName=broker-a\nbrokerIP1=127.0.0.1\nfileReservedTime=48", {}, True),
        ("keep_unfinished = false", {}, False),
        ("keep_unfinished = false", {"keep_unfinished": 1}, True),
        ("", {"keep_unfinished": 0}, False),
    ],
    ids=range(10),
)
def test_only_the_setting_itself_turns_it_off(tmp_path, text, changes, keeps):
    settings = live_settings(tmp_path, text, RecordedSettings(changes=changes))
    assert settings.config.keep_unfinished is keeps
    assert settings.config.abandoned_after_s == 0


@pytest.mark.parametrize("recorded", [-1, 0])
def test_the_recorded_defaults_of_an_earlier_release_delete_nothing(tmp_path, recorded):
    old = MemberFiles("n1", (("abandoned_after_s", 604_800), ("keep_unfinished", recorded)), ())
    settings = live_settings(tmp_path, "", RecordedSettings(members={"n1": old}))
    assert (settings.config.keep_unfinished, settings.config.abandoned_after_s) == (True, 0)


def live_settings(tmp_path, text, recorded):
    (path := tmp_path / "broker.conf").write_text(text)
    start = load(BrokerConfig, path, {}, [f"data_dir={tmp_path}"], broker_conf({}))
    return LiveSettings(start=start, files=RealFiles(), host=RealHost(), recorded=recorded)


@pytest.mark.parametrize(("tags", "kept"), [("ab", [0, 1]), ("a", [])])
async def test_messages_that_wait_for_a_tag_in_force_outlast_the_size_limit(tmp_path, tags, kept):
    async with open_session(tmp_path) as session:
        broker = session.leader.broker.context
        await change(session, keepUnfinished="false")
        retries = pop_retry_topic("workers", "Jobs")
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
