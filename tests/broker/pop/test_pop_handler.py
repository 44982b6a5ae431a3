"""Tests of message selection, long polling and responses for pop requests."""

from collections.abc import Callable
from typing import Any

import pytest

from dledger_py.broker.pop import batch as pop_batch
from dledger_py.broker.pop import operation, search
from dledger_py.broker.pop import selection as pop_selection
from dledger_py.broker.state import pops as table
from dledger_py.broker.state.codec import decode_command, encode_command
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.pops import PopMessages
from dledger_py.ledger.errors import Indefinite, NotLeader
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pop import (
    Notification,
    PeekMessage,
    PollingInfo,
)
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.harness import FakeLedger, header
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopHarness, PopResult, pop, waiting


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    return PopHarness(tmp_path).populate()


def in_flight(harness: PopHarness) -> int:
    return sum(queue.in_flight for _key, queue in harness.machine.pops.queues())


def progress(harness: PopHarness, topic: str = "orders") -> dict[int, int]:
    return dict(harness.machine.offsets.of_topic(GROUP, topic))


# --- getting messages ----------------------------------------------------------------------------


def test_a_popped_message_is_delivered_to_one_consumer(harness) -> None:
    harness.send(b"0", b"1", b"2")
    first, second, third = (harness.pop(max_msg_nums=2) for _ in range(3))

    assert [b"0", b"1"] == first.bodies
    assert [b"2"] == second.bodies
    assert (210, []) == (third.code, third.bodies)
    assert (1, 0) == (first.reply.rest_num, second.reply.rest_num)
    assert 3 == in_flight(harness)
    assert {0: 0} == progress(harness)


def test_a_pop_searches_all_queues_and_lists_offsets_by_queue(harness) -> None:
    harness.send(b"0", b"1")
    harness.send(b"2", queue_id=1)
    got = harness.pop()

    assert {b"0", b"1", b"2"} == set(got.bodies)
    assert sorted(["0 0 0", "0 1 0"]) == sorted(got.reply.start_offset_info.split(";"))
    assert sorted(["0 0 0,1", "0 1 0"]) == sorted(got.reply.msg_offset_info.split(";"))
    assert (harness.now_ms, INVISIBLE_MS, 0) == (
        got.reply.pop_time,
        got.reply.invisible_time,
        got.reply.revive_qid,
    )


def test_a_pop_may_name_a_queue(harness) -> None:
    harness.send(b"0")
    harness.send(b"1", queue_id=1)

    assert [b"1"] == harness.pop(queue_id=1).bodies
    assert 210 == harness.pop(queue_id=1).code
    assert [b"0"] == harness.pop(queue_id=0).bodies


def test_every_response_has_all_header_fields(harness) -> None:
    harness.send(b"0")
    found = harness.ask(pop())
    missed = harness.ask(pop())

    assert [0, 210] == [answer.code for answer in (found, missed)]
    for answer in (found, missed):
        assert {"popTime", "invisibleTime", "reviveQid", "restNum"} <= answer.fields.keys()


def test_consumer_groups_pop_independently(harness) -> None:
    harness.send(b"0")

    assert [b"0"] == harness.pop().bodies
    assert [b"0"] == harness.pop(consumer_group="audit").bodies


def test_pops_in_one_iteration_share_an_entry_and_get_different_messages(harness) -> None:
    harness.send(*(b"%d" % number for number in range(6)))
    before = harness.ledger.entries
    clients = [harness.connect() for _ in range(4)]
    for client in clients:
        harness.put(pop(max_msg_nums=2), by=client)
    harness.end_iteration()

    got = [PopResult(client.answers[0]) for client in clients]
    assert [[b"0", b"1"], [b"2", b"3"], [b"4", b"5"], []] == [response.bodies for response in got]
    assert 1 == harness.ledger.entries - before


def test_a_pop_returns_at_most_one_mib_or_one_larger_message(harness) -> None:
    big = bytes(800_000)
    harness.send(big, big, b"small", bytes(1_200_000))

    assert [1, 2, 1, 0] == [len(harness.pop(queue_id=0).bodies) for _ in range(4)]


