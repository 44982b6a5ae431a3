"""Tests that a group that has subscribed to a topic has a position in each of its queues."""

import pytest
from attrs import define, evolve

from dledger_py.broker.clients.current_readers import current_readers, current_topics
from dledger_py.broker.state import positions
from dledger_py.broker.state.commands.offsets import CommitOffsets, ResetOffsets
from dledger_py.broker.state.feature_level import ARCHIVE
from dledger_py.broker.state.needs import consumed_offset
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.remoting.commands.groups import DeleteGroup
from dledger_py.remoting.commands.heartbeats import (
    ConsumeFromWhere,
    ConsumerData,
    ConsumeType,
    Heartbeat,
    HeartbeatData,
    MessageModel,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.pop import FROM_FIRST, FROM_LAST
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.resets import CloneOffsets
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records
from tests.broker.archive.archive_harness import ArchiveHarness
from tests.broker.pop.pop_harness import pop

GROUP, TOPIC = "workers", "jobs"


@define(eq=False, slots=False)
class Scene(ArchiveHarness):
    def fill(self, queue_id: int, count: int = 5, topic: str = TOPIC) -> range:
        """Send messages to a queue, move them to the archive, and return their offsets."""
        first = self.machine.queues.next_offset(topic, queue_id)
        for _ in range(count):
            request = SendMessage(producer_group="p", topic=topic, queue_id=queue_id)
            assert 0 == self.answer(request, b"x").code
        offsets = range(first, first + count)
        self.archive(offsets, log_offset=offsets.stop, topic=topic, queue_id=queue_id)
        return offsets

    def join(self, group: str = GROUP, topic: str = TOPIC, **settings):
        """Connect a consumer, and return its connection."""
        subscriptions = (SubscriptionData(topic=topic),)
        data = ConsumerData(group_name=group, subscription_data_set=subscriptions, **settings)
        body = encode_heartbeat(HeartbeatData(client_id="c", consumer_data_set=(data,)))
        self.answer(Heartbeat(), body, by=(connection := self.connect()))
        return connection

    def start(self, queue_id: int, group: str = GROUP, topic: str = TOPIC, **how) -> int | None:
        query = QueryConsumerOffset(consumer_group=group, topic=topic, queue_id=queue_id, **how)
        frame = self.answer(query)
        assert frame.code in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND)
        return None if frame.code else int(frame.fields["offset"])

    def popped(self, group: str = GROUP, init_mode: int = FROM_LAST) -> list[tuple[int, int]]:
        request = pop(consumer_group=group, topic=TOPIC, init_mode=init_mode, max_msg_nums=32)
        found = []
        while records := decode_records(self.answer(request).body):
            found += ((record.queue_id, record.queue_offset) for record in records)
        return sorted(found)


def pull(offset: int) -> PullMessage:
    return PullMessage(
        consumer_group=GROUP,
        topic=TOPIC,
        queue_id=0,
        queue_offset=offset,
        max_msg_nums=2,
        sys_flag=CARRIES_SUBSCRIPTION,
        subscription="*",
    )


def in_queue(queue_id: int, offsets) -> list[tuple[int, int]]:
    return [(queue_id, offset) for offset in offsets]


@pytest.fixture
def scene(tmp_path):
    scene = Scene(tmp_path)
    scene.create_topic(TOPIC, "", queues=4)
    return scene


@pytest.fixture
def earlier_reader(scene):
    """A topic's first reader skips nothing, so only a later one can choose where it starts."""
    scene.join("earlier").close()


def test_a_group_that_received_nothing_starts_at_the_first_archived_message(scene):
    scene.join().close()
    scene.restore_own_snapshot()
    offsets = scene.fill(2)

    assert 0 == scene.start(2)
    assert in_queue(2, offsets) == scene.popped()


@pytest.mark.parametrize("attributes", ["", "+message.type=PRIORITY"])
def test_an_empty_pop_subscribes(tmp_path, attributes):
    scene = Scene(tmp_path)
    scene.create_topic(TOPIC, attributes, queues=4)
    assert [] == scene.popped()
    offsets = scene.fill(0)

    assert in_queue(0, offsets) == scene.popped()


def test_an_offset_query_subscribes(scene):
    scene.join(topic="other").close()
    assert 0 == scene.start(0)
    scene.fill(1)

    assert 0 == scene.start(1)


