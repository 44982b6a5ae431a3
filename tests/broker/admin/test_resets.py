"""Tests of resetting and cloning consumer offsets."""

import pytest
from attrs import evolve

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.admin import resets as handler
from dledger_py.broker.state.readers import readers_of
from dledger_py.ledger.errors import NotLeader
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.pull import (
    CARRIES_SUBSCRIPTION,
    COMMITS_OFFSET,
    MAY_SUSPEND,
    PullMessage,
)
from dledger_py.remoting.commands.resets import (
    CloneOffsets,
    OffsetsByQueue,
    ResetClientOffsets,
    ResetOffsets,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.harness import BrokerHarness, header
from tests.broker.pop.pop_harness import PopHarness, pop

GROUP = "shop"
START_MS = 1_700_000_000_000


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    return with_messages(BrokerHarness(tmp_path))


@pytest.fixture
def classic(tmp_path) -> BrokerHarness:
    return with_messages(BrokerHarness(tmp_path, server_side_reset=False))


def with_messages(harness: BrokerHarness) -> BrokerHarness:
    """Store ten messages 10 ms apart in queue 0, and one message in queue 1."""
    for topic in ("orders", "bills"):
        harness.ask(CreateTopic(topic=topic, read_queue_nums=2, write_queue_nums=2, perm=6))
    for group in (GROUP, "audit"):
        harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=group)))
    for _ in range(10):
        harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0), b"x")
        harness.now_ms += 10
    harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=1), b"x")
    return harness


def reset(time_ms: int = 0, group: str = GROUP, topic: str = "orders", **fields) -> ResetOffsets:
    timestamp = START_MS + time_ms if time_ms >= 0 else time_ms
    return ResetOffsets(group=group, topic=topic, timestamp=timestamp, **fields)


def commit(offset: int, queue_id: int = 0, group: str = GROUP) -> UpdateConsumerOffset:
    return UpdateConsumerOffset(
        consumer_group=group, topic="orders", queue_id=queue_id, commit_offset=offset
    )


def pull(offset: int, queue_id: int = 0, flags: int = 0, **fields) -> PullMessage:
    defaults = {"subscription": "*", "max_msg_nums": 32, "consumer_group": GROUP} | fields
    return PullMessage(
        topic="orders",
        queue_id=queue_id,
        queue_offset=offset,
        sys_flag=CARRIES_SUBSCRIPTION | flags,
        **defaults,
    )


def committed(harness: BrokerHarness, queue_id: int = 0, group: str = GROUP) -> int | None:
    answer = harness.ask(
        QueryConsumerOffset(
            consumer_group=group, topic="orders", queue_id=queue_id, set_zero_if_not_found=False
        )
    )
    return int(answer.fields["offset"]) if answer.code == 0 else None


def targets(answer) -> dict[int, int]:
    assert 0 == answer.code, answer.remark
    table = decode_body(OffsetsByQueue, answer.body).offset_table
    assert {("orders", "broker-a")} == {(queue.topic, queue.broker_name) for queue in table}
    return {queue.queue_id: offset for queue, offset in table.items()}


def moved(harness: BrokerHarness, request: PullMessage, **how) -> tuple[int, int]:
    answer = harness.ask(request, **how)
    return answer.code, header(PullMessage, answer).next_begin_offset


# --- reset requests ---


@pytest.mark.parametrize(
    "request_, found",
    [
        (reset(-1), {0: 10, 1: 1}),
        (reset(0), {0: 0, 1: 0}),
        (reset(45), {0: 5, 1: 0}),
        (reset(50), {0: 5, 1: 0}),
        (reset(10_000), {0: 10, 1: 1}),
        (reset(45, is_force=True), {0: 5, 1: 0}),
        (reset(45, offset=3), {0: 5, 1: 0}),
        (reset(45, queue_id=-1, offset=3), {0: 5, 1: 0}),
        (reset(45, queue_id=0), {0: 5}),
        (reset(45, queue_id=0, offset=-1), {0: 5}),
        (reset(45, queue_id=0, offset=3), {0: 3}),
        (reset(45, queue_id=0, offset=11), {0: 10}),
        (reset(-1, queue_id=1), {1: 1}),
    ],
    ids=str,
)
def test_a_reset_chooses_the_expected_offsets(harness, request_, found) -> None:
    assert found == targets(harness.ask(request_))
    assert found == {q: committed(harness, q) for q in (0, 1) if committed(harness, q) is not None}