@pytest.mark.parametrize(
    "how, code",
    [
        ({"max_msg_nums": 33}, 29),
        ({"topic": "nowhere"}, 17),
        ({"queue_id": 2}, 29),
        ({"queue_id": -2}, 29),
        ({"consumer_group": "not/legal"}, 26),
        ({"exp": "a = ", "exp_type": "SQL92"}, 23),
        ({"exp": "a", "exp_type": "XPATH"}, 23),
        ({"invisible_time": 0}, 29),
        ({"invisible_time": 13 * 3_600_000}, 29),
        ({"order": True, "attempt_id": "x" * 257}, 29),
    ],
)
def test_an_invalid_pop_is_rejected(harness, how, code) -> None:
    assert code == harness.ask(pop(**how)).code
    assert not harness.ledger.proposed


def test_pops_require_topic_and_group_permissions(harness) -> None:
    harness.ask(CreateTopic(topic="closed", read_queue_nums=1, write_queue_nums=1, perm=2))
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="idle", consume_enable=False)))

    assert 16 == harness.ask(pop(topic="closed")).code
    assert 16 == harness.ask(pop(consumer_group="idle")).code


def test_a_pop_is_rejected_if_its_retry_topic_name_would_be_invalid(harness) -> None:
    """An unacknowledged message goes to a topic whose name contains both names."""
    longest = "%DLQ%" + "x" * (255 - len("%DLQ%%RETRY%_") - len(GROUP))
    codes = []
    for topic in (longest, longest + "x"):
        harness.ask(CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6))
        harness.ask(SendMessage(producer_group="p", topic=topic, queue_id=0), b"0")
        codes.append(harness.pop(topic=topic, invisible_time=1).code)
        harness.advance(1)

    assert [0, 29] == codes
    assert [b"0"] == harness.pop(topic=longest).bodies


def test_a_pop_for_a_group_that_cannot_be_created_is_rejected(harness, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.broker.state.groups.GROUPS_MAX", 0)
    harness.send(b"0")

    assert 26 == harness.ask(pop(consumer_group="fresh")).code


def test_a_pop_creates_a_missing_group(harness) -> None:
    harness.send(b"0")

    assert [b"0"] == harness.pop(consumer_group="fresh").bodies
    assert "fresh" in harness.machine.groups
    assert "%RETRY%fresh" in harness.machine.topics


@pytest.mark.parametrize("init_mode, expected", [(0, [b"1", b"2", b"3"]), (1, [b"3"])])
def test_a_new_group_starts_at_the_beginning_or_the_end(harness, init_mode, expected) -> None:
    """As in RocketMQ, starting at the end delivers the last message, which records the start."""
    harness.send(b"0", b"1", b"2", b"3")
    harness.machine.queues.trim([("orders", 0, 1)])
    harness.queues.trim("orders", 0, 1)

    assert expected == harness.pop(consumer_group="new", init_mode=init_mode).bodies


def test_a_new_group_reads_an_untrimmed_queue_from_the_start(harness) -> None:
    harness.send(b"0", b"1")

    assert [b"0", b"1"] == harness.pop(init_mode=1).bodies


def test_a_group_pops_from_its_committed_offset(harness) -> None:
    harness.send(b"0", b"1", b"2")
    commit = UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=1)
    harness.ask(commit)

    assert [b"1", b"2"] == harness.pop().bodies


def test_a_group_beyond_the_end_continues_at_the_end(harness) -> None:
    harness.send(b"0")
    harness.ask(
        UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=99)
    )
    assert 210 == harness.pop().code
    harness.send(b"1")

    assert [b"1"] == harness.pop().bodies
    assert {0: 1} == progress(harness)


# --- filters -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "how", [{"exp": "b || c"}, {"exp": "TAGS IN ('b', 'c')", "exp_type": "SQL92"}]
)
def test_a_filtered_pop_returns_matches_and_skips_the_rest(harness, how) -> None:
    for tag in "abacca":
        harness.send(tag.encode(), tag=tag)
    first = harness.pop(max_msg_nums=2, **how)
    second = harness.pop(max_msg_nums=2, **how)

    assert [b"b", b"c"] == first.bodies
    assert "0 0 1,3" == first.reply.msg_offset_info
    assert [b"c"] == second.bodies
    assert [0, 0, 0] == [harness.ack(handle) for handle in first.handles + second.handles]
    assert 6 == progress(harness)[0]


