"""Commands for the replicated state tests: one example of each, and random generators."""

from attrs import asdict, frozen
from hypothesis import strategies as st

from dledger_py.access import policies
from dledger_py.access.users import User
from dledger_py.broker.state.archive import Chunk, ChunkId, Span
from dledger_py.broker.state.attributes import SUPPORTED_ATTRIBUTES
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import Command, users
from dledger_py.broker.state.commands.archive import (
    AbandonChunks,
    DropChunks,
    ExpireMessages,
    RecordChunk,
)
from dledger_py.broker.state.commands.closing import AdvanceRetirement, SetClosed
from dledger_py.broker.state.commands.copies import AdoptDefinitions, ReplaceUsers, UserCopy
from dledger_py.broker.state.commands.delays import RecallMessage, encode_move
from dledger_py.broker.state.commands.idle_groups import RecordGroupUse
from dledger_py.broker.state.commands.jobs import MarkDeadLetters, PurgeMessages
from dledger_py.broker.state.commands.lite import (
    ChangeLiteSubscription,
    CleanUpLiteTopics,
    KeepLiteLinks,
    ResetLiteOffsets,
)
from dledger_py.broker.state.commands.locks import LockQueues, UnlockQueues
from dledger_py.broker.state.commands.log import RaiseFeatureLevel, TrimLog
from dledger_py.broker.state.commands.lost_chunks import GiveUpChunk
from dledger_py.broker.state.commands.offsets import (
    CommitOffsets,
    EndResets,
    ResetOffsets,
    StartQueue,
    Subscribe,
    Unsubscribe,
)
from dledger_py.broker.state.commands.peers import (
    EndPlans,
    NameRange,
    PlaceTopic,
    RecordPeerTopics,
    RemovePeer,
)
from dledger_py.broker.state.commands.pops import (
    Ack,
    AcknowledgeMessages,
    DeferringPop,
    DueMessages,
    ExpirePops,
    FailMessages,
    FairPop,
    HandleChange,
    InterruptCohort,
    InterruptPops,
    KeyedPop,
    Pop,
    PopDeferringMessages,
    PopFairMessages,
    PopKeyedMessages,
    PopMessages,
    ReleaseMessages,
    RenewPops,
    ReturnWithErrors,
    SetRequestMode,
    encode_redelivery,
)
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.commands.settings import ChangeSettings, RecordMemberFiles
from dledger_py.broker.state.commands.tags import PopSortedMessages, RecordTags, SortingPop
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteGroup,
    DeleteTopic,
    EnsureGroups,
    EnsureTopics,
    Initialise,
    PutGroup,
    PutTopic,
)
from dledger_py.broker.state.commands.transactions import (
    CheckedTransactions,
    EndTransaction,
    Verdict,
)
from dledger_py.broker.state.commands.trims import QueueTrim, TrimMessages
from dledger_py.broker.state.commands.unread_topics import RecordBroadcasts
from dledger_py.broker.state.commands.versions import IfUnchanged
from dledger_py.broker.state.commands.writers import RecordWriters
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.group_tags import TagRow
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.handles import PopHandle
from dledger_py.broker.state.lease_requests import (
    Aside,
    DeferringLeaseRequest,
    FairLeaseRequest,
    KeyedLeaseRequest,
    LeaseRequest,
    SortingLeaseRequest,
)
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.ordered_pops import Refill
from dledger_py.broker.state.peers import PeerTopic
from dledger_py.broker.state.put_messages import (
    Message,
    encode_put_messages,
    with_idempotent_version,
    with_lite_version,
)
from dledger_py.broker.state.recorded_settings import MemberFiles
from dledger_py.broker.state.resizes import ResizeRow
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.remoting.wire.message import encode_record, pack_host


@frozen
class Entry:
    """A committed entry of the log."""

    position: int
    payload: bytes | memoryview


TOPIC = TopicConfig(
    name="orders",
    read_queues=4,
    write_queues=8,
    perm=7,
    filter_type="MULTI_TAG",
    sys_flag=1,
    order=True,
    attributes=(("message.type", "FIFO"),),
)

GROUP = GroupConfig(
    name="shop",
    consume_enable=False,
    consume_message_orderly=True,
    retry_queues=2,
    retry_max_times=3,
    retry_policy='{"type":"EXPONENTIAL"}',
    broker_id=1,
    attributes=(("a", "b"),),
)

_RULE = policies.PolicyRule(
    policy_type="Custom", resource="Topic:a", actions=("Pub",), sources=(), allows=True
)
_USER_COPY = UserCopy(
    User(name="copied", encrypted_secret="AAAA", entries=(_RULE,)), (("send", 10, 0),)
)