def test_a_new_leader_records_the_subscriptions_of_connected_consumers(scene):
    scene.leadership.leads = False
    connection = scene.join()
    scene.leadership.leads = True
    scene.heartbeats.role_changed()
    scene.end_iteration()
    connection.close()
    scene.fill(1)

    assert 0 == scene.start(1)


def test_a_follower_forwards_the_pop_that_subscribes(scene):
    scene.join(topic="other")
    scene.leadership.leads = False
    scene.ask(pop(consumer_group=GROUP, topic=TOPIC, poll_time=10_000))

    assert 1 == len(scene.leadership.relayed)


def test_a_group_from_an_older_release_has_a_position_in_its_other_queues(scene):
    level = scene.machine.feature_level
    highest, level.number = level.number, ARCHIVE
    scene.join().close()
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=((GROUP, TOPIC, 0, 0),)))
    offsets = scene.fill(1)
    assert scene.start(1) is None
    assert not scene.machine.subscribers.by_pair
    level.number = highest
    scene.join()

    assert 0 == scene.start(1)
    assert in_queue(1, offsets) == scene.popped()


@pytest.mark.usefixtures("earlier_reader")
def test_added_queues_are_read_from_the_start_and_hidden_ones_keep_their_history(scene):
    scene.fill(3)
    scene.create_topic(TOPIC, "", queues=2)
    scene.join()
    scene.create_topic(TOPIC, "", queues=8)
    scene.fill(3)
    scene.fill(7)

    assert [5, 0] == [scene.start(3), scene.start(7)]


def test_a_subscription_covers_a_topic_that_is_created_later(scene):
    scene.join(topic="later").close()
    scene.create_topic("later", "")
    scene.fill(1, topic="later")

    assert 0 == scene.start(1, topic="later")


def test_subscriptions_to_missing_topics_are_limited(scene, monkeypatch):
    monkeypatch.setattr(positions, "SPECULATIVE_ROWS_MAX", 1)
    for topic in ("not legal", "first", "second", TOPIC):
        scene.join(topic=topic).close()

    assert ["first", TOPIC] == scene.machine.subscribers.topics_of(GROUP)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_subscription_covers_a_recreated_topic(scene, is_recorded):
    scene.fill(0)
    scene.join(topic=TOPIC if is_recorded else "other").close()
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=((GROUP, TOPIC, 0, 5),)))
    scene.answer(DeleteTopic(topic=TOPIC))
    scene.create_topic(TOPIC, "")
    offsets = scene.fill(0)

    assert offsets[0] == scene.start(0)


def test_a_retry_topic_is_read_from_the_start(scene):
    scene.join(consume_from_where=ConsumeFromWhere.CONSUME_FROM_TIMESTAMP)
    scene.fill(0, topic="%RETRY%workers")

    assert 0 == scene.start(0, topic="%RETRY%workers")


@pytest.mark.usefixtures("earlier_reader")
def test_a_new_push_group_skips_only_what_preceded_its_subscription(scene):
    scene.fill(0)
    scene.fill(1, 3)
    scene.join().close()
    scene.restore_own_snapshot()
    scene.fill(0)
    scene.fill(1)
    scene.join()

    assert [5, 3] == [scene.start(0), scene.start(1)]


@pytest.mark.parametrize(("init_mode", "first"), [(FROM_LAST, 4), (FROM_FIRST, 0)])
@pytest.mark.usefixtures("earlier_reader")
def test_a_new_pop_group_chooses_how_much_history_it_reads(scene, init_mode, first):
    scene.fill(0)
    scene.fill(1)
    scene.join(consume_type=ConsumeType.CONSUME_POP).close()
    scene.fill(1)

    expected = in_queue(0, range(first, 5)) + in_queue(1, range(first, 10))
    assert expected == scene.popped(init_mode=init_mode)


@pytest.mark.parametrize(
    "settings",
    [
        {"consume_from_where": ConsumeFromWhere.CONSUME_FROM_TIMESTAMP},
        {"consume_type": ConsumeType.CONSUME_ACTIVELY},
    ],
)
@pytest.mark.usefixtures("earlier_reader")
def test_the_first_pull_records_the_start_that_a_consumer_has_chosen(scene, settings):
    scene.fill(0)
    scene.fill(1)
    scene.join(**settings)
    assert scene.start(0) is None
    assert [2, 3] == [record.queue_offset for record in decode_records(scene.answer(pull(2)).body)]
    scene.answer(pull(4))

    assert [2, None] == [scene.start(0), scene.start(1)]