def test_skipped_messages_are_recorded_when_the_wait_ends(harness) -> None:
    harness.beat(GROUP, "orders", "b", version=2)
    poll = waiting(harness, exp="b")
    for _ in range(5):
        before = harness.ledger.entries
        harness.send(b"a", tag="a")
        assert 1 == harness.ledger.entries - before, "only the message was written"
    harness.advance(15_000)

    assert 210 == poll().code
    assert 5 == progress(harness)[0]


def test_a_long_range_without_matches_is_skipped_in_steps(harness, monkeypatch) -> None:
    monkeypatch.setattr(pop_selection, "SCANNED_MAX", 2)
    for _ in range(9):
        harness.send(b"a", tag="a")
    harness.send(b"b", tag="b")

    assert [b"b"] == harness.pop(exp="b").bodies
    assert 9 == progress(harness)[0]


def test_another_filter_sees_messages_that_the_first_skipped(harness) -> None:
    poll = waiting(harness, exp="b")
    harness.send(b"a", tag="a")
    assert poll() is None

    assert [b"a"] == harness.pop(exp="a").bodies


def test_records_on_disk_are_read_by_a_thread(harness) -> None:
    harness.send(b"a", tag="a")
    harness.send(b"b", tag="b")
    harness.ledger.cached = False
    by_tag, by_sql = harness.connect(), harness.connect()
    harness.ask(pop(exp="a"), by=by_tag)
    harness.cold_reads.run()
    harness.ask(pop(consumer_group="audit", exp="TAGS = 'b'", exp_type="SQL92"), by=by_sql)
    harness.ledger.cached = True  # The worker thread brings the records into the cache.
    harness.cold_reads.run()
    harness.end_iteration()

    assert [b"a"] == PopResult(by_tag.answers[0]).bodies
    assert [b"b"] == PopResult(by_sql.answers[0]).bodies


# --- waiting -------------------------------------------------------------------------------------


def test_a_pop_waits_for_the_first_message(harness) -> None:
    poll = waiting(harness)
    harness.send(b"0", queue_id=1)

    assert [b"0"] == PopResult(poll()).bodies
    assert not harness.held_pops.polls.busy


def test_one_message_wakes_one_pop(harness) -> None:
    polls = [waiting(harness) for _ in range(5)]
    before = harness.ledger.entries
    harness.send(b"0")

    assert 1 == sum(response() is not None for response in polls)
    assert 2 == harness.ledger.entries - before
    harness.send(b"1")
    assert 2 == sum(response() is not None for response in polls)


def test_an_entry_with_messages_for_several_queues_wakes_one_pop_per_queue(harness) -> None:
    polls = [waiting(harness) for _ in range(3)]
    for queue_id in (0, 1):
        harness.put(
            # Both messages are in one entry, so the queues are indexed one after the other.
            _send(queue_id),
            b"x",
        )
    harness.end_iteration()

    assert 2 == sum(response() is not None for response in polls)


@pytest.mark.parametrize("skew_ms", [-86_400_000, -20_000, 20_000])
def test_a_client_with_a_wrong_clock_gets_messages(harness, skew_ms) -> None:
    born_ms = harness.now_ms + skew_ms
    harness.send(b"0")
    assert [b"0"] == harness.pop(born_time=born_ms, poll_time=15_000).bodies
    poll, watcher = waiting(harness, born_time=born_ms, queue_id=0), harness.connect()
    notification = Notification(
        consumer_group=GROUP, topic="orders", queue_id=1, poll_time=15_000, born_time=born_ms
    )
    assert harness.ask(notification, by=watcher) is None
    harness.send(b"1")
    harness.send(b"2", queue_id=1)

    assert [b"1"] == PopResult(poll()).bodies
    assert "true" == watcher.answers[0].fields["hasMsg"]


def test_a_pop_waits_for_its_poll_time_regardless_of_its_born_time(harness) -> None:
    poll = waiting(harness, born_time=harness.now_ms - 10_000)
    harness.advance(14_999)
    assert poll() is None
    harness.advance(1)

    assert 210 == poll().code
    assert 0 == len(harness.held_pops.polls._by_owner)


