"""Stores and checks the data of feature level 10, for `make_data` and `test_data`.

Filters expire, so the server that checks them needs the time of `stored_at_s`.
"""

import json
import time
from contextlib import AsyncExitStack

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import groups, retention
from dledger_py.admin.access.secrets import read_rotation
from dledger_py.admin.messages import expired_transactions
from dledger_py.broker.clients.filter_terms import SQL_PREFIX
from dledger_py.client import Sql, connect
from dledger_py.cluster.local import LocalCluster
from tests.polling import wait_until
from tests.released.level_4 import first_bodies
from tests.released.level_6 import LOG_BYTES
from tests.transactional import TRANSACTIONAL

FOLDER = "unfinished"
KEY_FILE = "cluster.key"
SECRETS = ("the first secret", "the second secret")
FILTERS = ("amount > 100", "region = 'eu'")
PAGES = [b"big 0", b"big 1", b"big 2", b"small 0"]


def one_member(folder, **options):
    settings = {
        "access.mode": "enforcing",
        "access.key_file": str(folder / KEY_FILE),
        "ledger.segment_size_bytes": "16384",
        "ledger.snapshot_every_bytes": "32768",
        "retention_bytes": str(LOG_BYTES),
        "transaction_timeout_ms": "200",
        "transaction_check_interval_ms": "200",
        "transaction_check_max": "1",
    }
    return LocalCluster(folder, nodes=1, settings=settings, **options)


def client_of(cluster, secret=SECRETS[0], **options):
    address = cluster.namesrv_address
    return connect(address, timeout_s=30, access_key="root", secret_key=secret, **options)


async def store(folder, *, kill):
    folder.mkdir()
    ClusterKeys.create(folder / KEY_FILE)
    async with one_member(folder).running() as cluster:
        await cluster.wait_leader()
        admin = cluster.admin()
        await admin.create_user("root", SECRETS[0], super_user=True)
        async with client_of(cluster, **TRANSACTIONAL) as mq:
            await _store_released_lite_messages(mq, admin)
            await _store_archive(mq, admin)
            await _store_expired_transactions(mq, admin)
            await _store_readers(mq, cluster)
            await _store_fair_pops(mq, admin)
        await (await read_rotation(admin, "root")).add(SECRETS[1])
        if kill:
            await cluster.kill("n0")
    (folder / "expected.json").write_text(json.dumps({"stored_at_s": time.time()}))


async def check(cluster):
    async with client_of(cluster, SECRETS[1]) as mq:
        assert [("kept",)] == [item.keys for item in await _expired(mq)]
    async with client_of(cluster, SECRETS[0]) as mq:
        assert [b"unread"] == await first_bodies(mq.consumer("new", "Unread"), 1)
        rooms = mq.lite_consumer("gateway", "Rooms", ["alice", "bob"])
        assert [b"alice 1", b"bob 0"] == sorted(await first_bodies(rooms, 2))
        pages = mq.pop_consumer("ocr", "Pages", fair=True)
        assert PAGES[1:] == sorted(await first_bodies(pages, 3))


def check_state(state):
    """Check what only a full disk or a deployment would show."""
    assert {"Events"} == state.unread_topics.broadcast
    assert {0: 1} == state.unread_topics.released["Left"]
    assert [("ClosedRooms", 1)] == state.lite_topics.released_rows()
    assert {SQL_PREFIX + text for text in FILTERS} <= state.group_tags.of("sql", "Amounts").keys()


async def _store_released_lite_messages(mq, admin):
    """Store a lite message whose parent has lost its last lite group."""
    await admin.update_topic("ClosedRooms", lite=True, queues=1)
    await groups.update(admin, "closed", {}, attributes="+lite.bind.topic=ClosedRooms")
    await mq.send("ClosedRooms", b"carol 0", lite_topic="carol")
    await admin.delete_consumer_group("closed", force=True)


async def _store_archive(mq, admin):
    """Store lite messages and an unread message that only the archive has."""
    await admin.update_topic("Rooms", lite=True, queues=1)
    await groups.update(admin, "gateway", {}, attributes="+lite.bind.topic=Rooms")
    await mq.send("Rooms", b"alice 0", lite_topic="alice")
    await first_bodies(mq.lite_consumer("gateway", "Rooms", ["alice"]), 1)
    for body in (b"alice 1", b"bob 0"):
        await mq.send("Rooms", body, lite_topic=body.split()[0].decode())
    await mq.send("Unread", b"unread")
    await admin.update_topic("Filler", queues=1)
    await retention.set_rule(admin, "Filler", "64KiB", force=True)
    for _ in range(2 * LOG_BYTES // 4000):
        await mq.send("Filler", bytes(4000))  # The client compresses larger bodies.

    async def is_archived():
        (status,) = await retention.status(admin, "Unread")
        return status.storage.archive_messages and not status.storage.log_messages

    await wait_until(is_archived, "the log is trimmed", timeout_s=120)


async def _store_expired_transactions(mq, admin):
    for key in ("discarded", "kept"):
        await mq.transaction("Payments", b"half", keys=[key]).__aenter__()  # Nothing ends it.

    async def both():
        return found if len(found := await _expired(mq)) == 2 else None

    found = await wait_until(both, "both transactions have expired")
    await expired_transactions.discard(admin, [t for t in found if "discarded" in t.keys])


async def _store_readers(mq, cluster):
    """Store a broadcast topic, a topic whose reader has left, and filters that are in force."""
    admin = cluster.admin()
    for topic in ("Events", "Left", "Amounts"):
        await admin.update_topic(topic, queues=1)
        await mq.send(topic, b"event")
    await first_bodies(mq.consumer("screens", "Events", broadcast=True, from_="first"), 1)
    await first_bodies(mq.consumer("former", "Left"), 1)
    await admin.unsubscribe("former", "Left", force=True)
    async with AsyncExitStack() as consumers:
        for text in FILTERS:
            other = await consumers.enter_async_context(client_of(cluster))
            await consumers.enter_async_context(other.consumer("sql", {"Amounts": Sql(text)}))


async def _store_fair_pops(mq, admin):
    await admin.update_topic("Pages", queues=1)
    for body in PAGES:
        await mq.send("Pages", body, group=body.split()[0].decode())
    consumer = mq.pop_consumer("ocr", "Pages", fair=True, concurrency=1)
    assert PAGES[:1] == await first_bodies(consumer, 1)


async def _expired(mq):
    return [item async for item in expired_transactions.expired_transactions(mq)]
