"""Tests the methods of `Admin` for consumer groups, jobs, dead letters and retention."""

from datetime import UTC, datetime, timedelta
from itertools import count

import anyio
import pytest

from dledger_py.admin import Admin, GroupsMissing, NeedsForce, ResendCounts, UnknownName
from dledger_py.admin.definitions.retry_policies import format_policy
from dledger_py.admin.job_actions import JobGone
from dledger_py.client import connect
from dledger_py.embedded import Options, ThreadedCluster
from dledger_py.remoting.commands.message_states import MessageState
from tests.admin.broker_groups import open_groups
from tests.admin.shop import HOUR_S, Shop

NUMBERS = count()


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@pytest.fixture
async def shop(cluster):
    async with connect(cluster.address, timeout_s=30) as client:
        name = f"shop{next(NUMBERS)}"
        await client.create_topic(name, queues=1)
        yield Shop(cluster, Admin(cluster.address, 30), client, name)


async def listed(shop, state):
    return {job.preview: job.id for job in (await shop.admin.list_jobs(shop.name, state)).jobs}


async def with_backlog(shop):
    await shop.send("done")
    await shop.receive(1)
    await shop.send("a", "b")
    await shop.wait_for(ready=2)


async def with_dead_letters(shop):
    for body, task in [("a", "charge"), ("b", "charge"), ("c", "refund")]:
        await shop.send(body, tag=task)
    await shop.receive(3, lambda message: message.reject("broken"))
    await shop.wait_for(dead=3)
    return await listed(shop, "dead")


def test_no_public_method_sends_a_raw_request():
    methods = [getattr(Admin, name) for name in dir(Admin) if not name.startswith("_")]
    annotations = [str(getattr(method, "__annotations__", "")) for method in methods]

    assert not [text for text in annotations if "Request[" in text or "Connection]" in text]


async def test_an_update_of_a_consumer_group_keeps_the_omitted_settings(shop):
    admin, group = shop.admin, shop.name
    with pytest.raises(UnknownName):
        await admin.consumer_group_settings(group)

    await admin.update_consumer_group(group, retry_max_times=0, retry_policy=" 5s to 2h, factor 2")
    await admin.update_consumer_group(
        group, consume_enable=False, consume_broadcast_enable=False, consume_message_orderly=True
    )

    config = (await admin.consumer_group_settings(group))[0].config
    assert (0, "5s to 2h, factor 2") == (
        config.retry_max_times,
        format_policy(config.group_retry_policy),
    )
    assert not config.consume_enable
    assert not config.consume_broadcast_enable
    assert config.consume_message_orderly


@pytest.mark.parametrize(
    "options",
    [
        {"retry_policy": "soon"},
        {"attributes": "key=value"},
        {"retry_max_times": -1},
        {"attributes": {"a": "b"}},
        {"retry_policy": [1, 2]},
    ],
)
async def test_a_malformed_setting_creates_no_group(shop, options):
    with pytest.raises((ValueError, TypeError), match=r"soon|key=value|not -1"):
        await shop.admin.update_consumer_group(shop.name, **options)

    with pytest.raises(UnknownName):
        await shop.admin.consumer_group_settings(shop.name)


async def test_a_setting_that_strands_a_backlog_needs_force(shop):
    await with_backlog(shop)
    await shop.admin.update_topic(parent := f"{shop.name}-lite", attributes="+message.type=LITE")
    binding = f"+lite.bind.topic={parent}"

    with pytest.raises(NeedsForce):
        await shop.admin.update_consumer_group(shop.name, attributes=binding)
    await shop.admin.update_consumer_group(shop.name, attributes=binding, force=True)

    entry, *_ = await shop.admin.consumer_group_settings(shop.name)
    assert parent == entry.config.attributes["lite.bind.topic"]


async def test_deleting_a_group_with_a_backlog_needs_force(shop):
    await with_backlog(shop)

    with pytest.raises(NeedsForce, match="2 unfinished"):
        await shop.admin.delete_consumer_group(shop.name, clean=True)
    assert 2 == (await shop.admin.message_counts(shop.name)).total.ready

    assert await shop.admin.delete_consumer_group(shop.name, clean=True, force=True)
    assert () == await shop.admin.topic_readers(shop.name)
    assert () == await shop.admin.delete_consumer_group(shop.name)


async def test_only_a_reset_that_skips_messages_needs_force(shop):
    await with_backlog(shop)
    admin, names = shop.admin, (shop.name, shop.name)

    await admin.reset_offsets(*names, "first")
    await shop.wait_for(ready=3)
    for end in ("last", datetime.now(UTC) + timedelta(days=1)):
        with pytest.raises(NeedsForce):
            await admin.reset_offsets(*names, end)
    assert 3 == sum(new.offset for new in await admin.reset_offsets(*names, "last", force=True))
    await shop.wait_for()
    await admin.reset_offsets(*names, datetime(1960, 1, 1, tzinfo=UTC))
    await shop.wait_for(ready=3)


@pytest.mark.parametrize("to", ["end", 0, datetime.fromisoformat("2026-01-01")])
async def test_a_reset_rejects_an_unclear_target(shop, to):
    with pytest.raises(ValueError, match="with a time zone"):
        await shop.admin.reset_offsets(shop.name, shop.name, to)


