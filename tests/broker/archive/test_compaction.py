"""Tests the compaction of topics and the merging of small chunks, on a running broker."""

from contextlib import asynccontextmanager

import pytest
from attrs import define, evolve

from dledger_py.archive.chunk_format import ChunkBuilder
from dledger_py.broker.archive import compaction, merging, rewriter
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.archive.merging import choose_merge
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.archive import Archive, Chunk
from dledger_py.broker.state.commands.archive import ExpireMessages, RecordChunk
from dledger_py.broker.state.commands.pops import Ack, AcknowledgeMessages, Pop, PopMessages
from dledger_py.broker.state.commands.topics_and_groups import PutTopic
from dledger_py.broker.state.lease_requests import LeaseRequest
from dledger_py.broker.store.chunk_runs import key_hash, run_of
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.wire.message import (
    BatchItem,
    decode_records,
    encode_batch_body,
)
from tests.broker.running_brokers import brokers, dial, pull, send
from tests.broker.state.archive_states import chunk

COMPACTED = ("cleanup.policy", "COMPACTION")
SEGMENT_BYTES = 64 * 1024


@define
class Topic:
    """A topic with two queues on a broker. The test decides what each chunk contains."""

    name: str
    broker: BrokerContext
    connection: object
    rewriter: Rewriter

    async def archive(self, *keys_by_queue):
        """Send a message for each key, and record them as one chunk. `-` means no key."""
        broker, builder = self.broker, ChunkBuilder(self.name)
        for queue_id, keys in enumerate(keys_by_queue):
            for key in keys:
                offset = broker.state.queues.next_offset(self.name, queue_id)
                properties = "" if key == "-" else f"KEYS\x01{key}\x02"
                await send(self.connection, self.name, queue_id=queue_id, properties=properties)
                reply = await pull(self.connection, self.name, offset, queue_id=queue_id)
                (record,) = decode_records(reply.body)
                unit = UNIT.pack(record.physical_offset, record.size, 0)
                builder.add(run_of(queue_id, offset, unit, bytes(reply.body)))
        async with broker.archive.writing:
            built = builder.finish(broker.archive.next_id())
            described = Chunk.of(built.summary, await broker.archive.store(built, local=True))
            await broker.proposer.commit(RecordChunk(stamped_ms=broker.now_ms(), chunk=described))

    async def rewrite(self):
        """Run the rewriter until it has nothing left to do."""
        for _round in range(6):
            while await self.rewriter.run():
                pass

    def stored(self, queue_id=0):
        """Return the archived messages of a queue, such as `a0 b3` for two keys and offsets."""
        records = []
        for _span, stored_chunk in self.broker.state.archive.spans(self.name, queue_id):
            with self.broker.archive.open(stored_chunk) as reader:
                for run in reader.runs(queue_id):
                    records += decode_records(run.records)
        return " ".join(f"{item.property('KEYS') or '-'}{item.queue_offset}" for item in records)

    @property
    def chunks(self):
        return self.broker.state.archive.of_topic(self.name)


@asynccontextmanager
async def open_topic(tmp_path, attribute=COMPACTED, name="t"):
    async with brokers(tmp_path, 1) as group:
        await group.start("n0")
        member = await group.wait_leader()
        broker = member.broker.context
        put = PutTopic(stamped_ms=broker.now_ms(), name=name, attribute_changes=(attribute,))
        await broker.proposer.commit(put)
        async with dial(member) as connection:
            yield Topic(name, broker, connection, Rewriter(broker))


@pytest.mark.parametrize("keys_max", [1, 100])
async def test_the_newest_message_of_each_key_and_queue_keeps_its_offset(
    tmp_path, monkeypatch, keys_max
) -> None:
    monkeypatch.setattr(compaction, "KEYS_MAX", keys_max)
    monkeypatch.setattr(rewriter, "BYTES_PER_CALL", 1)
    async with open_topic(tmp_path) as topic:
        await topic.archive("abac", "ab")
        await topic.archive(["b", "a b", "d", "d"], "b")
        await topic.rewrite()

        assert ("a2 c3 b4 a b5 d7", "a0 b2") == (topic.stored(0), topic.stored(1))

        await topic.archive("c")
        await topic.rewrite()

        assert "a2 b4 a b5 d7 c8" == topic.stored(0)
        with topic.broker.archive.open(topic.chunks[0]) as reader:
            assert [(0, 7)] == reader.index.find_key(key_hash("d"))