@pytest.mark.usefixtures("earlier_reader")
def test_a_consumer_that_looks_up_the_end_too_late_is_moved_back(scene):
    scene.fill(0)
    scene.join(consume_type=ConsumeType.CONSUME_ACTIVELY)
    scene.fill(0)
    frame = scene.answer(pull(10))

    assert (ResponseCode.PULL_OFFSET_MOVED, "5") == (frame.code, frame.fields["nextBeginOffset"])
    assert 5 == scene.start(0)
    assert ResponseCode.PULL_NOT_FOUND == scene.answer(pull(10)).code


@pytest.mark.usefixtures("earlier_reader")
def test_a_follower_forwards_only_the_first_pull(scene):
    scene.fill(0)
    scene.join()
    for leads in (False, True, False):
        scene.leadership.leads = leads
        scene.ask(pull(5))

    assert 1 == len(scene.leadership.relayed)


def test_a_stored_offset_below_the_first_message_continues_at_the_first(scene):
    scene.join()
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=((GROUP, TOPIC, 0, 1),)))
    for _ in range(5):
        scene.send_with(TOPIC, b"x", {})
    scene.trim(TOPIC, 3)

    assert "3" == scene.answer(pull(scene.start(0))).fields["nextBeginOffset"]
    assert in_queue(0, [3, 4]) == scene.popped()


@pytest.mark.parametrize(("clean", "start"), [(False, 0), (True, 5)])
def test_a_subscription_is_deleted_with_the_offsets(scene, clean, start):
    scene.join().close()
    scene.fill(0)
    scene.answer(DeleteGroup(group_name=GROUP, clean_offset=clean))
    scene.join()

    assert start == scene.start(0)


def test_a_deleted_group_with_running_consumers_restarts_in_every_queue(scene):
    scene.join()
    scene.fill(0)
    scene.fill(1)
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=((GROUP, TOPIC, 0, 2),)))
    scene.answer(DeleteGroup(group_name=GROUP, clean_offset=True))

    assert [5, 5] == [scene.start(0), scene.start(1)]


def test_a_copy_of_the_offsets_includes_the_queues_without_one(scene):
    scene.join("source").close()
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=(("source", TOPIC, 0, 0),)))
    scene.fill(1)
    scene.join()
    scene.answer(CloneOffsets(src_group="source", dest_group=GROUP, topic=TOPIC, offline=True))

    assert 0 == scene.start(1)


def test_an_offline_group_without_offsets_holds_messages_and_has_lag(scene):
    scene.join().close()
    scene.join("fast").close()
    scene.fill(0)
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=(("fast", TOPIC, 0, 5),)))

    assert 0 == consumed_offset(scene.machine, TOPIC, 0)
    assert GROUP in current_readers(scene.context, TOPIC)
    assert TOPIC in current_topics(scene.context, GROUP)


def test_tools_and_broadcasting_consumers_do_not_subscribe(scene):
    scene.join("TOOLS_CONSUMER")
    scene.popped("TOOLS_CONSUMER")
    scene.start(0, "TOOLS_CONSUMER")
    scene.start(0, "missing")
    scene.join(message_model=MessageModel.BROADCASTING)
    scene.start(0, set_zero_if_not_found=False)
    scene.answer(pull(0))

    assert [] == scene.machine.subscribed_groups(TOPIC)


@pytest.mark.parametrize("archived_before", [0, 5])
@pytest.mark.usefixtures("earlier_reader")
def test_a_group_whose_subscription_was_lost_receives_everything_after_the_gap(
    scene, archived_before
):
    if archived_before:
        scene.fill(0, archived_before)
    scene.ledger.apply(LOSS_COMMAND)
    for _ in range(3):
        scene.answer(SendMessage(producer_group="p", topic=TOPIC, queue_id=0), b"x")
    first = scene.machine.queues.lowest_new_offset
    scene.ledger.apply(LOSS_COMMAND)  # A later loss must not hide these messages.
    scene.create_topic("other", "")

    assert in_queue(0, range(first, first + 3)) == scene.popped()


