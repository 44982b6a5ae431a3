"""Tests that this version reads all data that a release stored before it was killed or stopped."""

import json
import tarfile
import time
from pathlib import Path

import pytest
import trio

from chaos.nemesis.server import MODULES, set_clock
from dledger_py.admin import PolicyEntry, User
from dledger_py.admin.groups import settings as group_settings
from dledger_py.admin.requests.requester import ask
from dledger_py.admin.sites.export_files import read_export
from dledger_py.admin.sites.site_export import export_site
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.snapshot import restore_snapshot
from dledger_py.client import AccessDenied, SendRefused, TransactionState, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN
from dledger_py.storage.snapshot_format import HEADER_BLOCK_BYTES
from tests.e2e.commands import dledger
from tests.e2e.feature_levels import wait_level
from tests.released import level_4, level_6, level_7, level_8, level_10
from tests.released.make_data import KEY_FILE, POPPED_PAIRS, access_settings, keys_of
from tests.released.ordered_pops import BODIES, pop_one

pytestmark = pytest.mark.e2e

DEADLINE_S = 120
HERE = Path(__file__).parent
ARCHIVES = sorted(HERE.glob("*.tar.xz"))
BACKUPS = sorted(HERE.glob("backups/*.tar.xz"))
"""Each has the release's own `dledger log backup` of the member n1 in its stopped data set. That of
0.5.0 has a whole log, and that of 0.8.0 has a trimmed log and chunks of the archive.
"""
AS_OLD_AS_IT_IS = {
    "retention_hours": "0",
    "transaction_hours_max": "1000000",
    "transaction_check_max": "1000",
    "transaction_check_interval_ms": "500",  # The first check may precede the producer.
}


def release_of(archive):
    return archive.name.removesuffix(".tar.xz")


def archives_since(*version):
    return [path for path in ARCHIVES if (*map(int, path.name.split(".")[:2]),) >= version]


async def read(mq, group, topic, count):
    """Consume, acknowledge and return the first messages for this consumer group."""
    found = []
    async with mq.consumer(group, topic, from_="first") as messages:
        while len(found) < count:
            message = await anext(messages)
            message.ack()
            found.append(message)
    return found


async def read_all(mq, topic):
    """Return all messages in a topic, queue by queue."""
    found = []
    for queue in await mq.queues(topic):
        offset = await mq.min_offset(topic, queue.queue_id)
        end = await mq.max_offset(topic, queue.queue_id)
        while offset < end:
            pulled = await mq.pull(topic, queue.queue_id, offset)
            found += pulled.messages
            offset = pulled.next_offset
    return found


async def read_popped(mq, group, topic, count):
    """Pop, acknowledge and return the first messages for this consumer group."""
    found = []
    async with mq.pop_consumer(group, topic, invisible_s=60) as messages:
        while len(found) < count:
            message = await anext(messages)
            message.ack()
            found.append(message)
    return found


def bodies(messages):
    return sorted(message.body for message in messages)


async def check_users(cluster):
    """Check that users, their secrets and their policies are listed and enforced."""
    admin, address = cluster.admin(), cluster.namesrv_address
    assert [
        User(name="former", enabled=False),
        User(name="reader"),
        User(name="root", super_user=True),
    ] == list(await admin.users())
    assert [
        PolicyEntry(user="former", default=True, resource="Topic:*", actions=("Get",)),
        PolicyEntry(user="reader", resource="Group:*", actions=("Sub", "Get")),
        PolicyEntry(user="reader", resource="Topic:Kept*", actions=("Sub", "Get")),
        PolicyEntry(
            user="reader",
            resource="Topic:KeptBatch",
            actions=("All",),
            allows=False,
            source_ips=("127.0.0.0/8",),
        ),
    ] == list(await admin.policies())
    async with connect(address, timeout_s=30, **keys_of("reader")) as mq:
        assert (await mq.pull("Kept", 0, 0)).messages
        with pytest.raises(AccessDenied):
            await mq.pull("KeptBatch", 0, 0)
        with pytest.raises(SendRefused, match="no permission for Pub"):
            await mq.send("Kept", b"not allowed")
    with pytest.raises(AccessDenied):
        async with connect(address, timeout_s=30, **keys_of("former")) as mq:
            await mq.queues("Kept")


async def check_pop_retries(mq):
    """Check that each group gets its own retry, even if two groups shared a retry topic."""
    # The message for `shop` comes first in the shared topic, so `shop_eu` has to skip it.
    for group, topic in reversed(POPPED_PAIRS.items()):
        (message,) = await read_popped(mq, group, topic, 1)
        assert (topic, f"retry of {topic}".encode()) == (message.topic, message.body)


