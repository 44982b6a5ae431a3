"""Tests that the log is trimmed while topics change and uploads fail, and that no work is lost."""

from itertools import count
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from chaos.doubles.memory_store import Fault
from dledger_py.archive.folder import ArchiveFolder
from dledger_py.broker.archive.archive import MemberArchive
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.retention import archiver
from dledger_py.broker.retention.copier import Copier
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic
from dledger_py.broker.state.commands.trims import TrimMessages
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.pop import PopMessage
from tests.broker.archive.bucket_broker import FOREVER, UNTIL_CONSUMED, open_bucket_broker


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    """A broker whose topic `Kept` has the messages a, b and c, and keeps them forever."""
    async with open_bucket_broker(tmp_path, monkeypatch) as broker:
        await broker.put_topic("Kept", FOREVER)
        await broker.send("Kept", "abc")
        yield broker


def before_each(monkeypatch, owner, method, action, when=lambda *arguments: True):
    """Run `action` with the numbers 1, 2, … before the calls of a method."""
    original, numbers = getattr(owner, method), count(1)

    async def act_and_call(self, *arguments, **options):
        if when(*arguments):
            await action(next(numbers))
        return await original(self, *arguments, **options)

    monkeypatch.setattr(owner, method, act_and_call)


def during_uploads(monkeypatch, action):
    before_each(monkeypatch, MemberArchive, "store_all", action)


def during_replication(monkeypatch, action):
    """Commit a change after the leader has checked a trim, and before the trim is applied."""
    before_each(monkeypatch, Proposer, "commit", action, lambda c: isinstance(c, TrimMessages))


@pytest.mark.parametrize("moment", [during_uploads, during_replication])
async def test_new_topics_with_rules_do_not_repeat_an_upload(broker, monkeypatch, moment):
    moment(monkeypatch, lambda number: broker.put_topic(f"New{number}", FOREVER))

    assert await broker.push_out()
    assert ({"Kept": 1}, "abc") == (broker.bucket.uploads, await broker.read("Kept"))


@pytest.mark.parametrize("moment", [during_uploads, during_replication])
@pytest.mark.parametrize("change", ["rule", "reset", "commit"])
async def test_a_topic_that_keeps_changing_is_copied_whole(broker, monkeypatch, moment, change):
    await broker.put_topic("Jobs", UNTIL_CONSUMED)
    await broker.send("Jobs", "0123456789")
    await broker.commit("Jobs", 9)

    async def act(number):
        offset = max(0, 9 - number)
        if change == "rule":
            await broker.put_topic("Jobs", f"reserve.time={24 + number}")
        elif change == "commit":
            await broker.commit("Jobs", offset)
        else:
            reset = ResetOffsets(stamped_ms=1, group="workers", topic="Jobs", queues=((0, offset),))
            await broker.context.proposer.commit(reset)

    moment(monkeypatch, act)

    assert await broker.push_out()
    assert {"Kept": 1, "Jobs": 2} == broker.bucket.uploads
    assert "0123456789" == await broker.read("Jobs")


async def test_a_rule_that_arrives_with_a_trim_keeps_the_messages_and_retries(broker, monkeypatch):
    await broker.put_topic("Jobs")
    await broker.commit("Jobs", 0)
    for topic in ("Jobs", "%RETRY%workers"):
        await broker.send(topic, "xy")
    during_replication(monkeypatch, lambda _number: broker.put_topic("Jobs", FOREVER))

    assert await broker.push_out()
    assert ("xy", "xy") == (await broker.read("Jobs"), await broker.read("%RETRY%workers"))
    assert 1 == broker.bucket.uploads["Kept"]


async def test_pops_in_one_queue_after_another_do_not_starve_a_trim(broker, monkeypatch):
    await broker.put_topic("Jobs")
    await broker.commit("Jobs", 0)
    for queue_id in range(8):
        await broker.send("Jobs", "xy", queue_id)

    async def pop(number):
        source = {"consumer_group": "workers", "topic": "Jobs", "queue_id": number % 8}
        request = PopMessage(**source, max_msg_nums=1, invisible_time=600_000, poll_time=0)
        await broker.client.call(request, accept=range(300))

    during_replication(monkeypatch, pop)

    assert await broker.push_out()
    assert (await broker.read("Jobs", 1)).startswith("x")
    assert {"Kept": 1} == broker.bucket.uploads


