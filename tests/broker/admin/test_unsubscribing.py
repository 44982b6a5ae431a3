"""Tests of unsubscribing a consumer group from one topic."""

import pytest

from dledger_py.admin import Admin
from dledger_py.broker.state.change_times import SUBSCRIPTION, subscription_name
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.locks import LockQueues
from dledger_py.broker.state.commands.offsets import (
    CommitOffsets,
    ResetOffsets,
    Subscribe,
    Unsubscribe,
)
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup
from dledger_py.broker.state.readers import readers_of, topics_read_by
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.client import ResponseError
from dledger_py.ledger.machine import RoleView
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig, UnsubscribeGroup
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.pop import FROM_FIRST
from dledger_py.remoting.commands.resets import CloneOffsets
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from tests.broker.harness import header
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, RETRIES, PopHarness
from tests.broker.running_brokers import dial
from tests.broker.state.contents import state_digest
from tests.polling import PATIENCE_S, wait_until
from tests.proxy.harness import open_other_group, open_site

TOPIC = "orders"
QUEUES = {"read_queue_nums": 2, "write_queue_nums": 2, "perm": 6}


@pytest.fixture
def harness(tmp_path):
    harness = PopHarness(tmp_path).populate()
    harness.ask(CreateTopic(topic="other", **QUEUES))
    return harness


def request(group=GROUP, topic=TOPIC, **fields):
    return UnsubscribeGroup(consumer_group=group, topic=topic, **fields)


def leave_and_unsubscribe(harness):
    harness.beat(GROUP, "other")
    assert 0 == harness.ask(request()).code


def commit(**fields):
    return UpdateConsumerOffset(
        consumer_group=GROUP, topic=TOPIC, queue_id=0, commit_offset=0, **fields
    )


def reset(harness, group=GROUP, topic=TOPIC):
    command = ResetOffsets(stamped_ms=harness.now_ms, group=group, topic=topic, queues=((1, 0),))
    harness.context.proposer.propose(command)
    harness.end_iteration()


def test_the_position_in_the_topic_is_deleted_and_everything_else_is_kept(harness):
    state = harness.machine
    harness.send(b"retried")
    harness.pop(init_mode=FROM_FIRST)
    harness.advance(INVISIBLE_MS)
    harness.send(b"in flight", b"waiting")
    (handle,) = harness.pop(queue_id=0, max_msg_nums=1).handles
    harness.beat("audit", TOPIC, by=harness.connect())
    for group, topic in ((GROUP, TOPIC), (GROUP, "other"), ("audit", TOPIC)):
        reset(harness, group, topic)
        lock = LockQueues(stamped_ms=harness.now_ms, group=group, owner="c", queues=((topic, 1),))
        harness.context.proposer.propose(lock)
    harness.beat(GROUP, "other")
    assert RETRIES in topics_read_by(state, GROUP)
    assert state.pops.count

    preview = header(UnsubscribeGroup, harness.ask(request(check_only=True)))
    assert (True, 3) == (preview.is_subscribed, preview.unconsumed_messages)
    assert 0 == harness.ask(request()).code
    harness.ack(handle)
    harness.advance(2 * INVISIBLE_MS)

    assert ["audit"] == readers_of(state, TOPIC)
    assert ["other", "%RETRY%shop"] == topics_read_by(state, GROUP)
    assert 0 == state.pops.count
    assert state.locks.get(GROUP, TOPIC, 1)
    for table in (state.offsets, state.resets):
        assert [["audit", TOPIC], [GROUP, "other"]] == [row[:2] for row in table.state()]


def test_a_late_commit_does_not_subscribe_the_group_again(harness):
    harness.beat("audit", TOPIC, by=harness.connect())
    reset(harness, "audit")
    leave_and_unsubscribe(harness)

    assert 0 == harness.ask(commit(by_consumer=True)).code
    harness.context.proposer.propose(CommitOffsets(stamped_ms=1, commits=((GROUP, TOPIC, 0, 0),)))
    for by_tool in (commit(), CloneOffsets(src_group="audit", dest_group=GROUP, topic=TOPIC)):
        assert "was unsubscribed" in harness.ask(by_tool).remark
    assert ["audit"] == readers_of(harness.machine, TOPIC)


def test_a_rejected_commit_does_not_restore_a_deleted_group(harness):
    leave_and_unsubscribe(harness)
    harness.ledger.apply(encode_command(DeleteGroup(stamped_ms=harness.now_ms, name=GROUP)))

    assert "was unsubscribed" in harness.ask(commit(by_consumer=False)).remark
    assert GROUP not in harness.machine.groups


@pytest.mark.parametrize(
    "subscribe",
    [
        lambda harness: harness.beat(GROUP, TOPIC),
        lambda harness: harness.ask(
            QueryConsumerOffset(consumer_group=GROUP, topic=TOPIC, queue_id=0)
        ),
        reset,
    ],
)
def test_a_consumer_or_a_reset_subscribes_the_group_again(harness, subscribe):
    leave_and_unsubscribe(harness)
    subscribe(harness)

    assert 0 == harness.ask(commit()).code
    assert 0 == harness.machine.offsets.get(GROUP, TOPIC, 0)


