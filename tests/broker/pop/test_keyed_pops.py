"""Ordered pops that keep order per message group."""

import pytest

from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state.commands import topics_and_groups as commands
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.groups import DeleteGroup
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.resets import ResetOffsets
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopResult, pop, waiting
from tests.broker.state.contents import state_digest


@pytest.fixture
def harness(tmp_path):
    return OrderingHarness(tmp_path).populate()


def words(result):
    return b" ".join(result.bodies).decode()


def test_only_messages_of_the_same_group_wait_for_each_other(harness):
    harness.send_keyed("a1 a2 b1 a3 c1 b2")
    first, second, third = (harness.pop_keyed(1) for _ in range(3))
    assert [words(first), words(second), words(third)] == ["a1", "b1", "c1"]
    assert words(harness.pop_keyed()) == ""
    harness.ack(first.handles[0])
    assert words(harness.pop_keyed()) == "a2 a3"
    assert harness.machine.offsets.get(GROUP, "orders", 0) == 1


def test_a_pop_prefers_one_message_of_each_group(harness):
    harness.send_keyed("a1 a2 a3 b1 c1")
    assert words(harness.pop_keyed(4)) == "a1 a2 b1 c1"


def test_messages_without_a_group_are_one_sequence(harness):
    harness.send_keyed("-1 -2 a1")
    assert [words(harness.pop_keyed(1)) for _ in range(3)] == ["-1", "a1", ""]


def test_a_failure_is_counted_only_for_the_first_message_of_its_group(harness):
    harness.send_keyed("a1 a2 b1")
    harness.pop_keyed()
    harness.advance(INVISIBLE_MS)
    again = harness.pop_keyed()
    assert (words(again), again.counts) == ("a1 a2 b1", [1, 0, 1])


def test_order_per_queue_is_the_default_until_the_attribute_is_set(harness):
    harness.send_keyed("a1 b1 c1")
    first = harness.pop(order=True, max_msg_nums=1)
    assert words(harness.pop(order=True)) == ""
    assert harness.set_attributes({"+order.scope": "message_group"}).code == 0
    assert words(harness.pop(order=True)) == "", "the earlier pop still blocks the whole queue"
    harness.ack(first.handles[0])
    assert [words(harness.pop(order=True, one_queue=True)) for _ in range(2)] == ["b1", "c1"]


def test_a_pop_per_queue_takes_over_admitted_messages_in_order(harness):
    harness.send_keyed("a1 a2 b1 c1")
    harness.pop_keyed(1)
    harness.ack(harness.pop_keyed(1).handles[0])
    assert words(harness.pop(order=True)) == ""
    harness.advance(INVISIBLE_MS)
    assert words(harness.pop(order=True)) == "a1 a2"


def test_pops_in_the_same_log_entry_receive_different_groups(harness):
    harness.send_keyed("a1 a2 b1 c1")
    clients = [harness.connect() for _ in range(3)]
    for client in clients:
        harness.put(pop(order=True, by_message_group=True, max_msg_nums=1), by=client)
    harness.end_iteration()
    assert [words(PopResult(client.answers[0])) for client in clients] == ["a1", "b1", "c1"]


def test_an_acknowledgement_wakes_a_pop_that_waits_for_the_group(harness):
    harness.send_keyed("a1 a2")
    first = harness.pop_keyed(1)
    response = waiting(harness, order=True, by_message_group=True)
    harness.ack(first.handles[0])
    assert words(PopResult(response())) == "a2"


def test_a_repeated_attempt_id_returns_the_same_group(harness):
    harness.send_keyed("a1 b1")
    results = [harness.pop_keyed(1, attempt_id=attempt) for attempt in "xyyx"]
    assert [(words(result), *result.counts) for result in results] == [
        ("a1", 0),
        ("b1", 0),
        ("b1", 0),
        ("a1", 0),
    ]