def test_a_closed_connection_drops_its_held_pops(harness) -> None:
    client = harness.connect()
    harness.ask(pop(poll_time=15_000), by=client)
    client.close()
    assert not harness.held_pops.polls.busy
    harness.send(b"0")

    assert [b"0"] == harness.pop().bodies


def test_deleting_a_topic_completes_its_held_pops(harness) -> None:
    poll = waiting(harness)
    harness.ask(DeleteTopic(topic="orders"))

    assert 17 == poll().code


def test_a_reset_wakes_held_pops(harness) -> None:
    harness.send(b"0")
    harness.ack(harness.pop().handles[0])
    poll = waiting(harness)
    harness.ask(ResetOffsets(group=GROUP, topic="orders", timestamp=0))

    assert [b"0"] == PopResult(poll()).bodies


def test_the_number_of_held_pops_is_limited(harness, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.broker.consume.long_polls.HELD_MAX", 2)
    waiting(harness)

    assert 209 == harness.pop(poll_time=15_000).code


def test_held_pops_are_counted(harness) -> None:
    waiting(harness)
    waiting(harness, queue_id=1)
    waiting(harness, consumer_group="audit")
    counts = [
        header(PollingInfo, harness.ask(PollingInfo(consumer_group=g, topic="orders", queue_id=q)))
        for g, q in ((GROUP, -1), (GROUP, 1), (GROUP, 0), ("audit", -1))
    ]

    assert [1, 1, 0, 1] == [count.polling_num for count in counts]


# --- races and failures ---------------------------------------------------------------------------


def test_messages_popped_from_another_leader_are_not_popped_again(harness) -> None:
    """The next pop offset advanced between choosing the messages and applying the entry."""
    harness.send(b"0", b"1", b"2")
    client = harness.connect()
    harness.put(pop(max_msg_nums=2), by=client)
    harness.pop_batch.propose()
    held_back, harness.ledger.proposed = harness.ledger.proposed, []
    harness.pop_queues.selection.forget()
    other = harness.pop(max_msg_nums=1)
    harness.ledger.proposed = held_back
    harness.end_iteration()

    assert [b"0"] == other.bodies
    assert [b"1", b"2"] == PopResult(client.answers[0]).bodies


def test_a_pop_that_always_loses_the_race_eventually_gets_a_response(harness, monkeypatch) -> None:
    monkeypatch.setattr(operation, "LOST_RACES_MAX", 0)
    harness.send(b"0", b"1")
    client = harness.connect()
    harness.put(pop(max_msg_nums=1), by=client)
    harness.pop_batch.propose()
    held_back, harness.ledger.proposed = harness.ledger.proposed, []
    harness.pop_queues.selection.forget()
    harness.pop(max_msg_nums=1)
    harness.ledger.proposed = held_back
    harness.end_iteration()

    assert 210 == PopResult(client.answers[0]).code


@pytest.mark.parametrize("error, code", [(NotLeader("n1"), 14), (Indefinite("lost"), 1)])
def test_a_pop_with_unknown_outcome_is_reported(harness, error, code) -> None:
    harness.send(b"0")
    client = harness.connect()
    harness.put(pop(), by=client)
    harness.pop_batch.propose()
    harness.ledger.refuse(error)

    assert code == client.answers[0].code
    assert [b"0"] == harness.pop().bodies


def test_no_message_is_popped_while_too_many_are_in_flight(harness, monkeypatch) -> None:
    monkeypatch.setattr(table, "IN_FLIGHT_MAX", 2)
    harness.send(b"0", b"1", b"2")
    first, second = harness.pop(), harness.pop()

    assert [b"0", b"1"] == first.bodies
    assert 209 == second.code
    assert "in flight" in second.remark
    harness.ack(first.handles[0])
    assert [b"2"] == harness.pop().bodies


def test_a_follower_forwards_pops_with_messages_and_holds_the_others(harness) -> None:
    harness.leadership.leads = False
    poll = waiting(harness)
    assert not harness.leadership.relayed
    harness.leadership.leads = True  # This stands in for a replicated message.
    harness.batch.propose()
    harness.put(_send(0), b"x")
    harness.batch.propose()
    harness.leadership.leads = False
    harness.end_iteration()

    assert poll() is None
    assert [200050] == [frame.code for frame in harness.leadership.relayed]
    assert not harness.held_pops.polls.busy
    harness.put(pop(poll_time=15_000))
    assert 2 == len(harness.leadership.relayed)


@pytest.mark.parametrize("offset", [0, 500], ids=["back", "past the end"])
def test_a_follower_forwards_a_held_pop_when_it_applies_a_moved_offset(harness, offset) -> None:
    """The follower lagged, so the consumer started before the commit was applied there."""

    def apply_commit(offset: int) -> None:
        command = CommitOffsets(stamped_ms=harness.now_ms, commits=((GROUP, "orders", 0, offset),))
        harness.ledger.apply(encode_command(command))
        harness.end_iteration()

    harness.send(b"x")
    apply_commit(1)
    harness.leadership.leads = False
    waiting(harness)
    assert not harness.leadership.relayed
    apply_commit(offset)

    assert [200050] == [frame.code for frame in harness.leadership.relayed]


def test_a_follower_forwards_pops_of_unknown_topics_and_groups(harness) -> None:
    harness.leadership.leads = False
    harness.put(pop(topic="new"))
    harness.put(pop(consumer_group="new"))

    assert 2 == len(harness.leadership.relayed)


def test_a_forwarded_pop_is_not_held(harness) -> None:
    answer = harness.ask(pop(poll_time=15_000), fields={"__forwardedBy": "n1"})

    assert 210 == answer.code


def test_a_stopping_member_responds_to_all_held_pops(harness) -> None:
    polls = waiting(harness), waiting(harness, order=True)
    harness.held_pops.end_all()

    assert [210, 210] == [response().code for response in polls]
    assert waiting(harness)() is None


def test_a_changed_topic_does_not_end_held_pops(harness) -> None:
    poll = waiting(harness)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=3, write_queue_nums=3, perm=6))
    assert poll() is None
    harness.send(b"0", queue_id=2)

    assert [b"0"] == PopResult(poll()).bodies