EXAMPLES: dict[str, Command] = {
    "02-initialise": Initialise(
        stamped_ms=1_700_000_000_000, topics=(TOPIC,), groups=(GROUP, GroupConfig(name="g"))
    ),
    "03-ensure-topics": EnsureTopics(stamped_ms=1_700_000_000_000, topics=(TOPIC,)),
    "04-put-topic": PutTopic(
        stamped_ms=1_700_000_000_000,
        name="orders",
        read_queues=4,
        attribute_changes=(("message.type", "DELAY"), ("reserve.time", None)),
    ),
    "05-delete-topic": DeleteTopic(stamped_ms=1_700_000_000_000, name="orders"),
    "06-ensure-groups": EnsureGroups(stamped_ms=1_700_000_000_000, groups=(GROUP,)),
    "07-put-group": PutGroup(stamped_ms=1_700_000_000_000, config=GROUP),
    "08-delete-group": DeleteGroup(stamped_ms=1_700_000_000_000, name="shop", clean_offsets=True),
    "09-commit-offsets": CommitOffsets(
        stamped_ms=1_700_000_000_000, commits=(("shop", "orders", 3, 42), ("shop", "orders", 0, -1))
    ),
    "10-trim-log": TrimLog(
        stamped_ms=1_700_000_000_000,
        index=812,
        position=67108864,
        queues=(("orders", 3, 42), ("%RETRY%shop", 0, 1)),
    ),
    "11-lock-queues": LockQueues(
        stamped_ms=1_700_000_000_000,
        group="shop",
        owner="10.0.0.9@4711#1",
        queues=(("orders", 3), ("orders", 0)),
    ),
    "12-unlock-queues": UnlockQueues(
        stamped_ms=1_700_000_000_000,
        group="shop",
        owner="10.0.0.9@4711#1",
        queues=(("orders", 0),),
    ),
    "14-recall-message": RecallMessage(
        stamped_ms=1_700_000_000_000,
        topic="orders",
        unique_id="0A000009162E18B4AAC2000000000000",
        deliver_ms=1_700_000_060_000,
    ),
    "15-end-transaction": EndTransaction(
        stamped_ms=1_700_000_000_000,
        half_position=4711,
        verdict=Verdict.COMMITTED,
        put=encode_put_messages(1_700_000_000_000, [("orders", 3, 2598919, b"final record")]),
    ),
    "16-checked-transactions": CheckedTransactions(
        stamped_ms=1_700_000_000_000, halves=(4711, 4811)
    ),
    "17-reset-offsets": ResetOffsets(
        stamped_ms=1_700_000_000_000, group="shop", topic="orders", queues=((0, 7), (3, 42))
    ),
    "18-end-resets": EndResets(
        stamped_ms=1_700_000_000_000, group="shop", topic="orders", queues=((3, 42),)
    ),
    "19-pop-messages": PopMessages(
        stamped_ms=1_700_000_000_000,
        pops=(
            Pop(
                group="shop",
                invisible_ms=60_000,
                ordered=False,
                attempt_id="",
                lease_requests=(
                    LeaseRequest(
                        topic="orders",
                        queue_id=3,
                        first_offset=0,
                        next_offset=2,
                        runs=((0, 2),),
                    ),
                ),
            ),
            Pop(
                group="shop",
                invisible_ms=30_000,
                ordered=True,
                attempt_id="a1",
                lease_requests=(
                    LeaseRequest(
                        topic="%RETRY%shop",
                        queue_id=0,
                        first_offset=0,
                        next_offset=1,
                        runs=((0, 1),),
                    ),
                ),
            ),
        ),
    ),
    "20-acknowledge-messages": AcknowledgeMessages(
        stamped_ms=1_700_000_001_000,
        acks=(Ack("shop", "orders", 3, 0, 1_700_000_000_000, ((0, 1), (2, 2))),),
        changes=(HandleChange("shop", "orders", 3, 0, 1_700_000_000_000, 1, 10_000),),
    ),
    "22-set-request-mode": SetRequestMode(
        stamped_ms=1_700_000_000_000,
        topic="orders",
        group="shop",
        mode="POP",
        pop_share_queues=8,
    ),
    "23-raise-feature-level": RaiseFeatureLevel(stamped_ms=1_700_000_000_000, level=2),
    "24-expire-pops": ExpirePops(
        stamped_ms=1_700_000_000_000, pops=(PopHandle("shop", "orders", 3, 0, 1_700_000_000_000),)
    ),
    "30-release-messages": ReleaseMessages(
        stamped_ms=1_700_000_002_000,
        changes=(HandleChange("shop", "orders", 3, 1, 1_700_000_001_000, 1, 5_000),),
    ),
    "31-pop-keyed-messages": PopKeyedMessages(
        stamped_ms=1_700_000_003_000,
        pops=(
            KeyedPop(
                group="shop",
                invisible_ms=60_000,
                ordered=True,
                attempt_id="a2",
                lease_requests=(
                    KeyedLeaseRequest(
                        topic="orders",
                        queue_id=1,
                        first_offset=0,
                        next_offset=3,
                        runs=((0, 1), (2, 1)),
                        admitted=((0, 77), (1, 77), (2, 2**63 - 1)),
                    ),
                ),
            ),
        ),
    ),
    "32-change-lite-subscription": ChangeLiteSubscription(
        stamped_ms=1_700_000_004_000,
        group="shop",
        client_id="10.0.0.9@4711",
        parent="bills",
        action=0,
        names=("a", "b"),
        offset_type=1,
        offset_value=2,
    ),
    "33-clean-up-lite-topics": CleanUpLiteTopics(
        stamped_ms=1_700_000_005_000,
        topics=(("0$b", 1),),
        marks=("0$63",),
        subscriptions=(("shop", "10.0.0.9@4711", 1_700_000_004_000),),
        pops=(("shop", "%LMQ%$bills$a", 0, 1_700_000_060_000),),
    ),
    "34-reset-lite-offsets": ResetLiteOffsets(
        stamped_ms=1_700_000_006_000, group="shop", parent="bills", offsets=(("a", 1),)
    ),
    "98-keep-lite-links": KeepLiteLinks(stamped_ms=1_700_000_007_000, links=((70, 2),)),
    "25-create-user": users.CreateUser(
        stamped_ms=1_700_000_000_000, user=User(name="shop", encrypted_secret="AAAA")
    ),
    "26-update-user": users.UpdateUser(
        stamped_ms=1_700_000_000_000,
        name="shop",
        by_super=True,
        encrypted_secret=None,
        is_super=None,
        enabled=False,
    ),
    "27-delete-user": users.DeleteUser(stamped_ms=1_700_000_000_000, name="shop", by_super=True),
    "28-put-policies": users.PutPolicies(
        stamped_ms=1_700_000_000_000,
        name="shop",
        by_super=True,
        entries=(
            policies.PolicyRule(
                policy_type="Custom",
                resource="Topic:a*",
                actions=("Pub",),
                sources=("10.0.0.0/8",),
                allows=True,
            ),
        ),
    ),
    "40-put-user-quota": users.PutUserQuota(
        stamped_ms=1_700_000_000_000,
        name="shop",
        by_super=True,
        direction="send",
        messages_per_second=100,
        bytes_per_second=0,
    ),
    "29-delete-policies": users.DeletePolicies(
        stamped_ms=1_700_000_000_000, name="shop", by_super=True, key=("Custom", "Topic:a*")
    ),
    "36-record-chunk": RecordChunk(
        stamped_ms=1_700_000_000_000,
        chunk=Chunk(
            id=ChunkId(3, 9),
            topic="orders",
            writer=2**61,
            size_bytes=700,
            index_bytes=300,
            checksum=0xDEADBEEF,
            first_position=400,
            end_position=901,
            oldest_ms=1_700_000_000_002,
            newest_ms=1_700_000_002_500,
            spans=(Span(1, 0, 3, 2, 150), Span(3, 0, 4, 4, 238)),
        ),
        replaces=(ChunkId(2, 7), ChunkId(3, 8)),
    ),
    "37-drop-chunks": DropChunks(
        stamped_ms=1_700_000_000_000, rules_version=2, chunks=(ChunkId(2, 7),)
    ),
    "38-expire-messages": ExpireMessages(
        stamped_ms=1_700_000_000_000, rules_version=1, queues=(("bills", 0, 5),)
    ),
    "39-abandon-chunks": AbandonChunks(stamped_ms=1_700_000_000_000, up_to=ChunkId(7, 300)),
    "54-record-peer-topics": RecordPeerTopics(
        stamped_ms=1_700_000_010_000,
        peer="broker-b",
        cluster="DefaultCluster",
        sequence=1,
        version=1_700_000_009_990,
        topics=(("bills", PeerTopic(4, has_sent_subscribers=True)),),
        deleted=("drafts",),
        complete=NameRange("a", "c"),
    ),
    "55-remove-peer": RemovePeer(stamped_ms=1_700_000_010_001, name="broker-c"),
    "56-place-topic": PlaceTopic(
        stamped_ms=1_700_000_010_002,
        topic=TopicConfig(name="placed"),
        since_ms=1_700_000_010_000,
        is_automatic=True,
        peers=("broker-b",),
    ),
    "57-end-plans": EndPlans(stamped_ms=1_700_000_010_003, peer="broker-b", topics=("placed",)),
    "64-adopt-definitions": AdoptDefinitions(
        stamped_ms=1_700_000_011_000,
        users=(_USER_COPY,),
        groups=(GroupConfig(name="adopted", retry_max_times=3),),
        times=(("user", "copied", 1_700_000_000_000), ("group", "gone", 1_700_000_000_001)),
        is_last=True,
        settings=(("retention_hours", 720),),
    ),
    "65-replace-users": ReplaceUsers(
        stamped_ms=1_700_000_011_001,
        known_times=(("copied", None), ("gone", 1_700_000_000_001)),
        users=(_USER_COPY,),
    ),
    "58-set-closed": SetClosed(stamped_ms=1_700_000_010_004, is_closed=True),
    "82-advance-retirement": AdvanceRetirement(
        stamped_ms=1_700_000_010_005, stage=2, drained=("bills",), messages_total=7
    ),
    "60-change-settings": ChangeSettings(
        stamped_ms=1_700_000_011_000, changes=(("retention_hours", 500), ("mixed_topics", None))
    ),
    "61-record-member-files": RecordMemberFiles(
        stamped_ms=1_700_000_011_001,
        members=(
            MemberFiles("n0", (("retention_bytes", 0),), (("retention_bytes", 9),)),
            MemberFiles("n1", (("retention_bytes", 5),), None),
        ),
        carried_over=(("retention_bytes", 9), ("retention_hours", 1)),
    ),
    "48-record-writers": RecordWriters(
        stamped_ms=1_700_000_000_000, added=((1 << 61, 7),), removed=(5,)
    ),
    "49-give-up-chunk": GiveUpChunk(
        stamped_ms=1_700_000_000_000, chunk_id=ChunkId(2, 7), lost_halves=((3, 5),)
    ),
    "50-fail-messages": FailMessages(
        stamped_ms=1_700_000_002_000,
        changes=(HandleChange("shop", "orders", 1, 0, 1_700_000_003_000, 0, 5_000),),
    ),
    "71-return-with-errors": ReturnWithErrors(
        stamped_ms=1_700_000_002_000,
        errors=b"KeyError: 'city'",
        sizes=(16,),
        has_failed=True,
        changes=(HandleChange("shop", "orders", 1, 0, 1_700_000_003_000, 0, 5_000),),
    ),
    "51-renew-pops": RenewPops(
        stamped_ms=1_700_000_003_000,
        invisible_ms=90_000,
        pops=(PopHandle("shop", "orders", 1, 0, 1_700_000_003_000),),
    ),
    "52-interrupt-pops": InterruptPops(
        stamped_ms=1_700_000_003_000, pops=(PopHandle("shop", "orders", 1, 0, 1_700_000_003_000),)
    ),
    "84-record-resize": RecordResize(
        stamped_ms=1_700_000_010_084,
        row=ResizeRow("bills", 2, 2, "a:16", "a:16;b:4"),
        read_queues=16,
        listed_queues=16,
    ),
    "90-record-tags": RecordTags(
        stamped_ms=1_700_000_010_090, rows=(TagRow("shop", "orders", "paid", 1_700_000_310_090),)
    ),
    "92-record-group-use": RecordGroupUse(
        stamped_ms=1_700_000_010_092, idle=("shop",), used=("billing",)
    ),
    "96-record-broadcasts": RecordBroadcasts(stamped_ms=1_700_000_010_096, topics=("bills",)),
    "95-if-unchanged": IfUnchanged(
        subject=("closure", ""),
        version=1_700_000_010_004,
        command=SetClosed(stamped_ms=1_700_000_010_095, is_closed=False),
    ),
    "91-pop-sorted-messages": PopSortedMessages(
        stamped_ms=1_700_000_003_000,
        pops=(
            SortingPop(
                group="shop",
                invisible_ms=60_000,
                ordered=False,
                attempt_id="",
                lease_requests=(
                    SortingLeaseRequest(
                        topic="orders",
                        queue_id=1,
                        first_offset=0,
                        next_offset=3,
                        runs=((2, 1),),
                        aside=(Aside(1000, (0, 1)),),
                    ),
                ),
            ),
        ),
    ),
    "80-interrupt-cohort": InterruptCohort(
        stamped_ms=1_700_000_003_000,
        pops=(PopHandle("shop", "orders", 1, 0, 1_700_000_003_000),),
        alone_deaths=5,
    ),
    "53-pop-deferring-messages": PopDeferringMessages(
        stamped_ms=1_700_000_003_000,
        pops=(
            DeferringPop(
                group="shop",
                invisible_ms=60_000,
                ordered=True,
                attempt_id="a3",
                lease_requests=(
                    DeferringLeaseRequest(
                        topic="orders",
                        queue_id=1,
                        first_offset=3,
                        next_offset=9,
                        runs=((2, 1),),
                        admitted=(),
                        passed=((3, 77),),
                        refills=(Refill(5, 1, 3, (2,)),),
                    ),
                ),
            ),
        ),
    ),
    "100-pop-fair-messages": PopFairMessages(
        stamped_ms=1_700_000_003_000,
        pops=(
            FairPop(
                group="shop",
                invisible_ms=60_000,
                ordered=False,
                attempt_id="",
                lease_requests=(
                    FairLeaseRequest(
                        topic="orders",
                        queue_id=1,
                        first_offset=3,
                        next_offset=9,
                        runs=((2, 1), (4, 1)),
                        admitted=((4, 6),),
                        passed=((3, 77),),
                        refills=(Refill(5, 1, 3, (2,)),),
                    ),
                ),
            ),
        ),
    ),
    "45-trim-messages": TrimMessages(
        stamped_ms=1_700_000_000_000,
        rules_version=1,
        consumed=(("bills", 0, 2),),
        queues=(QueueTrim("bills", 0, 0, 9, ((2, 3), (5, 9))),),
        index=12,
        position=4096,
        expired=(("bills", 1, 5),),
        dropped=(ChunkId(2, 7),),
    ),
    "46-subscribe": Subscribe(
        stamped_ms=1_700_000_000_000,
        rows=(SubscriberRow("shop", "refunds", 1_699_999_999_000, ((0, 5), (2, 9))),),
    ),
    "62-unsubscribe": Unsubscribe(stamped_ms=1_700_000_000_000, group="shop", topic="bills"),
    "73-purge-messages": PurgeMessages(
        stamped_ms=1_700_000_009_700,
        group="shop",
        topic="orders",
        pull_retries=True,
        scheduled=True,
    ),
    "74-mark-dead-letters": MarkDeadLetters(
        stamped_ms=1_700_000_009_700,
        topic="%DLQ%shop",
        queue_id=0,
        ranges=((1, 2**62),),
        discard=True,
    ),
    "47-start-queue": StartQueue(
        stamped_ms=1_700_000_000_000, group="shop", topic="bills", queue_id=2, offset=7
    ),
}

