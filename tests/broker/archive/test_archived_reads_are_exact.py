"""Filters, ordered pops and lookups read no more of an object than their responses need."""

import pytest

from chaos.doubles.memory_store import MemoryStore
from dledger_py.archive.chunk_format import BLOCK_BYTES
from dledger_py.broker.environment import Environment
from dledger_py.broker.retention import retention
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.pop import PopMessage
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.queries import QueryMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import decode_records
from tests.broker.running_brokers import brokers, dial, send

RECORD_BYTES = 2 * BLOCK_BYTES
EVERYTHING = "KEYS IS NOT NULL"
POP = {
    "consumer_group": "g",
    "topic": "Orders",
    "queue_id": 0,
    "invisible_time": 60_000,
    "poll_time": 0,
}


async def pull_with_sql(client):
    source = {"consumer_group": "g", "topic": "Orders", "queue_id": 0, "queue_offset": 0}
    sql = {"sys_flag": CARRIES_SUBSCRIPTION, "expression_type": "SQL92", "subscription": EVERYTHING}
    return [await client.call(PullMessage(**source, **sql, max_msg_nums=3))]


async def pop_with_sql(client):
    return [await client.call(PopMessage(**POP, max_msg_nums=3, exp_type="SQL92", exp=EVERYTHING))]


async def pop_by_message_group(client):
    return [await client.call(PopMessage(**POP, max_msg_nums=3, order=True, by_message_group=True))]


async def look_up_keys(client):
    period = {"begin_timestamp": 0, "end_timestamp": 1 << 62}
    requests = [QueryMessage(topic="Orders", key=str(n), max_num=1, **period) for n in (1, 9, 17)]
    return [await client.call(request) for request in requests]


@pytest.mark.parametrize("read", [pull_with_sql, pop_with_sql, pop_by_message_group, look_up_keys])
@pytest.mark.usefixtures("full_responses")
async def test_a_first_read_downloads_little_more_than_it_returns(tmp_path, monkeypatch, read):
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 1e9)
    monkeypatch.setattr(retention.Retention, "watch_size", lambda self: None)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    downloads, read_object = [], MemoryStore.read
    monkeypatch.setattr(
        MemoryStore, "read", lambda *args: downloads.append(args[-1]) or read_object(*args)
    )
    async with brokers(tmp_path, 1, retention_bytes=50_000) as group:
        group.ledger_settings["segment_size_bytes"] = 50_000
        group.environments = {"n0": Environment(bucket=MemoryStore())}
        await group.start()
        leader = await group.wait_upgraded()
        async with dial(leader) as client:
            queues = {"read_queue_nums": 1, "write_queue_nums": 1}
            await client.call(
                CreateTopic(topic="Orders", perm=6, attributes="+reserve.mode=forever", **queues)
            )
            for number in range(50):
                keys = dict.fromkeys((properties.KEYS, properties.SHARDING_KEY), str(number))
                await send(
                    client, "Orders", bytes(RECORD_BYTES), properties=properties.encode(keys)
                )
            await leader.broker.parts.retention.current.check()

            records = [
                record for reply in await read(client) for record in decode_records(reply.body)
            ]

    assert len(records) >= 3
    assert RECORD_BYTES < sum(downloads) <= 1.7 * RECORD_BYTES * len(records)