def test_a_leader_change_completes_held_pops(harness) -> None:
    poll = waiting(harness)
    harness.leadership.leads = False
    harness.pop_queues.selection.forget()
    harness.held_pops.polls.wake_all()

    assert 210 == poll().code


# --- notifications and peeks ----------------------------------------------------------------------


def test_a_notification_reports_the_first_message_without_consuming_it(harness) -> None:
    def ask(**how):
        defaults = {"consumer_group": GROUP, "topic": "orders", "queue_id": -1, "poll_time": 15_000}
        return Notification(**(defaults | how))

    client = harness.connect()
    assert harness.ask(ask(), by=client) is None
    assert "false" == harness.ask(ask(poll_time=0)).fields["hasMsg"]
    harness.send(b"0")
    assert "true" == client.answers[0].fields["hasMsg"]
    assert "true" == harness.ask(ask()).fields["hasMsg"]
    assert 0 == in_flight(harness)
    harness.pop()
    other = harness.connect()
    harness.ask(ask(), by=other)
    harness.advance(15_000)

    assert "false" == other.answers[0].fields["hasMsg"]
    assert 17 == harness.ask(ask(topic="nowhere")).code


def test_an_ordered_notification_is_sent_when_a_queue_is_unblocked(harness) -> None:
    harness.send(b"0")
    (handle,) = harness.pop(order=True).handles
    client = harness.connect()
    request = Notification(
        consumer_group=GROUP, topic="orders", queue_id=-1, poll_time=15_000, order=True
    )

    harness.ask(request, by=client)
    harness.change(handle, 1_000)
    harness.ask(request, by=client)
    harness.advance(1_000)

    assert ["false", "true"] == [answer.fields["hasMsg"] for answer in client.answers]


def test_an_ordered_acknowledgement_wakes_only_the_requests_for_its_queue(
    harness, monkeypatch
) -> None:
    harness.beat("other", "orders")
    handles, clients = {}, {}
    for queue_id in (0, 1):
        harness.send(b"0", b"1", queue_id=queue_id)
    for group, queue_id in ((GROUP, 0), (GROUP, 1), ("other", 0)):
        how = {"consumer_group": group, "queue_id": queue_id, "order": True}
        (handles[group, queue_id],) = harness.pop(max_msg_nums=1, **how).handles
        client = clients[group, queue_id] = harness.connect()
        assert harness.ask(Notification(topic="orders", poll_time=15_000, **how), by=client) is None
    searched, check = set(), pop_selection.PopSelection.available_at_ms

    def recording_check(selection, query):
        searched.add(query.group_queue)
        return check(selection, query)

    monkeypatch.setattr(pop_selection.PopSelection, "available_at_ms", recording_check)

    harness.ack(handles[GROUP, 0])

    assert {(GROUP, "orders", 0)} == searched
    assert [(GROUP, 0)] == [key for key, client in clients.items() if client.answers]