async def check_feature_level_2(mq, admin, has_gap):
    """Check that the feature level and the end offset of a deleted topic are preserved."""
    (leader,) = await admin.masters(None, None)
    assert (await ask(admin, leader, GetFeatureLevel())).header.level >= 2
    await admin.update_topic("KeptDeleted", read_queues=1, write_queues=1)
    offset = (await mq.send("KeptDeleted", b"in the new topic")).queue_offset
    assert offset >= OFFSET_GAP_MIN if has_gap else offset == 3
    assert [b"in the new topic"] == bodies(await read_all(mq, "KeptDeleted"))


async def check_ordered_pops(admin):
    """Check that the message in flight is redelivered first, and that it blocks its whole queue."""
    (leader,) = await admin.masters(None, None)
    for expected in BODIES:
        body, ack = await pop_one(admin, leader, "kept-ordered")
        assert expected == body
        assert (None, None) == await pop_one(admin, leader, "kept-ordered")
        await ask(admin, leader, ack)


def pretend_reboot(folder):
    """Give the data another boot id, as it has on every machine but the one that wrote it.

    If that machine has been suspended since, the members would start at the old time. They would
    then step to the wall clock during the test, which ends the leases that the test has taken.
    """
    for path in folder.rglob("clock.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"boot_id": "an earlier boot"}))


def unpack(archive, folder):
    with tarfile.open(archive) as tar:
        tar.extractall(folder)
    pretend_reboot(folder)
    return folder


def settings_for(folder):
    is_secured = (folder / KEY_FILE).exists()  # since 0.2.0
    return AS_OLD_AS_IT_IS | (access_settings(folder) if is_secured else {})


async def check_all_data(cluster, *, has_gap=False):
    """Check everything that `make_data.store` has stored. This consumes the messages."""
    expected = json.loads((cluster.directory / "expected.json").read_text())
    level = expected.get("feature_level", 1)
    keys = keys_of("root") if "access.mode" in cluster.settings else {}

    async def check(message):
        return TransactionState.COMMIT

    address, admin = cluster.namesrv_address, cluster.admin()
    async with connect(
        address, producer_group="kept-orders", check=check, timeout_s=30, **keys
    ) as mq:
        kept = await read_all(mq, "Kept")
        rest = await read(mq, "kept-reader", "Kept", 16 - 7)
        batch = await read_all(mq, "KeptBatch")
        due = await read(mq, "new", "KeptDelayed", 1)
        again = await read(mq, "kept-retry", "KeptRetry", 1)
        dead = await read_all(mq, "%DLQ%kept-retry")
        popped = await read_popped(mq, "kept-pop", "KeptPop", 3)
        half = await read(mq, "new", "KeptHalf", 1)
        delayed = await read_all(mq, "KeptDelayed")
        await mq.send("Kept", b"new beside the old")
        if level >= 2:
            await check_users(cluster)
            await check_feature_level_2(mq, admin, has_gap)
            await check_pop_retries(mq)
        if level >= 3:
            await check_ordered_pops(admin)
        if level >= 4:
            (leader,) = await admin.masters(None, None)
            await level_4.check(mq, admin, leader)
        if level >= 6:
            await level_6.check_archive(mq, admin)
            await level_6.check_quotas(admin)
    route = await admin.topic_route("KeptSettings")
    (group,) = await group_settings(admin, "kept-settings")

    assert sorted(expected["messages"]) == sorted(
        [message.message_id, message.body.decode(), message.tag, message.keys[0]]
        for message in kept
    )
    assert {"a b|c"} == {message.properties["odd"] for message in kept}
    read_before, read_now = set(expected["read"]), {message.keys[0] for message in rest}
    assert (7, 9, set()) == (len(read_before), len(read_now), read_before & read_now)
    assert [b"b0", b"b1", b"b2", b"b3", b"b4"] == bodies(batch)
    assert [b"in an hour"] == bodies(due) == bodies(delayed)
    assert [b"fails"] == bodies(again)
    assert [b"hopeless"] == bodies(dead)
    assert [b"p0", b"p1", b"p2"] == bodies(popped)
    assert [b"half"] == bodies(half)
    assert {(3, 4)} == {(queue.read_queue_nums, queue.perm) for queue in route.queue_datas}
    assert 5 == group.config.retry_max_times


@pytest.mark.parametrize("ended", ["killed", "stopped"])
@pytest.mark.parametrize("archive", ARCHIVES, ids=release_of)
async def test_all_data_stored_by_a_release_is_preserved(archive, ended, tmp_path) -> None:
    folder = unpack(archive, tmp_path) / ended
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(folder, settings=settings_for(folder)).running() as cluster:
            await cluster.wait_leader()
            await wait_level(cluster, HIGHEST)
            await check_all_data(cluster)


@pytest.mark.parametrize("release", ["0.1.0", "0.8.0", "0.11.0"])
async def test_old_data_opens_while_a_member_is_missing(release, tmp_path, monkeypatch) -> None:
    folder = unpack(HERE / f"{release}.tar.xz", tmp_path) / "killed"
    start = LocalCluster._start

    async def start_all_but_one(cluster, server):
        if server.name != "n2":
            await start(cluster, server)

    monkeypatch.setattr(LocalCluster, "_start", start_all_but_one)
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(folder, settings=settings_for(folder)).running() as cluster:
            await cluster.wait_leader()
            await check_all_data(cluster)
            assert "down" == cluster.members["n2"].state

            monkeypatch.setattr(LocalCluster, "_start", start)
            await cluster.start("n2")
            await wait_level(cluster, HIGHEST)


@pytest.mark.parametrize("archive", BACKUPS, ids=release_of)
async def test_a_backup_made_by_a_release_is_restored(archive, tmp_path) -> None:
    backup = unpack(archive, tmp_path) / "backup"
    assert "sound" in await dledger("verify", backup)
    for node in ("n0", "n1", "n2"):
        await dledger("restore", backup, tmp_path / node, "--member", node, "--members", "n0,n1,n2")
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(tmp_path, settings=settings_for(tmp_path)).running() as cluster:
            await cluster.wait_leader()
            await wait_level(cluster, HIGHEST)
            await check_all_data(cluster, has_gap=True)


@pytest.mark.parametrize("archive", archives_since(0, 9), ids=lambda path: path.name)
async def test_both_sides_of_a_promotion_are_preserved(archive, tmp_path) -> None:
    folder, export = unpack(archive, tmp_path) / level_7.FOLDER, tmp_path / "lost.jsonl"
    with trio.fail_after(DEADLINE_S):
        async with level_7.two_sites(folder).running() as cluster:
            assert "n1" == await cluster.wait_leader()
            group = await level_7.wait_for(cluster, "n0", lambda s: s.state == "superseded")
            await export_site(cluster.admin(), [group], "main", export)
            async with connect(cluster.namesrv_address, timeout_s=30) as mq:
                kept = await read(mq, "new", level_7.TOPIC, 3)

    assert [b"shared", b"after the gap", b"delayed"] == [message.body for message in kept]
    assert kept[1].queue_offset > 10**15
    assert [b"lost"] == [line.body for _, line in list(read_export(export))[:-1]]


@pytest.mark.parametrize("ended", ["killed", "stopped"])
@pytest.mark.parametrize("archive", archives_since(0, 10), ids=lambda path: path.name)
async def test_the_decisions_of_several_groups_are_preserved(archive, ended, tmp_path) -> None:
    folder = unpack(archive, tmp_path) / ended / level_8.FOLDER
    expected = json.loads((folder / "expected.json").read_text())
    set_clock(folder, "n0", ahead_s=expected["stored_at_s"] - time.time())
    with trio.fail_after(DEADLINE_S):
        async with level_8.two_groups(folder, modules=MODULES).running() as cluster:
            await cluster.wait_leaders()
            async with connect(cluster.namesrv_address, timeout_s=30) as mq:
                await level_8.check(mq, cluster.admin(), expected)


@pytest.mark.parametrize("archive", archives_since(0, 11), ids=lambda path: path.name)
def test_the_times_of_idle_consumer_groups_are_preserved(archive, tmp_path) -> None:
    """Only a full disk would show them. The test above replays the other commands of level 9."""
    snapshot = max((unpack(archive, tmp_path) / "stopped/n0/snapshots").iterdir())
    state, _point = restore_snapshot(snapshot.read_bytes()[HEADER_BLOCK_BYTES:])

    created_ms = state.change_times.get("topic", "KeptSettings")
    assert 0 < state.idle_groups.since_ms["kept-reader"] - created_ms < 300_000


@pytest.mark.parametrize("ended", ["killed", "stopped"])
@pytest.mark.parametrize("archive", archives_since(0, 12), ids=lambda path: path.name)
async def test_the_unfinished_work_of_level_10_is_preserved(archive, ended, tmp_path) -> None:
    folder = unpack(archive, tmp_path) / ended / level_10.FOLDER
    expected = json.loads((folder / "expected.json").read_text())
    set_clock(folder, "n0", ahead_s=expected["stored_at_s"] - time.time())
    with trio.fail_after(DEADLINE_S):
        async with level_10.one_member(folder, modules=MODULES).running() as cluster:
            await cluster.wait_leader()
            await level_10.check(cluster)

    snapshot = max((folder / "n0/snapshots").iterdir())
    level_10.check_state(restore_snapshot(snapshot.read_bytes()[HEADER_BLOCK_BYTES:])[0])