MOVE = Move(
    stamped_ms=1_700_000_060_001,
    topic="SCHEDULE_TOPIC_XXXX",
    queue_id=2,
    first_offset=0,
    next_offset=3,
    soonest_ms=0,
    latest_ms=0,
    recalls_seen=0,
)

DUE = DueMessages(
    stamped_ms=1_700_000_060_001,
    group="shop",
    topic="orders",
    queue_id=3,
    checkpoints=((0, 1_700_000_000_000, 3),),
)

MESSAGES: list[Message] = [
    ("orders", 3, 2598919, b"first record"),
    ("%RETRY%shop", 0, 0, b"second"),
    ("orders", 3, -1504546191, b"third one"),
]


def lite_message(parent: str, name: str, queue_id: int = 0) -> Message:
    """Return a message for a lite topic."""
    return _message(parent, queue_id, f"__LITE_TOPIC\x01{name}\x02")


def put_idempotent(stamped_ms: int, topic: str, key: str, queue_id: int = 0) -> bytes:
    """Encode a `PutMessages` command for one message with an idempotency key."""
    message = _message(topic, queue_id, f"UNIQ_KEY\x01U1\x02IDEMPOTENCY_KEY\x01{key}\x02")
    return with_idempotent_version(encode_put_messages(stamped_ms, [message]))