def test_a_pop_for_one_queue_is_woken_when_its_retry_queue_is_unblocked(harness) -> None:
    harness.send(b"0", b"1")
    harness.pop()
    harness.advance(INVISIBLE_MS)
    (handle,) = harness.pop(order=True, max_msg_nums=1).handles
    poll = waiting(harness, order=True, queue_id=1)

    harness.ack(handle)

    assert [b"1"] == PopResult(poll()).bodies


def test_a_peek_shows_the_next_messages_without_consuming_them(harness) -> None:
    def ask(**how):
        defaults = {"consumer_group": GROUP, "topic": "orders", "queue_id": -1, "max_msg_nums": 1}
        return harness.ask(PeekMessage(**(defaults | how)))

    assert 19 == ask().code
    harness.send(b"0", b"1")
    seen = ask()

    assert [b"0"] == [record.body for record in decode_records(seen.body)]
    assert "1" == seen.fields["restNum"]
    assert [b"0", b"1"] == harness.pop().bodies
    assert 19 == ask().code
    assert 29 == ask(max_msg_nums=33).code


def _send(queue_id: int) -> SendMessage:
    return SendMessage(producer_group="p", topic="orders", queue_id=queue_id)


# --- limits on the size of log entries ------------------------------------------------------------


@pytest.fixture
def wide(harness, monkeypatch) -> PopHarness:
    """Return a harness whose group has an offset far past the end of each of ten queues."""
    monkeypatch.setattr(search, "LEASE_REQUESTS_MAX", 4)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=10, write_queue_nums=10, perm=6))
    for queue_id in range(10):
        request = UpdateConsumerOffset(
            consumer_group=GROUP, topic="orders", queue_id=queue_id, commit_offset=2**62
        )
        assert 0 == harness.ask(request).code
    return harness


@pytest.fixture
def counts(monkeypatch) -> list[int]:
    """Record the number of lease requests in each proposed pop entry."""
    found: list[int] = []
    propose = FakeLedger.propose

    def counted(ledger: FakeLedger, payload: bytes, complete: Callable[[Any], None]) -> None:
        command = decode_command(payload)
        if isinstance(command, PopMessages):
            found.append(sum(len(popped.lease_requests) for popped in command.pops))
        propose(ledger, payload, complete)

    monkeypatch.setattr(FakeLedger, "propose", counted)
    return found


def test_a_pop_leases_a_bounded_number_of_queues_at_a_time(wide, counts) -> None:
    """A topic can have 65,536 queues, and that many lease requests would not fit in an entry."""
    assert [] == wide.pop().bodies
    wide.send(b"0", queue_id=7)

    assert [4, 4, 2] == counts
    assert [b"0"] == wide.pop().bodies


def test_skipped_queues_are_recorded_in_parts(harness, counts, monkeypatch) -> None:
    harness.ask(CreateTopic(topic="orders", read_queue_nums=10, write_queue_nums=10, perm=6))
    for queue_id in range(10):
        harness.send(b"0", queue_id=queue_id, tag="other")
    monkeypatch.setattr(operation, "LEASE_REQUESTS_MAX", 4)
    for _ in range(3):
        assert [] == harness.pop(exp_type="TAG", exp="mine").bodies

    assert [4, 4, 2] == counts
    assert dict.fromkeys(range(10), 1) == progress(harness)


def test_a_pop_entry_has_a_bounded_number_of_lease_requests(harness, counts, monkeypatch) -> None:
    monkeypatch.setattr(pop_batch, "LEASE_REQUESTS_MAX", 3)
    harness.send(*(b"%d" % number for number in range(8)))
    for _ in range(8):
        harness.put(pop(max_msg_nums=1, queue_id=0))
    harness.end_iteration()

    assert [3, 3, 2] == counts