@pytest.mark.parametrize("read", [pull(10), pop(queue_id=0)], ids=["pull", "pop"])
def test_a_reset_to_one_past_the_end_does_not_skip_the_next_message(tmp_path, read) -> None:
    harness = with_messages(PopHarness(tmp_path))
    harness.ask(reset(queue_id=0, offset=11))
    harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0), b"next")
    assert [b"next"] == [record.body for record in decode_records(harness.ask(read).body)]


@pytest.mark.parametrize(
    "request_, code",
    [
        (reset(topic="none"), 17),
        (reset(group="none"), 26),
        (reset(queue_id=2), 29),
        (reset(queue_id=0, offset=12), 1),
        (reset(queue_id=0, offset=-2), 1),
    ],
    ids=str,
)
def test_an_invalid_reset_is_rejected(harness, request_, code) -> None:
    assert code == harness.ask(request_).code
    assert 0 == harness.machine.resets.count


def test_a_topic_without_read_queues_has_nothing_to_reset(harness) -> None:
    harness.ask(CreateTopic(topic="orders", read_queue_nums=0, write_queue_nums=2, perm=6))

    response = harness.ask(reset(-1))

    assert (response.code, response.body) == (0, b'{"offsetTable":{}}')


@pytest.mark.parametrize("deletion, code", [("topic", 17), ("group", 26)])
def test_a_reset_is_rejected_if_its_topic_or_group_is_deleted_concurrently(
    harness, deletion, code
) -> None:
    """Both are proposed in one iteration, so the deletion is applied first."""
    if deletion == "topic":
        harness.put(DeleteTopic(topic="orders"))
    else:
        harness.put(DeleteGroup(group_name=GROUP))
    harness.put(reset(-1))
    harness.end_iteration()

    assert code == harness.client.answers[-1].code


def test_uncached_store_times_are_read_in_threads(harness) -> None:
    harness.ledger.cached = False
    assert harness.ask(reset(45)) is None
    for _ in range(20):
        harness.cold_reads.run()
    harness.end_iteration()

    assert {0: 5, 1: 0} == targets(harness.client.answers[-1])


def test_resetting_a_topic_with_many_queues_lets_other_requests_run(harness, monkeypatch) -> None:
    monkeypatch.setattr(handler, "QUEUES_PER_SLICE", 1)
    early = harness.ask(reset(-1))
    iterations = 0
    while harness.cold_reads.jobs:
        harness.cold_reads.run()
        iterations += 1
    harness.end_iteration()

    assert early is None
    assert 2 == iterations
    assert {0: 10, 1: 1} == targets(harness.client.answers[-1])


def test_a_reset_reports_its_outcome(harness) -> None:
    harness.put(reset(-1))
    harness.ledger.refuse(NotLeader(None))

    assert 14 == harness.client.answers[-1].code


@pytest.mark.parametrize("request_", [reset(), CloneOffsets(src_group="a", dest_group="b")])
def test_followers_forward_resets_and_clones(harness, request_) -> None:
    harness.leadership.leads = False
    harness.ask(request_)

    assert [request_.code] == [frame.code for frame in harness.leadership.relayed]


# --- how consumers adopt a reset ---


@pytest.mark.parametrize("way", ["leader", "follower", "forwarded"])
def test_a_broadcasting_consumer_leaves_a_reset_to_the_clustering_consumers(harness, way) -> None:
    broadcasting = harness.connect()
    harness.beat(GROUP, "orders")
    harness.beat(GROUP, "orders", client_id="b", by=broadcasting, model=MessageModel.BROADCASTING)
    harness.ask(pull(10, flags=MAY_SUSPEND, suspend_timeout_millis=9000), by=broadcasting)
    harness.ask(reset(queue_id=0, offset=5))
    how = {"by": broadcasting}
    if way == "forwarded":
        how = {"by": harness.connect(), "fields": {BORN_HOST: "{}:{}".format(*broadcasting.remote)}}

    harness.leadership.leads = way != "follower"
    assert (0, 10) == moved(harness, pull(5), **how)
    harness.leadership.leads = True
    harness.ticks_ms += 50
    harness.end_iteration()

    assert (21, 5) == moved(harness, pull(8))
    assert 21 not in [answer.code for answer in broadcasting.answers]


