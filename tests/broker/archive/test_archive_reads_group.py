"""Tests that clients of a real broker reach messages that have been trimmed from its log."""

import pytest
from attrs import evolve

from dledger_py.broker.retention import retention
from dledger_py.client.errors import ResponseError
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.offsets import GetMinOffset, SearchOffset
from dledger_py.remoting.commands.pop import FROM_FIRST
from dledger_py.remoting.commands.queries import QueryMessage, ViewMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import Record, decode_record, decode_records
from tests.broker.pop.pop_harness import pop
from tests.broker.running_brokers import GROUP, brokers, dial, pull, send
from tests.polling import wait_until

MESSAGES = 100


async def test_every_lookup_reaches_messages_that_have_left_the_log(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    async with brokers(tmp_path, 1, retention_bytes=20_000, retention_hours=0) as group:
        await group.start(ledger=evolve(group.config("n0").ledger, segment_size_bytes=10_000))
        leader = await group.wait_upgraded()
        async with dial(leader) as client:
            queues = {"read_queue_nums": 1, "write_queue_nums": 1}
            await client.call(
                CreateTopic(topic="orders", perm=6, attributes="+reserve.mode=forever", **queues)
            )
            for number in range(MESSAGES):
                properties = f"KEYS\x01k{number % 10}\x02n\x01{number}\x02"
                await send(client, "orders", b"%0800d" % number, properties=properties)
            await wait_until(lambda: leader.broker.context.ledger.first_position >= 50000)

            records: list[Record] = []
            while len(records) < MESSAGES:
                records += decode_records((await pull(client, "orders", len(records))).body)
            assert [*range(MESSAGES)] == [int(record.body) for record in records]
            # A filter that has used up its time slice returns the offset to continue at.
            offset = 0
            while not (filtered := await pull(client, "orders", offset, sql="n = 7")).body:
                offset = filtered.header.next_begin_offset
                assert offset <= 7
            assert records[7] == decode_record(filtered.body)

            first = await client.call(GetMinOffset(topic="orders", queue_id=0))
            by_time = await client.call(SearchOffset(topic="orders", queue_id=0, timestamp=0))
            assert 0 == first.header.offset == by_time.header.offset

            by_id = await client.call(ViewMessage(offset=records[7].physical_offset))
            assert records[7] == decode_record(by_id.body)

            times = {"begin_timestamp": 0, "end_timestamp": 1 << 50}
            by_key = await client.call(QueryMessage(topic="orders", key="k9", max_num=64, **times))
            assert records[::-10] == decode_records(by_key.body)

            popped = await client.call(pop(consumer_group=GROUP, init_mode=FROM_FIRST))
            assert records[:32] == decode_records(popped.body)

            for path in leader.broker.context.config.data_dir.glob("archive/*.chunk"):
                with path.open("r+b") as file:
                    file.write(b"damage")
            with pytest.raises(ResponseError, match="missing or damaged"):
                await pull(client, "orders", 0)
            assert 0 == (await pull(client, "orders", MESSAGES - 1)).code