@pytest.mark.parametrize("moment", ["copy", "upload"])
async def test_topics_that_are_re_created_do_not_starve_a_trim(broker, monkeypatch, moment):
    for number in range(1, 7):
        await broker.put_topic(f"Short{number}", FOREVER)
        await broker.send(f"Short{number}", "o")

    async def re_create(number):
        await broker.context.proposer.commit(DeleteTopic(stamped_ms=1, name=f"Short{number}"))
        await broker.put_topic(f"Short{number}", FOREVER)
        await broker.send(f"Short{number}", "n")

    method = (Copier, "copy") if moment == "copy" else (MemberArchive, "store_all")
    before_each(monkeypatch, *method, re_create)

    assert await broker.push_out()
    assert ("abc", "n") == (await broker.read("Kept"), await broker.read("Short1"))
    assert {1} == set(broker.bucket.uploads.values())


async def test_a_change_in_one_topic_does_not_delay_the_expiry_of_another(broker, monkeypatch):
    for topic in "AB":
        await broker.put_topic(topic, "reserve.bytes=1000")
        await broker.send(topic, "xyz", size=1000)
    during_replication(monkeypatch, lambda number: broker.put_topic("A", f"reserve.time={number}"))

    await broker.retention.check()

    assert ("xyz", "z") == (await broker.read("A"), await broker.read("B"))


async def test_expiry_continues_between_the_steps_of_a_long_trim(broker, monkeypatch):
    monkeypatch.setattr(archiver, "STEP_BYTES_MAX", 100)
    await broker.flood()
    await broker.put_topic("Small", FOREVER)
    await broker.send("Small", "xyz", size=1000)
    rule = "reserve.mode=limits reserve.bytes=1000"
    during_uploads(monkeypatch, lambda _number: broker.put_topic("Small", rule))

    assert await broker.retention.check()
    assert "z" == await broker.read("Small")


async def test_one_failed_upload_is_repeated_without_the_others(broker):
    for topic in "ABCDEFGH":
        await broker.put_topic(topic, FOREVER)
        await broker.send(topic, "x")
    await broker.context.archive.claims.writer()  # The first write of a term is the claim.
    broker.bucket.fail_next("put", Fault.RESPONSE_LOST)

    assert await broker.push_out()
    assert [1] * 8 + [2] == sorted(broker.bucket.uploads.values())


@pytest.mark.parametrize("failing", ["A", "Z"])
async def test_the_other_chunks_are_kept_while_one_upload_always_fails(broker, failing):
    for topic in "ABCDEFGZ":
        await broker.put_topic(topic, FOREVER)
        await broker.send(topic, "x")
    broker.bucket.rejects = lambda summary: summary.topic == failing

    for _check in range(3):
        assert not await broker.push_out()
    assert "rejected" in broker.context.archive.health.trimming_delay
    assert {"Kept", *"ABCDEFGZ"} - {failing} == set(broker.state.archive.topics())
    assert 0 == broker.state.queues.min_offset("Clicks", 0)

    broker.bucket.rejects = lambda summary: False
    assert await broker.push_out()
    assert "x" == await broker.read(failing)
    del broker.bucket.uploads[failing]
    assert {1} == set(broker.bucket.uploads.values())


async def test_a_chunk_that_is_too_large_for_the_bucket_is_split(broker, monkeypatch):
    monkeypatch.setattr(archiver, "STEP_BYTES_MAX", 64_000)
    await broker.send("Kept", "0123456789", size=4000)
    broker.bucket.rejects = lambda summary: summary.size_bytes > 20_000

    assert any([await broker.push_out() for _check in range(3)])
    assert "abc0123456789" == await broker.read("Kept")


async def test_nothing_is_uploaded_while_the_leaders_disk_fails(broker, monkeypatch):
    monkeypatch.setattr(ArchiveFolder, "write", Mock(side_effect=OSError("the disk is full")))
    await broker.flood()

    assert await broker.retention.check() is None
    assert not broker.bucket.uploads


async def test_a_deletion_is_logged_even_if_the_leader_never_learns_the_outcome(
    broker, monkeypatch
):
    async def lose_leadership(_number):
        raise LedgerError("the outcome is unknown")

    await broker.put_topic("Plain")
    await broker.send("Plain", "xyz")
    await broker.commit("Plain", 1)
    during_replication(monkeypatch, lose_leadership)

    with capture_logs() as lines:
        assert not await broker.push_out()

    announced = [line for line in lines if line["event"] == "retention.deleting_unread"]
    assert [("Plain", "workers", 2)] == [
        (line["topic"], line["group"], line["count_max"]) for line in announced
    ]