def commit(scene, offset: int, group: str = GROUP, topic: str = TOPIC) -> None:
    scene.apply(CommitOffsets(stamped_ms=scene.now_ms, commits=((group, topic, 0, offset),)))


def lose_writes(scene, topic: str = TOPIC) -> None:
    """Store five messages, report a loss, and store a message after the gap."""
    for _ in range(5):
        scene.send_with(topic, b"old", {})
    scene.ledger.apply(LOSS_COMMAND)
    scene.send_with(topic, b"new", {})


def moved_to(scene, consumer, offset: int, topic: str = TOPIC) -> int | None:
    """Pull, and return the offset to which the broker moves the consumer instead of serving it."""
    frame = scene.answer(evolve(pull(offset), topic=topic), by=consumer)
    is_moved = frame.code == ResponseCode.PULL_OFFSET_MOVED
    return int(frame.fields["nextBeginOffset"]) if is_moved else None


def offset_after_commit(scene, sender, offset: int, topic: str = TOPIC, **fields) -> int | None:
    request = UpdateConsumerOffset(
        consumer_group=GROUP, topic=topic, queue_id=0, commit_offset=offset, **fields
    )
    response = scene.answer(request, by=sender)
    stored = scene.machine.offsets.get(GROUP, topic, 0)
    assert (stored == offset) == (response.code == 0), "only a stored offset is confirmed"
    return stored


@pytest.mark.parametrize("topic", [TOPIC, f"%RETRY%{GROUP}"])
@pytest.mark.parametrize("committed", [None, 2])
def test_a_running_consumer_returns_to_the_offset_that_survived_a_loss(scene, topic, committed):
    consumer = scene.join()
    if committed is not None:
        commit(scene, committed, topic=topic)
    lose_writes(scene, topic)

    assert committed == offset_after_commit(scene, consumer, 5, topic)
    assert (committed or 0) == moved_to(scene, consumer, 5, topic)
    assert committed == offset_after_commit(scene, consumer, 5, topic)
    assert moved_to(scene, consumer, committed or 0, topic) is None
    assert 4 == offset_after_commit(scene, consumer, 4, topic)


def test_a_consumer_is_moved_back_although_another_has_resumed_first(scene):
    early = scene.join()
    lose_writes(scene)
    assert moved_to(scene, early, 0) is None
    assert 1 == offset_after_commit(scene, early, 1)
    late = scene.connect()

    assert 1 == offset_after_commit(scene, late, 5)
    assert 1 == moved_to(scene, late, 5)


def test_a_consumer_is_moved_back_again_after_a_loss_in_a_later_term(scene):
    consumer = scene.join()
    lose_writes(scene)
    assert moved_to(scene, consumer, 0) is None
    scene.ledger.view = evolve(scene.ledger.view, term=8)

    assert 0 == moved_to(scene, consumer, 5)


def test_the_first_command_after_a_loss_is_not_an_outdated_commit(scene):
    consumer = scene.join()
    scene.send_with(TOPIC, b"old", {})
    scene.ledger.apply(LOSS_COMMAND)

    assert offset_after_commit(scene, consumer, 1) is None


def send_after_a_loss(scene) -> int:
    """Leave the group with one unread message after a gap, and return its offset."""
    commit(scene, 5)
    lose_writes(scene)
    commit(scene, unread := scene.machine.queues.next_offset(TOPIC, 0))
    scene.send_with(TOPIC, b"unread", {})
    return unread


@pytest.mark.parametrize("has_heartbeat", [True, False])
def test_a_consumer_from_a_superseded_site_returns_to_its_groups_offset(scene, has_heartbeat):
    consumer = scene.join()
    if not has_heartbeat:
        consumer.close()
        consumer = scene.connect()
    unread = send_after_a_loss(scene)
    foreign = unread + 4_000_000

    assert unread == offset_after_commit(scene, consumer, foreign, by_consumer=True)
    assert unread == moved_to(scene, consumer, foreign)


@pytest.mark.parametrize("distance", [5, 2**62])
def test_a_consumer_can_skip_to_the_end_after_a_loss(scene, distance):
    consumer = scene.join()
    unread = send_after_a_loss(scene)

    assert unread + 1 == moved_to(scene, consumer, unread + distance)