async def test_a_chunk_with_only_superseded_messages_is_dropped(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(merging, "CHUNK_BYTES_TARGET", 1)
    async with open_topic(tmp_path) as topic:
        await topic.archive("ab")
        await topic.archive("ba")
        newest = topic.chunks[1]
        await topic.rewrite()

        assert (newest,) == topic.chunks


async def test_a_message_needs_a_key_unless_it_is_a_dead_letter(tmp_path) -> None:
    batch = encode_batch_body([BatchItem(flag=0, body=b"x", properties=b"")])
    async with open_topic(tmp_path, name="%DLQ%g") as topic:
        put = PutTopic(stamped_ms=1, name="t", attribute_changes=(COMPACTED,))
        await topic.broker.proposer.commit(put)
        for body, fields in ((b"x", {}), (batch, {"batch": True})):
            with pytest.raises(ResponseError, match="Required message key is missing"):
                await send(topic.connection, "t", body, **fields)

        await topic.archive("-a-a")
        await topic.rewrite()

        assert "-0 -2 a3" == topic.stored()


async def test_a_message_in_flight_stays_until_it_is_acknowledged(tmp_path) -> None:
    async with open_topic(tmp_path) as topic:
        await topic.archive("abab")
        now_ms, group = topic.broker.now_ms(), "DEFAULT_CONSUMER"
        request = LeaseRequest(topic="t", queue_id=0, first_offset=0, next_offset=1, runs=((0, 1),))
        pop = Pop(
            group=group,
            invisible_ms=600_000,
            ordered=False,
            attempt_id="",
            lease_requests=(request,),
        )
        await topic.broker.proposer.commit(PopMessages(stamped_ms=now_ms, pops=(pop,)))
        await topic.rewrite()

        assert "a0 a2 b3" == topic.stored()

        ack = Ack(group=group, topic="t", queue_id=0, first_offset=0, pop_ms=now_ms, runs=((0, 1),))
        await topic.broker.proposer.commit(
            AcknowledgeMessages(stamped_ms=now_ms, acks=(ack,), changes=())
        )
        await topic.archive("c")
        await topic.rewrite()

        assert "a2 b3 c4" == topic.stored()


async def test_a_large_topic_is_compacted_when_a_third_of_it_is_new(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(compaction, "SMALL_TOPIC_BYTES", 0)
    async with open_topic(tmp_path) as topic:
        await topic.archive("abcde")
        await topic.rewrite()
        await topic.archive("a")
        await topic.rewrite()

        assert "a0 b1 c2 d3 e4 a5" == topic.stored()

        await topic.archive("bc")
        await topic.rewrite()

        assert "d3 e4 a5 b6 c7" == topic.stored()


async def test_a_failing_store_leaves_the_old_chunks(tmp_path, monkeypatch) -> None:
    async def fail(*_arguments, **_keywords):
        raise StoreFailed("the disk is full")

    monkeypatch.setattr(rewriter, "RETRY_INTERVAL_S", 0)
    async with open_topic(tmp_path) as topic:
        await topic.archive("aa")
        with monkeypatch.context() as patch:
            patch.setattr(topic.broker.archive, "store", fail)
            await topic.rewrite()

        assert "a0 a1" == topic.stored()

        await topic.rewrite()

        assert "a1" == topic.stored()


async def test_merging_keeps_every_message_that_has_not_expired(tmp_path) -> None:
    async with open_topic(tmp_path, ("reserve.time", "1")) as topic:
        for _ in range(merging.CHUNKS_MIN):
            await topic.archive("a", "b")
        version = topic.broker.state.archive.rules_version
        await topic.broker.proposer.commit(
            ExpireMessages(stamped_ms=1, rules_version=version, queues=(("t", 0, 5),))
        )
        await topic.rewrite()

        assert 1 == len(topic.chunks)
        assert ("a5 a6 a7", "b0 b1 b2 b3 b4 b5 b6 b7") == (topic.stored(0), topic.stored(1))


def test_a_quiet_topic_has_few_chunks_and_is_rarely_rewritten() -> None:
    table, trims, rewritten_bytes = Archive(), 2_000, 0
    for offset in range(trims):
        table.add(chunk(2 * offset + 1, offset, offset + 1))
        if group := choose_merge(table, "t"):
            merged = chunk(2 * offset + 2, group[0].first_position, group[-1].end_position)
            for replaced in group:
                table.remove(replaced.id)
            table.add(evolve(merged, size_bytes=sum(item.size_bytes for item in group)))
            rewritten_bytes += table.get(merged.id).size_bytes
        assert len(table.chunks) <= 20

    assert rewritten_bytes <= 11 * table.size_bytes("t")  # That is log2(trims).


def test_chunks_are_not_merged_around_another_chunk() -> None:
    table = Archive()
    for offset in range(merging.CHUNKS_MIN + 1):
        first_position = 99 if offset == 4 else offset
        item = evolve(chunk(offset + 1, offset, offset + 1), pending_only=offset == 4)
        table.add(evolve(item, first_position=first_position, end_position=100))

    assert not choose_merge(table, "t")


async def read_all(member, topic):
    """Pull queue 0 from its first offset, and return each message's offset and body."""
    offset, messages = member.broker.context.state.first_readable_offset(topic, 0), []
    async with dial(member) as connection:
        while (reply := await pull(connection, topic, offset)).body:
            messages += [(item.queue_offset, item.body) for item in decode_records(reply.body)]
            offset = reply.header.next_begin_offset
    return messages


async def test_every_member_serves_the_compacted_topic_after_trims_and_a_leader_change(
    tmp_path,
) -> None:
    async with brokers(tmp_path, 3, retention_bytes=SEGMENT_BYTES, keep_unfinished=False) as group:
        group.ledger_settings["segment_size_bytes"] = SEGMENT_BYTES
        await group.start()
        await group.wait_initialised()
        newest = {}
        for keys in ("abcabc", "abab"):
            leader = await group.wait_leader()
            broker = leader.broker.context
            put = PutTopic(stamped_ms=broker.now_ms(), name="t", attribute_changes=(COMPACTED,))
            await broker.proposer.commit(put)
            async with dial(leader) as connection:
                for key in keys:
                    properties = f"KEYS\x01{key}\x02"
                    reply = await send(connection, "t", key.encode(), properties=properties)
                    newest[key] = (reply.header.queue_offset, key.encode())
                    await send(connection, "clicks", bytes(SEGMENT_BYTES // 2))
                while broker.state.queues.min_offset("t", 0) <= reply.header.queue_offset:
                    await send(connection, "clicks", bytes(SEGMENT_BYTES // 2))
            leader.broker.parts.retention.current.check_soon()
            chunks = broker.state.archive.chunks
            await group.wait_until(lambda c=chunks: sum(item.messages for item in c.values()) == 3)
            await broker.ledger.transfer_leadership((await group.wait_followers())[0].node)

        await group.wait_all_applied()
        for member in group.members.values():
            assert sorted(newest.values()) == await read_all(member, "t")