def _message(topic: str, queue_id: int, properties: str) -> Message:
    host = pack_host("10.0.0.1", 10911)
    record = encode_record(
        queue_id=queue_id,
        flag=0,
        sys_flag=0,
        born_timestamp_ms=1,
        born_host=host,
        store_timestamp_ms=2,
        store_host=host,
        body=b"x",
        topic=topic,
        properties=properties.encode(),
    )
    return topic, queue_id, 0, record


def put_lite(stamped_ms: int, lite_messages: list[Message]) -> bytes:
    """Encode a `PutMessages` command whose messages belong to lite topics."""
    return with_lite_version(encode_put_messages(stamped_ms, lite_messages))


LITE_PUT = put_lite(1_700_000_000_000, [lite_message("bills", name) for name in "aba"])

# Use few names, so that commands often refer to the same topics, groups and queues.
_names = st.sampled_from(["a", "b", "c", "%RETRY%g", "%DLQ%g", "not.legal", HALF_TOPIC])
_groups = st.sampled_from(["g", "h", "not/legal"])
_times = st.integers(0, 2**40)
_small = st.integers(-1, 4)
_topics = st.builds(TopicConfig, name=_names, read_queues=_small, write_queues=_small)
_configs = st.builds(GroupConfig, name=_groups, retry_queues=_small)
_changes = st.lists(
    st.tuples(
        st.sampled_from([*SUPPORTED_ATTRIBUTES, "odd"]),
        st.none() | st.sampled_from(["FIFO", "DELAY", "LITE", "BatchCQ", "SimpleCQ", "7"]),
    ),
    max_size=2,
    unique_by=lambda change: change[0],
).map(tuple)