def test_a_reset_moves_a_broadcasting_consumer_that_has_its_own_group(harness) -> None:
    harness.beat(GROUP, "orders", model=MessageModel.BROADCASTING)
    harness.ask(reset(queue_id=0, offset=5))

    assert (21, 5) == moved(harness, pull(8))


@pytest.mark.parametrize("had_offset", [False, True])
def test_a_reset_does_not_make_a_topic_wait_for_broadcasting_consumers(harness, had_offset) -> None:
    if had_offset:  # It belongs to clustering consumers that are stopped.
        harness.ask(commit(8))
    harness.beat(GROUP, "orders", model=MessageModel.BROADCASTING)
    harness.ask(reset(0))

    assert (0, 10) == moved(harness, pull(0))
    assert [GROUP] == readers_of(harness.machine, "orders")
    assert (0, 1) == moved(harness, evolve(pull(0), queue_id=1))

    assert [GROUP] * had_offset == readers_of(harness.machine, "orders")


@pytest.mark.parametrize("at", [8, 3, 10, 99, -1])
def test_the_next_pull_is_redirected_regardless_of_its_offset(harness, at) -> None:
    harness.ask(commit(8))
    harness.ask(reset(queue_id=0, offset=5))

    assert (21, 5) == moved(harness, pull(at))
    assert (0, 10) == moved(harness, pull(5))
    assert 0 == harness.machine.resets.count
    assert (0, 10) == moved(harness, pull(6))


def test_a_consumer_is_not_redirected_again_while_the_reset_is_being_ended(harness) -> None:
    harness.ask(reset(queue_id=0, offset=5))
    harness.put(pull(5, max_msg_nums=1))
    # The pull completes, but the end of the reset is not applied yet.
    harness.ledger.barriers.pop()(None)
    harness.put(pull(6))
    harness.ledger.barriers.pop()(None)

    assert [0, 0] == [answer.code for answer in harness.client.answers[-2:]]


def test_other_queues_and_groups_are_unaffected(harness) -> None:
    harness.ask(reset(queue_id=0, offset=5))

    assert (0, 1) == moved(harness, pull(0, queue_id=1))
    assert (0, 10) == moved(harness, pull(8, consumer_group="audit"))


def test_commits_are_ignored_until_the_reset_is_adopted(harness) -> None:
    harness.ask(commit(8))
    harness.put(commit(9), one_way=True)
    harness.ask(reset(queue_id=0, offset=5))
    harness.ask(commit(10))
    harness.ask(pull(10, flags=COMMITS_OFFSET, commit_offset=10))
    harness.ticks_ms += 100
    harness.end_iteration()
    assert 5 == committed(harness)

    harness.put(commit(10), one_way=True)
    harness.put(pull(5, flags=COMMITS_OFFSET, commit_offset=10))
    harness.end_iteration()
    harness.ticks_ms += 100
    harness.end_iteration()
    assert 5 == committed(harness)

    harness.ask(commit(6))
    assert 6 == committed(harness)


def test_committing_the_reset_offset_adopts_the_reset(harness) -> None:
    """The Java consumer does this before it drops the queue and starts again."""
    harness.ask(reset(queue_id=0, offset=5))
    harness.ask(pull(8))
    harness.ask(commit(5))
    harness.ask(commit(7))

    assert 7 == committed(harness)
    assert (0, 10) == moved(harness, pull(8))


def test_a_consumer_that_ignores_a_reset_is_redirected_only_once(harness) -> None:
    """An example is a pull consumer that manages its own offsets."""
    harness.ask(reset(queue_id=0, offset=5))
    other = harness.connect()

    assert (21, 5) == moved(harness, pull(8))
    assert (21, 5) == moved(harness, pull(8), by=other)
    assert (0, 10) == moved(harness, pull(8))
    assert (0, 10) == moved(harness, pull(8), by=other)
    assert 0 == harness.machine.resets.count


