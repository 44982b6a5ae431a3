"""Runs a single broker with a small log and a bucket in memory, and trims the log on request."""

import json
from collections import Counter
from contextlib import asynccontextmanager, suppress

import trio
from attrs import define, field

from chaos.doubles.memory_store import MemoryStore
from dledger_py.archive.chunk_format import chunk_name
from dledger_py.archive.chunks import BytesSource, ChunkReader
from dledger_py.archive.object_store import ObjectStoreError
from dledger_py.broker.archive.claim_format import parse_claim_name
from dledger_py.broker.environment import Environment
from dledger_py.broker.retention import retention
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, PutTopic
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.wire.message import decode_records
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial, pull, send
from tests.polling import PATIENCE_S, wait_next_poll

SEGMENT_BYTES = 50_000
FOREVER = "reserve.mode=forever"
UNTIL_CONSUMED = "reserve.mode=consumed reserve.time=24"
COMPACTED = "cleanup.policy=COMPACTION"


@define(eq=False)
class Bucket(MemoryStore):
    """A bucket that counts the uploads of each topic, and can reject some of them."""

    uploads: Counter = field(factory=Counter)
    rejects: object = field(default=lambda summary: False)

    def put(self, name, parts):
        if parse_claim_name(name) is not None:
            return super().put(name, parts)
        summary = ChunkReader.open(BytesSource(name, b"".join(parts))).index.summary
        with self._lock:
            self.uploads[summary.topic] += 1
        if self.rejects(summary):
            raise ObjectStoreError(f"cannot put {name}: rejected")
        return super().put(name, parts)


@define
class BucketBroker:
    """The broker, a connection to it, and shortcuts to its state."""

    group: BrokerGroup
    member: Member
    client: Connection
    bucket: Bucket

    @property
    def context(self):
        return self.member.broker.context

    @property
    def state(self):
        return self.context.state

    @property
    def retention(self):
        return self.member.broker.parts.retention.current

    async def put_topic(self, topic, attributes=""):
        changes = tuple(tuple(pair.split("=")) for pair in attributes.split())
        await self.context.proposer.commit(
            PutTopic(stamped_ms=self.context.now_ms(), name=topic, attribute_changes=changes)
        )

    async def send(self, topic, keys, queue_id=0, size=0):
        """Send a message for each key. The body is the key, padded to `size`."""
        for key in keys:
            body, properties = key.encode().ljust(size), f"KEYS\x01{key}\x02"
            await send(self.client, topic, body, queue_id=queue_id, properties=properties)

    async def commit(self, topic, offset, group="workers"):
        proposer = self.context.proposer
        await proposer.commit(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name=group),)))
        await proposer.commit(CommitOffsets(stamped_ms=1, commits=((group, topic, 0, offset),)))

    async def flood(self):
        """Make all earlier messages exceed the size limit of the log."""
        for _ in range(3):
            await send(self.client, "Clicks", bytes(SEGMENT_BYTES))

    async def push_out(self):
        """Flood the log, run one check, and return whether it has trimmed the log."""
        await self.flood()
        return await self.retention.check() is not None

    async def rewrite(self, rounds=4):
        for _ in range(rounds):
            while await self.retention.rewriter.run():
                pass

    async def read(self, topic, queue_id=0, offset=0):
        """Return the keys of the readable messages from an offset on, as one string."""
        keys, offset = "", max(offset, self.state.first_readable_offset(topic, queue_id))
        while offset < self.state.queues.next_offset(topic, queue_id):
            reply = await pull(self.client, topic, offset, queue_id=queue_id)
            keys += "".join(record.property("KEYS") for record in decode_records(reply.body))
            offset = reply.header.next_begin_offset
        return keys

    async def read_when_repaired(self, topic):
        """Like `read`, but try again, because a broker repeats a failed read only after a pause."""
        with trio.fail_after(PATIENCE_S):
            while True:
                with suppress(ResponseError):
                    return await self.read(topic)
                await wait_next_poll()

    async def runtime_table(self):
        return json.loads(bytes((await self.client.call(GetBrokerRuntime())).body))["table"]

    def name_of(self, chunk):
        """Return the name of a chunk's object."""
        return next(name for name in self.bucket.objects if name.endswith(chunk_name(chunk.id)))

    def lose(self, chunk):
        """Remove a chunk's object, and return a function that puts it back."""
        name = self.name_of(chunk)
        content = self.bucket.objects.pop(name)
        return lambda: self.bucket.objects.update({name: content})

    def events(self, prefix):
        keys = (event.key for event in self.member.broker.monitor.events.all())
        return [key for key in keys if key.startswith(prefix)]


@asynccontextmanager
async def open_bucket_broker(folder, monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 1e9)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(Retention, "watch_size", lambda self: None)
    async with brokers(folder, 1, retention_bytes=SEGMENT_BYTES, keep_unfinished=False) as group:
        bucket = Bucket()
        group.ledger_settings["segment_size_bytes"] = SEGMENT_BYTES
        group.environments["n0"] = Environment(bucket=bucket)
        await group.start()
        member = await group.wait_leader()
        await group.wait_until(lambda: member.broker.context.state.feature_level.has(HIGHEST))
        async with dial(member) as client:
            yield BucketBroker(group, member, client, bucket)