_queue_ids = st.integers(-1, 3)
_offsets = st.integers(-1, 3) | st.integers(0, 2**40)
_commits = st.lists(st.tuples(_groups, _names, _queue_ids, _offsets), max_size=4).map(tuple)

_owned = {
    "stamped_ms": st.integers(0, 200_000),  # This spans a few lock leases.
    "group": _groups,
    "owner": st.sampled_from(["one", "other"]),
    "queues": st.lists(st.tuples(_names, _queue_ids), max_size=3).map(tuple),
}

_reset = {
    "stamped_ms": _times,
    "group": _groups,
    "topic": _names,
    "queues": st.lists(st.tuples(_queue_ids, st.integers(-1, 3)), max_size=3).map(tuple),
}
# These are the positions of the records in the first entries, plus positions without a record.
_positions = st.integers(0, 3000)

_lite_names = st.sampled_from(["x", "y"])
_lite_queues = st.sampled_from(["%LMQ%$a$x", "%LMQ%$a$y"])
_lease_requests = st.builds(
    lambda first, count, skipped, **fields: LeaseRequest(
        first_offset=first,
        next_offset=first + count + skipped,
        runs=((first + skipped, count),) if count else (),
        **fields,
    ),
    first=st.integers(0, 3),
    count=st.integers(0, 3),
    skipped=st.integers(0, 1),
    topic=_names | _lite_queues,
    queue_id=_queue_ids,
)
_keyed_lease_requests = st.builds(
    lambda lease_request, keys: KeyedLeaseRequest(
        **asdict(lease_request, recurse=False),
        admitted=tuple(enumerate(keys, lease_request.first_offset)),
    ),
    _lease_requests,
    st.lists(st.integers(0, 1), max_size=3),
)
_soon = st.integers(0, 5)
_handled = (_groups, _names | _lite_queues, _queue_ids, st.integers(0, 3), _soon)
_runs = st.lists(st.tuples(st.integers(0, 3), st.integers(-1, 3)), max_size=2).map(tuple)

