"""A replicated state with an archive, and a builder for its chunks."""

from dledger_py.broker.state.archive import Chunk, ChunkId, Span
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.archive import ExpireMessages, RecordChunk
from dledger_py.broker.state.commands.log import RaiseFeatureLevel, TrimLog
from dledger_py.broker.state.commands.pops import Pop, PopMessages
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, PutTopic
from dledger_py.broker.state.feature_level import ARCHIVE
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import LeaseRequest
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from tests.broker.state.contents import contents_of
from tests.broker.state.example_commands import Entry


class CheckedState:
    """A state with the consumer group `g`, which must survive a snapshot after every command."""

    def __init__(self, level):
        self.state, self.position = ReplicatedState(), 0
        self.apply(RaiseFeatureLevel(stamped_ms=1, level=level))
        self.apply(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name="g"),)))

    def apply(self, command):
        payload = command if isinstance(command, bytes) else encode_command(command)
        self.position += 10_000
        applied = self.state.apply(Entry(self.position, payload))
        snapshot = encode_snapshot(self.state, AppliedPoint(index=1, term=1, position=1))
        self.restored, _point = restore_snapshot(snapshot)
        assert contents_of(self.state) == contents_of(self.restored)
        return applied


class Group(CheckedState):
    """A state with 20 messages in each of two queues of topic `t`."""

    def __init__(self, level=ARCHIVE):
        super().__init__(level)
        self.fill("t")

    def fill(self, topic):
        self.put_topic(topic)
        self.apply(encode_put_messages(1, [(topic, n // 20, 0, b"x") for n in range(40)]))

    def put_topic(self, name, attributes=""):
        changes = tuple(tuple(pair.split("=")) for pair in attributes.split())
        return self.apply(PutTopic(stamped_ms=1, name=name, attribute_changes=changes)).reply

    def record(self, chunk, *replaces):
        ids = tuple(ChunkId(1, sequence) for sequence in replaces)
        return self.apply(RecordChunk(stamped_ms=1, chunk=chunk, replaces=ids))

    def expire(self, first, topic="t", queue_id=0):
        version, queues = self.state.archive.rules_version, ((topic, queue_id, first),)
        return self.apply(ExpireMessages(stamped_ms=1, rules_version=version, queues=queues))

    def trim(self, first):
        return self.apply(TrimLog(stamped_ms=1, index=1, position=1, queues=(("t", 0, first),)))

    def pop(self, first, next_offset, *runs):
        lease_request = LeaseRequest(
            topic="t", queue_id=0, first_offset=first, next_offset=next_offset, runs=runs
        )
        pop = Pop(
            group="g",
            invisible_ms=9_000,
            ordered=False,
            attempt_id="",
            lease_requests=(lease_request,),
        )
        return self.apply(PopMessages(stamped_ms=1, pops=(pop,))).reply.outcomes[0][0]


def chunk(sequence, first, end, queue_ids=(0,), topic="t", count=1):
    return Chunk(
        id=ChunkId(1, sequence),
        topic=topic,
        size_bytes=100,
        index_bytes=10,
        checksum=7,
        first_position=first,
        end_position=end,
        oldest_ms=1,
        newest_ms=2,
        spans=tuple(Span(queue_id, first, end, count, 9) for queue_id in queue_ids),
    )