def test_resetting_to_the_same_offset_again_is_a_new_reset(harness) -> None:
    harness.ask(reset(queue_id=0, offset=5))
    harness.ask(pull(8))
    harness.ask(commit(5))
    harness.now_ms += 1
    harness.ask(reset(queue_id=0, offset=5))

    assert (21, 5) == moved(harness, pull(8))


def test_a_held_pull_is_redirected_immediately(harness) -> None:
    assert harness.ask(pull(10, flags=MAY_SUSPEND, suspend_timeout_millis=15_000)) is None
    harness.ask(reset(queue_id=0, offset=5))
    answer = next(a for a in harness.client.answers if a.remark == "OFFSET_RESET")

    assert (21, 5) == (answer.code, header(PullMessage, answer).next_begin_offset)


def test_a_pull_from_the_reset_offset_can_be_held(harness) -> None:
    harness.ask(reset(-1))
    early = harness.ask(pull(10, flags=MAY_SUSPEND, suspend_timeout_millis=15_000))
    harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0), b"x")

    assert early is None
    assert [0] == [a.code for a in harness.client.answers if "nextBeginOffset" in a.fields]
    assert {1} == {row[2] for row in harness.machine.resets.state()}


def test_an_unconfirmed_leader_does_not_redirect_consumers(harness) -> None:
    harness.ask(reset(queue_id=0, offset=5))
    harness.put(pull(8))
    harness.ledger.refuse(NotLeader(None))
    assert 19 == harness.client.answers[-1].code

    harness.leadership.leads = False
    for offset in (8, 5):
        harness.ask(pull(offset))
    assert 2 == len(harness.leadership.relayed)
    assert 1 == harness.machine.resets.count


def test_a_reset_whose_end_proposal_failed_ends_with_the_next_pull(harness) -> None:
    harness.ask(reset(queue_id=0, offset=5))
    harness.put(pull(5))
    harness.ledger.barriers.pop()(None)
    harness.ledger.refuse(NotLeader(None))
    assert 1 == harness.machine.resets.count

    harness.ask(pull(5))
    assert 0 == harness.machine.resets.count


# --- classic (client-side) resets ---


def consume(harness: BrokerHarness, *offsets: int, **how) -> None:
    harness.beat(GROUP, "orders", **how)
    for queue_id, offset in enumerate(offsets):
        harness.ask(commit(offset, queue_id))


@pytest.mark.parametrize(
    "request_, found",
    [
        (reset(-1, is_force=True), {0: 10, 1: 1}),
        (reset(-1), {0: 8, 1: 0}),
        (reset(45), {0: 5, 1: 0}),
    ],
    ids=str,
)
def test_a_classic_reset_sends_the_offsets_to_the_consumers(classic, request_, found) -> None:
    consume(classic, 8, 0)
    answer = classic.ask(request_)

    assert found == targets(answer)
    push = classic.client.told[-1]
    assert isinstance(push, ResetClientOffsets)
    assert (GROUP, "orders", request_.timestamp) == (push.group, push.topic, push.timestamp)
    assert 8 == committed(classic)
    assert 0 == classic.machine.resets.count


@pytest.mark.parametrize(
    "language, body",
    [
        (
            "JAVA",
            b'{"offsetTable":{{"brokerName":"broker-a","queueId":0,"topic":"orders"}:5,'
            b'{"brokerName":"broker-a","queueId":1,"topic":"orders"}:0}}',
        ),
        (
            "CPP",
            b'{"offsetTable":[{"brokerName":"broker-a","offset":5,"queueId":0,"topic":"orders"},'
            b'{"brokerName":"broker-a","offset":0,"queueId":1,"topic":"orders"}]}',
        ),
    ],
)
def test_a_classic_reset_uses_the_body_format_of_each_client_language(
    classic, language, body
) -> None:
    consume(classic, 8, 1, language=language)
    classic.ask(reset(45))

    assert body == classic.client.told_bodies[-1]


def test_a_classic_reset_requires_online_consumers(classic) -> None:
    classic.ask(commit(8))

    assert 206 == classic.ask(reset(45)).code