async def test_a_reset_of_a_misspelt_group_is_refused(shop):
    with pytest.raises(UnknownName, match="unheard-of"):
        await shop.admin.reset_offsets("unheard-of", shop.name, "first", force=True)


async def test_a_job_can_be_inspected_run_and_cancelled(shop):
    admin = shop.admin
    for body in "ab":
        await shop.send(body, keys=[f"{shop.name}-{body}"])
    await shop.fail(2)
    ids = await listed(shop, "retrying")
    assert b"a" == (await admin.get_job(shop.name, ids["a"])).message.body
    (located,) = (await admin.locate_message(f"{shop.name}-a", topic=shop.name)).messages
    assert [MessageState.RETRYING] == [group.state for group in located.groups]

    await admin.cancel_job(shop.name, ids["a"])
    await admin.run_job(shop.name, ids["b"])

    await shop.wait_for(ready=1)
    assert ["b"] == await shop.receive(1)
    with pytest.raises(JobGone):
        await admin.run_job(shop.name, ids["a"])


async def test_a_purge_needs_force_unless_the_queue_is_empty(shop):
    await with_backlog(shop)
    await shop.send("later", delay=HOUR_S)
    admin, names = shop.admin, (shop.name, shop.name)

    with pytest.raises(NeedsForce, match="2 ready"):
        await admin.purge_queue(*names)
    assert 3 == (await admin.purge_queue(*names, scheduled=True, dry_run=True)).total
    assert 2 == (await admin.purge_queue(*names, force=True)).total

    await shop.wait_for(scheduled=1)
    assert 0 == (await admin.purge_queue(*names)).total


async def test_each_dead_letter_is_resent_once(shop):
    ids, admin, group = await with_dead_letters(shop), shop.admin, shop.name

    assert ResendCounts(sent=3) == await admin.resend_all_dead_letters(group, dry_run=True)
    assert ResendCounts(sent=1) == await admin.resend_dead_letter(group, ids["a"])
    assert ResendCounts(resent_before=1) == await admin.resend_dead_letter(group, ids["a"])
    of_task = await admin.resend_all_dead_letters(group, task="refund")
    assert ResendCounts(sent=1) == of_task  # It does not count those of other tasks.
    assert ResendCounts(sent=1, resent_before=2) == await admin.resend_all_dead_letters(group)

    await shop.wait_for(ready=3)
    assert ["a", "b", "c"] == await shop.receive(3)


async def test_dead_letters_can_be_resent_again_to_another_topic(shop):
    await with_dead_letters(shop)
    await shop.admin.resend_all_dead_letters(shop.name)
    resend = {"to": f"{shop.name}-repairs", "again": True}
    with pytest.raises(UnknownName, match="repairs"):
        await shop.admin.resend_all_dead_letters(shop.name, **resend)
    await shop.client.create_topic(resend["to"], queues=1)

    assert ResendCounts(sent=3) == await shop.admin.resend_all_dead_letters(shop.name, **resend)
    assert 3 == sum(queue.max_offset for queue in await shop.admin.topic_status(resend["to"]))


async def test_a_resend_names_what_does_not_exist(shop):
    ids = await with_dead_letters(shop)
    await shop.admin.discard_dead_letter(shop.name, ids["a"])
    await shop.send("later", delay=HOUR_S)

    with pytest.raises(UnknownName, match="has no dead letter"):
        await shop.admin.resend_dead_letter(shop.name, ids["a"])
    with pytest.raises(ValueError, match="is not a dead letter"):
        await shop.admin.resend_dead_letter(shop.name, (await listed(shop, "scheduled"))["later"])
    with pytest.raises(UnknownName, match="'unheard-of' does not exist"):
        await shop.admin.resend_all_dead_letters("unheard-of")


async def test_a_resend_does_not_omit_a_stopped_broker_group(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("%DLQ%billing", "a", "b", queues=1)
        await site.stop("b")

        with pytest.raises(GroupsMissing):
            await site.admin.resend_all_dead_letters("billing")


def test_a_resend_works_under_asyncio(cluster):
    async def main():
        async with connect(cluster.address, timeout_s=30) as client:
            await client.send("asyncio", "a")
            async with client.pop_consumer("asyncio", "asyncio") as consumer:
                (await anext(consumer)).reject("broken")
        return await Admin(cluster.address, 30).resend_all_dead_letters("asyncio")

    assert ResendCounts(sent=1) == anyio.run(main, backend="asyncio")


async def test_discarding_several_dead_letters_needs_force(shop):
    await with_dead_letters(shop)
    discard = shop.admin.discard_all_dead_letters

    with pytest.raises(NeedsForce, match="3 dead letters"):
        await discard(shop.name)
    assert 3 == (await discard(shop.name, dry_run=True)).dead
    assert 2 == (await discard(shop.name, task="charge", force=True)).dead

    assert ["c"] == list(await listed(shop, "dead"))
    assert 0 == (await discard(shop.name, task="charge")).dead


async def test_a_retention_rule_can_be_set_and_removed(shop):
    async def rules():
        return {entry.rule for entry in await shop.admin.topic_retention(shop.name)}

    await shop.admin.set_retention(shop.name, "30d, 10GiB")
    assert {10 << 30} == {rule.size_bytes for rule in await rules()}

    await shop.admin.set_retention(shop.name, None)
    assert {None} == await rules()