def test_the_subscription_to_a_deleted_topic_can_be_ended(harness):
    harness.ask(DeleteTopic(topic=TOPIC))
    leave_and_unsubscribe(harness)
    harness.ask(CreateTopic(topic=TOPIC, **QUEUES))

    assert [] == readers_of(harness.machine, TOPIC)


def test_the_time_is_recorded_where_the_group_had_not_subscribed(harness):
    assert not header(UnsubscribeGroup, harness.ask(request("new", check_only=True))).is_subscribed
    assert 0 == harness.ask(request("new")).code

    name = subscription_name("new", TOPIC)
    assert harness.now_ms == harness.machine.change_times.get(SUBSCRIPTION, name)


@pytest.mark.parametrize(
    ("refused", "reason"),
    [
        (request(), "still subscribe"),
        (request(topic=RETRIES), "own retry topics"),
        (request(topic="no such name"), "invalid topic name"),
        (request("lite", "other"), "is bound to"),
    ],
)
def test_a_subscription_that_would_continue_is_not_ended(harness, refused, reason):
    config = GroupConfig(group_name="lite", attributes={"+lite.bind.topic": "other"})
    harness.ask(CreateGroup(), encode_body(config))
    # The latest heartbeat of the group omits the topic, but its first consumer still has it.
    harness.beat(GROUP, "other", client_id="c2", by=harness.connect())
    before = state_digest(harness.machine)

    assert reason in harness.ask(refused).remark
    assert before == state_digest(harness.machine)


async def test_every_broker_group_is_changed_unless_one_of_them_refuses(tmp_path):
    async with open_site(tmp_path) as first, open_other_group(first, "broker-b") as second:
        states = [(await site.broker()).state for site in (first, second)]
        for site in (first, second):
            await site.create_topic(TOPIC)
            await site.create_group(GROUP)
            await site.ask(QueryConsumerOffset(consumer_group=GROUP, topic=TOPIC, queue_id=0))
            await site.ask(SendMessage(producer_group="p", topic=TOPIC, queue_id=0), b"x")
        admin, table = Admin(first.name_server), (await second.broker()).client_table
        data = ConsumerData(
            group_name=GROUP, subscription_data_set=(SubscriptionData(topic=TOPIC),)
        )
        heartbeat = encode_heartbeat(HeartbeatData(client_id="c", consumer_data_set=(data,)))
        async with dial(await second.group.wait_leader()) as consumer:
            await consumer.call(Heartbeat(), heartbeat, timeout_s=PATIENCE_S)
            with pytest.raises(ResponseError, match="still subscribe"):
                await admin.unsubscribe(GROUP, TOPIC)
        assert [[GROUP], [GROUP]] == [readers_of(state, TOPIC) for state in states]
        await wait_until(lambda: table.consumer_group(GROUP) is None)

        assert 2 == await admin.unsubscribe(GROUP, TOPIC, force=True)
        assert [[], []] == [readers_of(state, TOPIC) for state in states]


def visit_follower(harness, group):
    """Start and stop a consumer while this member is not the leader."""
    harness.leadership.leads = False
    harness.ledger.view = RoleView(role="follower", term=7, leader=None, ready=False)
    consumer = harness.connect()
    harness.beat(group, TOPIC, by=consumer)
    consumer.close()


def elect(harness):
    harness.leadership.leads = True
    harness.heartbeats.role_changed()
    harness.end_iteration()


def test_a_consumer_that_stops_before_a_leader_is_elected_subscribes(harness):
    visit_follower(harness, "brief")
    harness.ticks_ms += 3_600_000
    harness.heartbeats.expire()
    elect(harness)
    assert "brief" in readers_of(harness.machine, TOPIC)
    assert "brief" in harness.machine.groups


def test_a_new_leader_does_not_restore_a_subscription_that_has_ended(harness):
    visit_follower(harness, "brief")
    row = SubscriberRow("brief", TOPIC, harness.now_ms, ())
    for command in (
        Subscribe(stamped_ms=harness.now_ms, rows=(row,)),
        Unsubscribe(stamped_ms=harness.now_ms, group="brief", topic=TOPIC),
    ):
        harness.ledger.apply(encode_command(command))
    elect(harness)
    assert "brief" not in readers_of(harness.machine, TOPIC)


def test_a_follower_remembers_a_consumer_that_the_leader_never_saw(harness):
    visit_follower(harness, "brief")
    harness.ledger.view = RoleView(role="follower", term=8, leader="n1", ready=False)
    harness.ticks_ms += 3_600_000
    harness.heartbeats.expire()
    elect(harness)
    assert "brief" in readers_of(harness.machine, TOPIC)


def test_a_new_leader_does_not_record_a_subscription_that_was_ended_beforehand(harness):
    visit_follower(harness, "brief")
    command = Unsubscribe(stamped_ms=harness.now_ms, group="brief", topic=TOPIC)
    harness.ledger.apply(encode_command(command))
    elect(harness)
    assert "brief" not in harness.machine.groups


def test_a_new_leader_does_not_re_create_a_deleted_group(harness):
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="brief")))
    visit_follower(harness, "brief")
    harness.ledger.apply(encode_command(DeleteGroup(stamped_ms=harness.now_ms, name="brief")))
    elect(harness)
    assert "brief" not in harness.machine.groups