def test_a_classic_reset_requires_consumers_that_support_it(classic) -> None:
    consume(classic, 8, 1)
    classic.table.consumer_group(GROUP).clients["c1"].version = 27
    answer = classic.ask(reset(45))

    assert (1, "version=27") == (answer.code, answer.remark.split()[-1])
    assert not [sent for sent in classic.client.told if isinstance(sent, ResetClientOffsets)]


def test_a_classic_reset_requires_existing_offsets(classic) -> None:
    consume(classic, 8)

    assert 1 == classic.ask(reset(45)).code


def test_consumers_may_leave_while_the_offsets_are_looked_up(classic) -> None:
    consume(classic, 8, 0)
    classic.ledger.cached = False
    classic.put(reset(45))
    classic.client.close()
    other = classic.connect()
    classic.client.closed = False
    for _ in range(20):
        classic.cold_reads.run()

    assert 206 == classic.client.answers[-1].code
    assert not other.told


# --- cloning offsets ---


def test_a_clone_replaces_existing_offsets(harness) -> None:
    harness.ask(commit(3))
    harness.ask(commit(9, queue_id=1, group="audit"))
    harness.put(commit(4), one_way=True)
    answer = harness.ask(CloneOffsets(src_group=GROUP, dest_group="audit"))

    assert 0 == answer.code
    assert (4, None) == (committed(harness, 0, "audit"), committed(harness, 1, "audit"))
    assert 4 == committed(harness)


def test_a_clone_moves_a_running_push_consumer(harness) -> None:
    harness.ask(commit(3, group="audit"))
    harness.beat(GROUP, "orders")
    harness.ask(commit(10))
    harness.ask(CloneOffsets(src_group="audit", dest_group=GROUP))
    harness.ask(commit(10))

    assert (21, 3) == moved(harness, pull(10))


def test_a_clone_moves_a_group_that_has_popped_messages(tmp_path) -> None:
    harness = PopHarness(tmp_path).populate()
    harness.send(b"0", b"1")
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="audit")))
    harness.ask(commit(0, group="audit"))
    harness.ack(harness.pop().handles[0])
    harness.ask(CloneOffsets(src_group="audit", dest_group=GROUP))

    assert [b"0", b"1"] == harness.pop().bodies


def test_cloning_many_offsets_is_split_into_entries_that_fit_the_log(harness, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.broker.admin.resets.OFFSETS_PER_ENTRY_MAX", 1)
    for queue_id in (0, 1):
        harness.ask(commit(queue_id + 5, queue_id=queue_id))
    before = harness.ledger.entries
    answer = harness.ask(CloneOffsets(src_group=GROUP, dest_group="audit"))
    entries = harness.ledger.entries - before

    assert 0 == answer.code
    assert [5, 6] == [committed(harness, queue_id, "audit") for queue_id in (0, 1)]
    assert 3 == entries  # One entry has the pending commits, and two have the cloned offsets.


@pytest.mark.parametrize(
    "fields, copied",
    [
        ({"topic": "orders"}, 3),
        ({"topic": "bills"}, None),
        ({"topic": "none"}, None),
        ({}, None),  # The connected consumers subscribe to another topic.
        ({"offline": True}, 3),
    ],
)
def test_a_clone_copies_the_selected_offsets(harness, fields, copied) -> None:
    harness.ask(commit(3))
    harness.beat(GROUP, "orders" if fields.get("topic") == "orders" else "bills")
    answer = harness.ask(CloneOffsets(src_group=GROUP, dest_group="audit", **fields))

    assert 0 == answer.code
    assert copied == committed(harness, 0, "audit")


def test_offsets_are_not_cloned_to_a_missing_group(harness) -> None:
    harness.ask(commit(3))

    assert 26 == harness.ask(CloneOffsets(src_group=GROUP, dest_group="none")).code
    assert () == harness.machine.offsets.topics_of("none")


def test_a_clone_whose_first_proposal_failed_can_be_retried(harness) -> None:
    harness.put(CloneOffsets(src_group=GROUP, dest_group="audit"))
    harness.ledger.refuse(NotLeader(None))

    assert 14 == harness.client.answers[-1].code
