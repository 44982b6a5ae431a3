"""Fill a cluster with every kind of data that it stores, and archive it for `test_data`.

`make freeze` runs this program with the code of a release. When a feature level stores a new kind
of data, add that data here and its check to `test_data`.

The archive contains two data directories, `killed` and `stopped`, named for how their servers
exited. Each has an `expected.json`. The servers enforce access control with a key that is generated
for the archive and included in it. Both have the subdirectory `groups`, with a cluster of two
broker groups, and `unfinished`, with the data of feature level 10. A third directory, `promoted`,
has a group with two sites.
"""

import json
import sys
import tarfile
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import PolicyEntry
from dledger_py.admin.groups import update as update_group
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Outgoing, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.pop import ANY_QUEUE, PopMessage
from tests.released import level_4, level_6, level_7, level_8, level_10
from tests.released.ordered_pops import pop_one, send_ordered
from tests.transactional import undecided

TOPIC = "Kept"
FAR = datetime(2099, 1, 1, tzinfo=UTC)
SMALL_FILES = {
    "ledger.segment_size_bytes": "16384",
    "ledger.snapshot_every_bytes": "32768",
    "retention_bytes": str(level_6.LOG_BYTES),
}
MODULES = {"namesrv": "dledger_py.namesrv", "broker": "tests.released.past_broker"}
KEY_FILE = "cluster.key"
SECRETS = {name: f"the secret of {name}" for name in ("root", "reader", "former")}
POPPED_PAIRS = {"shop": "eu_orders", "shop_eu": "orders", "kept-pop": "KeptPopRetry"}
"""The consumer groups and the topics that they pop. In release 0.2.0, the first two share a retry
topic.
"""


def access_settings(folder):
    return {"access.mode": "enforcing", "access.key_file": str(folder / KEY_FILE)}


def keys_of(user):
    return {"access_key": user, "secret_key": SECRETS[user]}


async def store(cluster):
    """Store every kind of data once, and return what a later release must find."""
    admin = cluster.admin()
    (leader,) = await admin.masters(None, None)
    levels = (await ask(admin, leader, GetFeatureLevel())).header
    while levels.level < levels.highest:
        await trio.sleep(0.1)
        levels = (await ask(admin, leader, GetFeatureLevel())).header
    await store_users(admin)
    address = cluster.namesrv_address
    async with connect(
        address, producer_group="kept-orders", check=undecided, timeout_s=30, **keys_of("root")
    ) as mq:
        await level_6.store_archive(mq, admin)
        await admin.update_topic("KeptSettings", cluster="DefaultCluster", read_queues=3, perm=4)
        await update_group(admin, "kept-settings", {"retry_max_times": 5}, cluster="DefaultCluster")
        messages = await store_messages(mq)
        await mq.send_batch("KeptBatch", [Outgoing(body=b"b%d" % n) for n in range(5)])
        await mq.send("KeptDelayed", b"much later", delay=FAR)
        await mq.send("KeptDelayed", b"in an hour", delay=timedelta(hours=1))
        recalled = await mq.send("KeptDelayed", b"recalled", delay=timedelta(hours=1))
        await mq.recall(recalled)
        read = await read_some(mq)
        await fail_some(mq)
        for n in range(3):
            await mq.send("KeptPop", b"p%d" % n)
        await pop(admin, "kept-pop", "KeptPop", count=2, invisible_s=300)
        await send_ordered(mq, admin)
        await update_group(admin, "kept-ordered", {}, cluster="DefaultCluster")
        await pop_one(admin, leader, "kept-ordered")
        await level_4.store(mq, admin, leader)
        await level_6.store_quotas(admin)
        await let_pops_expire(mq, admin)
        await delete_a_topic(mq, admin)
        transaction = mq.transaction("KeptHalf", b"half", keys=["half-1"])
        await transaction.__aenter__()  # This process never ends the transaction.
    return {"messages": messages, "read": read, "feature_level": levels.level}


async def store_users(admin):
    await admin.create_user("root", SECRETS["root"], super_user=True)
    await admin.create_user("reader", SECRETS["reader"])
    await admin.create_user("former", SECRETS["former"], enabled=False)
    await admin.allow("reader", ["Topic:Kept*", "Group:*"], ["Sub", "Get"])
    await admin.deny("reader", ["Topic:KeptBatch"], ["All"], source_ips=["127.0.0.0/8"])
    fallback = PolicyEntry(user="former", default=True, resource="Topic:*", actions=("Get",))
    await admin.set_entries([fallback])