_pops = st.one_of(
    st.builds(
        PopMessages,
        stamped_ms=_soon,
        pops=st.lists(
            st.builds(
                Pop,
                group=_groups,
                invisible_ms=_soon,
                ordered=st.booleans(),
                attempt_id=st.sampled_from(["", "a"]),
                lease_requests=st.lists(_lease_requests, max_size=3).map(tuple),
            ),
            max_size=2,
        ).map(tuple),
    ),
    st.builds(
        AcknowledgeMessages,
        stamped_ms=_soon,
        acks=st.lists(st.builds(Ack, *_handled, _runs), max_size=3).map(tuple),
        changes=st.lists(
            st.builds(HandleChange, *_handled, st.integers(0, 3), _soon), max_size=3
        ).map(tuple),
    ),
    st.builds(
        ReleaseMessages,
        stamped_ms=_soon,
        changes=st.lists(
            st.builds(HandleChange, *_handled, st.integers(0, 3), _soon), max_size=3
        ).map(tuple),
    ),
    st.builds(
        ExpirePops,
        stamped_ms=_soon,
        pops=st.lists(st.builds(PopHandle, *_handled), max_size=3).map(tuple),
    ),
    st.builds(
        InterruptCohort,
        stamped_ms=_soon,
        pops=st.lists(st.builds(PopHandle, *_handled), max_size=3).map(tuple),
        alone_deaths=st.integers(0, 2),
    ),
    st.builds(
        SetRequestMode,
        stamped_ms=_times,
        topic=_names,
        group=_groups,
        mode=st.sampled_from(["POP", "PULL", "PUSH"]),
        pop_share_queues=_small,
    ),
)

_clients = st.sampled_from(["one", "other"])
_ordering_commands = st.one_of(
    st.builds(
        PopKeyedMessages,
        stamped_ms=_soon,
        pops=st.tuples(
            st.builds(
                KeyedPop,
                group=_groups,
                invisible_ms=_soon,
                ordered=st.just(True),
                attempt_id=st.sampled_from(["", "a"]),
                lease_requests=st.lists(_keyed_lease_requests, max_size=3).map(tuple),
            )
        ),
    ),
    st.builds(
        ChangeLiteSubscription,
        stamped_ms=_soon,
        group=_groups,
        client_id=_clients,
        parent=_names,
        action=_small,
        names=st.lists(_lite_names, max_size=2).map(tuple),
        offset_type=_small,
        offset_value=_small,
    ),
    st.builds(
        ResetLiteOffsets,
        stamped_ms=_soon,
        group=_groups,
        parent=_names,
        offsets=st.tuples(st.tuples(st.sampled_from("xy"), _small)),
    ),
    st.builds(
        CleanUpLiteTopics,
        stamped_ms=_soon,
        topics=st.tuples(st.tuples(st.sampled_from(["0$x", "0$y", "1$x"]), _small)),
        marks=st.just(("0$63",)),
        subscriptions=st.tuples(st.tuples(_groups, _clients, _soon)),
        pops=st.tuples(st.tuples(_groups, _lite_queues, _queue_ids, _soon)),
    ),
)

_ends = st.one_of(
    st.builds(
        EndTransaction,
        stamped_ms=_times,
        half_position=_positions,
        verdict=st.just(Verdict.ROLLED_BACK),
    ),
    st.builds(
        EndTransaction,
        stamped_ms=_times,
        half_position=_positions,
        verdict=st.sampled_from([Verdict.COMMITTED, Verdict.EXPIRED]),
        put=st.builds(
            encode_put_messages,
            _times,
            st.tuples(st.tuples(_names, _queue_ids, st.integers(-9, 9), st.binary(max_size=9))),
        ),
    ),
)