def test_the_look_ahead_stops_at_its_limit_and_loses_nothing(harness, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MAX", 3)
    harness.send_keyed("a1 b1 c1 a2 d1")
    first = harness.pop_keyed()
    assert [words(first), words(harness.pop_keyed())] == ["a1 b1 c1", ""]
    assert harness.machine.pops.keyed_messages.total == 3
    for handle in first.handles:
        harness.ack(handle)
    assert words(harness.pop_keyed()) == "a2 d1"


def test_a_repeated_pop_releases_the_rest_of_the_lost_response(harness):
    harness.send_keyed("a1 a2")
    harness.pop_keyed(2, attempt_id="x")
    harness.send_keyed("b1")
    repeated = harness.pop_keyed(2, attempt_id="x")
    harness.ack(repeated.handles[0])
    rest = harness.pop_keyed()
    assert (words(repeated), words(rest), rest.counts) == ("a1 b1", "a2", [0])


def test_a_repeated_pop_cannot_take_a_message_from_a_later_pop_per_queue(harness):
    harness.send_keyed("a1")
    harness.pop_keyed(attempt_id="x")
    harness.advance(INVISIBLE_MS)
    assert words(harness.pop(order=True)) == "a1"
    assert words(harness.pop_keyed(attempt_id="x")) == ""


def test_an_unordered_pop_does_not_overtake_the_first_keyed_pop_of_a_group(harness):
    harness.send_keyed("a1 b1 c1")
    client = harness.connect()
    harness.put(pop(order=True, by_message_group=True, max_msg_nums=1), by=client)
    harness.put(pop(), by=harness.connect())
    harness.end_iteration()
    assert words(PopResult(client.answers[0])) == "a1"


@pytest.mark.parametrize(
    "how", [{"order": True, "by_message_group": True}, {"exp_type": "SQL92", "exp": "TRUE"}]
)
def test_a_pop_succeeds_on_a_system_where_every_read_may_block(harness, how):
    harness.send_keyed("a1 b1")
    harness.ledger.cached, client = False, harness.connect()
    harness.ask(pop(**how), by=client)
    for _ in range(2):  # The first read is for the search, and the second for the response.
        harness.cold_reads.run()
        harness.end_iteration()
    assert words(PopResult(client.answers[0])) == "a1 b1"


@pytest.mark.parametrize("how", [{"exp": "red"}, {"exp_type": "SQL92", "exp": "TAGS = 'red'"}])
def test_messages_that_the_filter_excludes_do_not_block_their_group(harness, how):
    for word, tag in (("a1", "blue"), ("a2", "red"), ("b1", "blue")):
        harness.send_with("orders", word.encode(), {"__SHARDINGKEY": word[0], "TAGS": tag})
    result = harness.pop_keyed(**how)
    harness.ack(result.handles[0])
    assert (words(result), harness.machine.offsets.get(GROUP, "orders", 0)) == ("a2", 3)


def test_the_look_ahead_gets_past_large_messages(harness):
    for key in "aaab":
        harness.send_with("orders", key.encode() * 700_000, {"__SHARDINGKEY": key})
    received = [[body[:1] for body in harness.pop_keyed().bodies] for _ in range(3)]
    assert received == [[b"a"], [b"b"], []]


def test_a_queue_may_admit_a_few_messages_beyond_the_global_limit(harness, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_TOTAL_MAX", 0)
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MIN", 3)
    harness.send_keyed("a1 a2 b1 c1 d1")
    assert [words(harness.pop_keyed(1)) for _ in range(4)] == ["a1", "b1", "c1", ""]


def test_an_expired_handle_has_no_effect_after_the_next_pop(harness):
    harness.send_keyed("a1")
    stale = harness.pop_keyed().handles[0]
    harness.advance(INVISIBLE_MS)
    current = harness.pop_keyed().handles[0]
    harness.ack(stale)
    assert harness.change(stale, 0).code != 0
    assert harness.change(current, 0, suspend=True).code == 0
    assert harness.pop_keyed().counts == [1]


def reset_to(offset):
    return ResetOffsets(group=GROUP, topic="orders", timestamp=0, queue_id=0, offset=offset)


@pytest.mark.parametrize("ending", ["ack", "release", "expiry"])
@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize(
    "requests, first",
    [
        ([reset_to(0)], "a1"),
        ([reset_to(1)], "a2"),
        ([reset_to(2)], "a3"),
        ([reset_to(0), reset_to(2)], "a3"),
        ([reset_to(2), reset_to(0)], "a1"),
        ([DeleteGroup(group_name=GROUP)], "a2"),
        ([DeleteGroup(group_name=GROUP, clean_offset=True)], "a1"),
    ],
)
def test_a_running_message_blocks_its_key_after_a_reset(harness, requests, first, is_keyed, ending):
    how = {"order": True, "by_message_group": is_keyed, "max_msg_nums": 1}
    harness.send_keyed("a1 a2 a3")
    harness.ack(harness.pop(**how).handles[0])
    (running,) = harness.pop(attempt_id="x", **how).handles
    assert {0} == {harness.ask(request).code for request in requests}
    assert "" == words(harness.pop(attempt_id="x", **how))
    point = AppliedPoint(index=1, term=1, position=1)
    restored, _point = restore_snapshot(encode_snapshot(harness.machine, point))
    assert harness.machine.pops == restored.pops

    if ending == "expiry":
        harness.advance(INVISIBLE_MS)
        result = harness.pop(**how)
    else:
        answer = waiting(harness, **how)
        harness.ack(running) if ending == "ack" else harness.change(running, 0, suspend=True)
        result = PopResult(answer())

    assert (first, [0]) == (words(result), result.counts)
    assert "" == words(harness.pop(**how))


@pytest.mark.parametrize("ending", ["ack", "release", "expiry"])
def test_a_lease_does_not_restore_the_offsets_of_a_deleted_group(harness, ending):
    state = harness.machine
    harness.send_keyed("a1 a2")
    harness.ack(harness.pop_keyed(1).handles[0])
    (running,) = harness.pop_keyed(1).handles
    harness.apply(commands.DeleteGroup(stamped_ms=harness.now_ms, name=GROUP, clean_offsets=True))
    snapshot = encode_snapshot(state, AppliedPoint(index=1, term=1, position=1))
    assert state_digest(state) == state_digest(restore_snapshot(snapshot)[0])
    assert "" == words(harness.pop_keyed())

    if ending == "expiry":
        harness.advance(INVISIBLE_MS)
    else:
        harness.ack(running) if ending == "ack" else harness.change(running, 0, suspend=True)

    assert not state.offsets.of_topic(GROUP, "orders")
    assert "a1 a2" == words(harness.pop_keyed())


def test_a_push_consumer_can_commit_past_ordered_messages_that_no_consumer_has(harness):
    harness.send_keyed("a1 a2")
    harness.pop_keyed()
    commit = UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=2)
    for expected in (0, 2):
        harness.ask(commit)
        assert expected == harness.machine.offsets.get(GROUP, "orders", 0)
        harness.advance(INVISIBLE_MS)
