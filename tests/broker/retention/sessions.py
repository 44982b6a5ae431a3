"""Sends, reads and trims on a broker whose log is short."""

from attrs import define

from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups
from dledger_py.broker.state.commands.unread_topics import RecordBroadcasts
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import AckMessage, PopMessage
from dledger_py.remoting.commands.topic_storage import GetTopicStorage, TopicStorage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.running_brokers import Member, pull, send

SEGMENT_BYTES = 50_000
LIMIT_BYTES = 100_000


@define
class Session:
    """A connection to the leader, and shortcuts to its state."""

    leader: Member
    client: Connection

    @property
    def state(self):
        return self.leader.broker.context.state

    async def put_topic(self, topic, attributes=""):
        queues = {"read_queue_nums": 2, "write_queue_nums": 2}
        await self.client.call(CreateTopic(topic=topic, perm=6, attributes=attributes, **queues))

    async def send(self, topic, numbers, size=0, queue_id=0):
        for number in numbers:
            await send(self.client, topic, b"%0*d" % (size, number), queue_id=queue_id)

    async def flood(self, size_bytes=2 * LIMIT_BYTES):
        """Send messages for which nothing waits."""
        await self.send("Clicks", range(size_bytes // 20_000), 20_000)
        if self.leader.broker.context.keeps_unfinished:
            await self.leader.broker.context.proposer.commit(
                RecordBroadcasts(stamped_ms=1, topics=("Clicks",))
            )

    async def check(self):
        return await self.leader.broker.parts.retention.current.check()

    async def push_out(self):
        """Trim all earlier messages from the log."""
        position = self.leader.broker.context.ledger.committed_position
        await self.flood()
        assert position <= (await self.check()).position

    async def read(self, topic, queue_id=0):
        """Return the numbers in all readable messages of a queue."""
        numbers, offset = [], self.state.first_readable_offset(topic, queue_id)
        while offset < self.state.queues.next_offset(topic, queue_id):
            reply = await pull(self.client, topic, offset, queue_id=queue_id)
            numbers += [int(record.body[-20:]) for record in decode_records(reply.body)]
            offset = reply.header.next_begin_offset
        return numbers

    async def commit(self, group, topic, offset):
        proposer = self.leader.broker.context.proposer
        await proposer.commit(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name=group),)))
        await proposer.commit(CommitOffsets(stamped_ms=1, commits=((group, topic, 0, offset),)))

    async def pop(self, topic, count=1):
        """Pop messages, and return an acknowledgement for each of them."""
        source = {"consumer_group": "workers", "topic": topic, "queue_id": 0}
        request = PopMessage(**source, max_msg_nums=count, invisible_time=600_000, poll_time=0)
        reply = await self.client.call(request)
        records = list(decode_records(reply.body))
        handle = f"{records[0].queue_offset} {reply.header.pop_time} 600000 0 0 broker-a 0"
        return [
            AckMessage(
                **source, extra_info=f"{handle} {record.queue_offset}", offset=record.queue_offset
            )
            for record in records
        ]

    async def storage(self, topic, attributes=None):
        reply = await self.client.call(GetTopicStorage(topic=topic, attributes=attributes))
        return decode_body(TopicStorage, reply.body)

    def losses(self):
        events = self.leader.broker.monitor.events.all()
        return [event.text for event in events if event.key == "retention.deleted_unread"]