def test_a_loss_does_not_move_a_group_that_has_consumed_everything(scene):
    consumer = scene.join()
    commit(scene, 5)
    lose_writes(scene)

    assert moved_to(scene, consumer, scene.machine.queues.next_offset(TOPIC, 0)) is None


@pytest.mark.parametrize(
    "settings",
    [{"consume_type": ConsumeType.CONSUME_ACTIVELY}, {"message_model": MessageModel.BROADCASTING}],
)
def test_a_loss_does_not_move_consumers_that_choose_their_offsets(scene, settings):
    consumer = scene.join(**settings)
    commit(scene, 2)
    lose_writes(scene)

    assert moved_to(scene, consumer, 4) is None
    assert 5 == offset_after_commit(scene, consumer, 5, by_consumer=True)


@pytest.mark.parametrize(("by_consumer", "expected"), [(None, 4), (True, 2)])
def test_a_tool_may_commit_for_a_stopped_group_after_a_loss(scene, by_consumer, expected):
    scene.join().close()
    commit(scene, 2)
    lose_writes(scene)

    assert expected == offset_after_commit(scene, scene.connect(), 4, by_consumer=by_consumer)


@pytest.mark.parametrize("how", [{"one_way": True}, {"language": "GO"}], ids=["Java", "Go"])
def test_an_apache_consumer_may_not_commit_before_its_heartbeat_after_a_loss(scene, how):
    scene.join().close()
    commit(scene, 2)
    lose_writes(scene)

    scene.ask(
        UpdateConsumerOffset(consumer_group=GROUP, topic=TOPIC, queue_id=0, commit_offset=5), **how
    )
    scene.commits.propose()
    scene.end_iteration()

    assert 2 == scene.machine.offsets.get(GROUP, TOPIC, 0)


@pytest.mark.parametrize(("offset", "expected"), [(0, None), (10, 5)])
@pytest.mark.usefixtures("earlier_reader")
def test_a_loss_does_not_change_what_a_consumer_may_choose(scene, offset, expected):
    scene.fill(0)
    consumer = scene.join()
    lose_writes(scene)

    assert expected == moved_to(scene, consumer, offset)


def test_a_follower_forwards_a_pull_per_second_while_messages_remain_before_a_gap(scene):
    scene.join()
    lose_writes(scene)
    scene.leadership.leads = False
    for elapsed_ms in (0, 10, 1000):
        scene.advance(elapsed_ms)
        scene.ask(pull(3))

    assert 2 == len(scene.leadership.relayed)


def test_a_follower_forwards_the_pull_with_which_a_consumer_resumes_before_a_gap(scene):
    """The leader refuses the consumer's commits until it has seen that pull."""
    scene.join()
    lose_writes(scene)
    scene.leadership.leads = False
    forwarded = []
    for offset in (5, 0, 0, 3):
        scene.ask(pull(offset))
        forwarded.append(len(scene.leadership.relayed))

    assert [1, 2, 2, 2] == forwarded


def test_a_copy_of_offsets_cancels_a_pending_reset(scene):
    for group in (GROUP, "source"):
        scene.join(group)
    for _ in range(5):
        scene.send_with(TOPIC, b"x", {})
    commit(scene, 4, "source")
    scene.apply(ResetOffsets(stamped_ms=scene.now_ms, group=GROUP, topic=TOPIC, queues=((0, 1),)))
    scene.answer(CloneOffsets(src_group="source", dest_group=GROUP, topic=TOPIC))

    assert 4 == scene.start(0)
    assert moved_to(scene, scene.connect(), 4) is None


@pytest.mark.usefixtures("earlier_reader")
def test_a_broadcasting_consumer_does_not_choose_where_its_group_starts(scene):
    history = scene.fill(0)
    scene.join(consume_from_where=ConsumeFromWhere.CONSUME_FROM_TIMESTAMP).close()
    broadcasting = scene.join(message_model=MessageModel.BROADCASTING)
    scene.answer(pull(history.stop), by=broadcasting)
    broadcasting.close()

    assert scene.start(0) is None


def test_a_broadcasting_consumer_is_not_moved_back_to_its_groups_offset(scene):
    clustering, broadcasting = scene.join(), scene.connect()
    scene.beat(GROUP, TOPIC, by=broadcasting, model=MessageModel.BROADCASTING)
    lose_writes(scene)

    assert [None, 0] == [moved_to(scene, consumer, 5) for consumer in (broadcasting, clustering)]