_chunk_ids = st.builds(ChunkId, st.integers(1, 2), st.integers(1, 3))
_chunk_id_lists = st.lists(_chunk_ids, max_size=2).map(tuple)
_chunks = st.builds(
    lambda queue_id, first, count, **fields: Chunk(
        size_bytes=99,
        index_bytes=9,
        checksum=1,
        first_position=first,
        end_position=first + count,
        oldest_ms=0,
        newest_ms=1,
        spans=(Span(queue_id, first, first + count, 1, 9),),
        **fields,
    ),
    queue_id=_queue_ids,
    first=st.integers(0, 2),
    count=st.integers(0, 2),
    id=_chunk_ids,
    topic=_names,
)
_subscribing = st.one_of(
    st.builds(
        Subscribe,
        stamped_ms=_times,
        rows=st.tuples(
            st.builds(
                SubscriberRow, _groups, _names, _times, st.tuples(st.tuples(_queue_ids, _small))
            )
        ),
    ),
    st.builds(
        RecordTags,
        stamped_ms=_times,
        rows=st.tuples(st.builds(TagRow, _groups, _names, st.sampled_from("ab*"), _small)),
    ),
    st.builds(RecordGroupUse, stamped_ms=_times, idle=st.tuples(_groups), used=st.tuples(_groups)),
    st.builds(RecordBroadcasts, stamped_ms=_times, topics=st.tuples(_names)),
    st.builds(PurgeMessages, stamped_ms=_times, group=_groups, topic=_names),
    st.builds(
        MarkDeadLetters,
        stamped_ms=_times,
        topic=_names,
        queue_id=_queue_ids,
        ranges=st.lists(st.tuples(_small, _small), max_size=3).map(tuple),
    ),
    st.builds(Unsubscribe, stamped_ms=_times, group=_groups, topic=_names),
    st.builds(
        StartQueue,
        stamped_ms=_times,
        group=_groups,
        topic=_names,
        queue_id=_queue_ids,
        offset=_small,
    ),
)
_archiving = st.one_of(
    st.builds(
        TrimMessages,
        stamped_ms=_times,
        rules_version=st.integers(0, 1),
        queues=st.lists(
            st.builds(QueueTrim, _names, _queue_ids, st.just(0), _small, st.just(())), max_size=2
        ).map(tuple),
        expired=st.lists(st.tuples(_names, _queue_ids, _small), max_size=2).map(tuple),
        dropped=_chunk_id_lists,
    ),
    st.builds(AbandonChunks, stamped_ms=_times, up_to=_chunk_ids),
    st.builds(
        RecordWriters,
        stamped_ms=_times,
        added=st.lists(st.tuples(_small, _small), max_size=2).map(tuple),
        removed=st.lists(_small, max_size=2).map(tuple),
    ),
    st.builds(GiveUpChunk, stamped_ms=_times, chunk_id=_chunk_ids, remainder=st.none() | _chunks),
    st.builds(RecordChunk, stamped_ms=_times, chunk=_chunks, replaces=_chunk_id_lists),
    st.builds(DropChunks, stamped_ms=_times, rules_version=st.just(0), chunks=_chunk_id_lists),
    st.builds(
        ExpireMessages,
        stamped_ms=_times,
        rules_version=st.integers(0, 1),
        queues=st.lists(st.tuples(_names, _queue_ids, _small), max_size=3).map(tuple),
    ),
)
_peers = st.sampled_from(["broker-b", "broker-c"])
_name_lists = st.lists(_names, max_size=2).map(tuple)
_peering = st.one_of(
    st.builds(
        RecordPeerTopics,
        stamped_ms=_times,
        peer=_peers,
        cluster=st.just("c"),
        sequence=st.integers(1, 2),
        version=_small,
        topics=st.lists(
            st.tuples(_names, st.builds(PeerTopic, _small, st.booleans())), max_size=2
        ).map(tuple),
        deleted=_name_lists,
        complete=st.none() | st.builds(NameRange, _names, _names),
        is_retiring=st.booleans(),
    ),
    st.builds(RemovePeer, stamped_ms=_times, name=_peers),
    st.builds(
        PlaceTopic,
        stamped_ms=_times,
        topic=_topics,
        since_ms=_times,
        is_automatic=st.booleans(),
        peers=st.lists(_peers, max_size=2).map(tuple),
    ),
    st.builds(EndPlans, stamped_ms=_times, peer=_peers, topics=_name_lists),
    st.builds(SetClosed, stamped_ms=_times, is_closed=st.booleans()),
    st.builds(
        IfUnchanged,
        subject=st.just(("closure", "")),
        version=st.just(0) | _times,
        command=st.builds(SetClosed, stamped_ms=_times, is_closed=st.booleans()),
    ),
    st.builds(
        AdvanceRetirement,
        stamped_ms=_times,
        stage=st.integers(0, 4),
        drained=_name_lists,
        messages_total=_small,
    ),
    st.builds(
        RecordResize,
        stamped_ms=_times,
        row=st.builds(ResizeRow, _names, _small, st.integers(1, 6), _peers, _peers),
        read_queues=_small,
        listed_queues=_small,
    ),
)
_values = st.lists(st.tuples(_names, _small), max_size=2).map(tuple)
_member_files = st.builds(MemberFiles, _names, _values, st.none() | _values)
_configuring = st.one_of(
    st.builds(
        ChangeSettings,
        stamped_ms=_times,
        changes=st.lists(st.tuples(_names, st.none() | _small), max_size=2).map(tuple),
    ),
    st.builds(
        RecordMemberFiles,
        stamped_ms=_times,
        members=st.lists(_member_files, max_size=2).map(tuple),
        carried_over=_values,
    ),
)