async def store_messages(mq):
    stored = []
    for n in range(16):
        body = f"body {n} äöü 订单 ".encode() * (1 if n else 2000)
        receipt = await mq.send(
            TOPIC,
            body,
            tag=("red", "blue")[n % 2],
            keys=[f"k-{n}"],
            properties={"n": str(n), "odd": "a b|c"},
        )
        stored.append([receipt.message_id, body.decode(), ("red", "blue")[n % 2], f"k-{n}"])
    return stored


async def read_some(mq):
    """Create a consumer group that has acknowledged seven messages."""
    read = []
    async with mq.consumer("kept-reader", TOPIC, from_="first", concurrency=1) as messages:
        async for message in messages:
            message.ack()
            read.append(message.keys[0])
            if len(read) == 7:
                return read


async def fail_some(mq):
    """Schedule one message for redelivery in an hour, and make another a dead letter."""
    for body in (b"fails", b"hopeless"):
        await mq.send("KeptRetry", body)
    seen = 0
    async with mq.consumer("kept-retry", "KeptRetry", from_="first") as messages:
        async for message in messages:
            if message.body == b"hopeless":
                message.reject()
            else:
                message.nack(retry_after=3600)
            seen += 1
            if seen == 2:
                return


async def pop(admin, group, topic, *, count, invisible_s):
    """Leave messages in flight. A consumer would return them when it closes."""
    await update_group(admin, group, {}, cluster="DefaultCluster")
    request = PopMessage(
        consumer_group=group,
        topic=topic,
        queue_id=ANY_QUEUE,
        max_msg_nums=count,
        invisible_time=invisible_s * 1000,
        poll_time=0,
    )
    (leader,) = await admin.masters(None, None)
    assert (await ask(admin, leader, request)).body


async def let_pops_expire(mq, admin):
    """Leave one message in the retry topic of each consumer group."""
    for topic in POPPED_PAIRS.values():
        await mq.send(topic, f"retry of {topic}".encode())
    for group, topic in POPPED_PAIRS.items():
        await pop(admin, group, topic, count=1, invisible_s=5)
    await trio.sleep(10)
    for group, topic in POPPED_PAIRS.items():
        assert 1 == await mq.max_offset(f"%RETRY%{group}+{topic}", 0)


async def delete_a_topic(mq, admin):
    """Delete a topic. If re-created, it must start at offset 3 without the delayed message."""
    await admin.update_topic("KeptDeleted", read_queues=1, write_queues=1)
    for n in range(3):
        await mq.send("KeptDeleted", b"d%d" % n)
    await mq.send("KeptDeleted", b"too late", delay=timedelta(minutes=30))
    await admin.delete_topic("KeptDeleted", force=True)


async def fill(folder, *, kill):
    folder.mkdir()
    ClusterKeys.create(folder / KEY_FILE)
    cluster = LocalCluster(folder, settings=SMALL_FILES | access_settings(folder), modules=MODULES)
    async with cluster.running():
        await cluster.wait_leader()
        expected = await store(cluster)
        if kill:
            for node in ("n0", "n1", "n2"):
                await cluster.kill(node)
    (folder / "expected.json").write_text(json.dumps(expected, ensure_ascii=False))


def main(archive):
    with TemporaryDirectory() as temporary, tarfile.open(archive, "w:xz") as tar:
        for ending in ("killed", "stopped"):
            folder = Path(temporary) / ending
            trio.run(partial(fill, folder, kill=ending == "killed"))
            for kept in ("n0", "n1", "n2", "namesrv", KEY_FILE, "expected.json"):
                tar.add(folder / kept, f"{ending}/{kept}")
            trio.run(partial(level_8.store, folder / level_8.FOLDER, kill=ending == "killed"))
            for kept in ("n0", "namesrv", "expected.json"):
                tar.add(folder / level_8.FOLDER / kept, f"{ending}/{level_8.FOLDER}/{kept}")
            trio.run(partial(level_10.store, folder / level_10.FOLDER, kill=ending == "killed"))
            for kept in ("n0", "namesrv", level_10.KEY_FILE, "expected.json"):
                tar.add(folder / level_10.FOLDER / kept, f"{ending}/{level_10.FOLDER}/{kept}")
        folder = Path(temporary) / level_7.FOLDER
        trio.run(level_7.store, folder, MODULES)
        for node in ("n0", "n1"):
            tar.add(folder / node, f"{level_7.FOLDER}/{node}")


if __name__ == "__main__":
    main(sys.argv[1])