_user_copies = st.lists(st.just(_USER_COPY), max_size=1).map(tuple)
_copying = st.one_of(
    st.builds(
        AdoptDefinitions,
        stamped_ms=_times,
        users=_user_copies,
        groups=st.lists(_configs, max_size=2).map(tuple),
        times=st.lists(
            st.tuples(st.sampled_from(["user", "group"]), _groups | st.just("copied"), _times),
            max_size=2,
        ).map(tuple),
        is_last=st.booleans(),
    ),
    st.builds(
        ReplaceUsers,
        stamped_ms=_times,
        known_times=st.tuples(st.tuples(st.just("copied"), st.none() | _times)),
        users=_user_copies,
    ),
)

commands: st.SearchStrategy[Command] = st.one_of(
    _configuring,
    _copying,
    _peering,
    _archiving,
    _subscribing,
    st.builds(
        Initialise,
        stamped_ms=_times,
        topics=st.lists(_topics, max_size=2).map(tuple),
        groups=st.lists(_configs, max_size=2).map(tuple),
    ),
    st.builds(EnsureTopics, stamped_ms=_times, topics=st.lists(_topics, max_size=3).map(tuple)),
    st.builds(
        PutTopic,
        stamped_ms=_times,
        name=_names,
        read_queues=_small,
        write_queues=_small,
        attribute_changes=_changes,
    ),
    st.builds(DeleteTopic, stamped_ms=_times, name=_names),
    st.builds(RaiseFeatureLevel, stamped_ms=_times, level=st.integers(1, HIGHEST)),
    st.builds(EnsureGroups, stamped_ms=_times, groups=st.lists(_configs, max_size=2).map(tuple)),
    st.builds(PutGroup, stamped_ms=_times, config=_configs),
    st.builds(DeleteGroup, stamped_ms=_times, name=_groups, clean_offsets=st.booleans()),
    st.builds(CommitOffsets, stamped_ms=_times, commits=_commits),
    st.builds(
        TrimLog,
        stamped_ms=_times,
        index=_small,
        position=_times,
        queues=st.lists(st.tuples(_names, _queue_ids, _small), max_size=3).map(tuple),
    ),
    st.builds(LockQueues, **_owned),
    st.builds(UnlockQueues, **_owned),
    st.builds(
        RecallMessage,
        stamped_ms=_times,
        topic=_names,
        unique_id=st.sampled_from(["U1", "U2"]),
        deliver_ms=st.integers(0, 100),
    ),
    st.builds(ResetOffsets, **_reset),
    st.builds(EndResets, **_reset),
    _ends,
    _pops,
    _ordering_commands,
    st.builds(
        CheckedTransactions,
        stamped_ms=_times,
        halves=st.lists(_positions, max_size=3).map(tuple),
    ),
)

messages: st.SearchStrategy[list[Message]] = st.lists(
    st.tuples(_names, _queue_ids, st.integers(-(2**31), 2**31 - 1), st.binary(max_size=9)),
    max_size=6,
)

_moves = st.builds(
    lambda first, count, **fields: Move(first_offset=first, next_offset=first + count, **fields),
    first=st.integers(0, 3),
    count=st.integers(1, 3),
    stamped_ms=_times,
    topic=_names,
    queue_id=st.integers(0, 3),
    soonest_ms=st.integers(0, 50),
    latest_ms=st.integers(50, 100),
    recalls_seen=st.integers(0, 2),
)

_redeliveries = st.builds(
    DueMessages,
    stamped_ms=_soon,
    group=_groups,
    topic=_names,
    queue_id=st.integers(0, 3),
    checkpoints=st.lists(
        st.tuples(st.integers(0, 3), _soon, st.integers(0, 7)), min_size=1, max_size=2
    ).map(tuple),
)

payloads: st.SearchStrategy[bytes] = st.one_of(
    commands.map(encode_command),
    st.just(LOSS_COMMAND),
    st.builds(encode_put_messages, _times, messages),
    st.builds(
        put_lite,
        _times,
        st.lists(st.builds(lite_message, _names, _lite_names, _queue_ids), max_size=4),
    ),
    st.builds(put_idempotent, _times, _names, st.sampled_from("ab"), _queue_ids),
    st.builds(encode_move, _moves, messages),
    st.builds(encode_redelivery, _redeliveries, messages),
)


def log_of(payloads: list[bytes]) -> list[Entry]:
    """Return entries whose payloads are 40 bytes apart, to leave room for entry headers."""
    entries = []
    position = 0
    for payload in payloads:
        position += 40
        entries.append(Entry(position, payload))
        position += len(payload)
    return entries


def machine_of(log: list[bytes]) -> ReplicatedState:
    machine = ReplicatedState()
    for entry in log_of(log):
        machine.apply(entry)
    return machine
