"""The rules for subscriptions to lite topics: quotas, exclusivity, offsets and wildcards."""

import pytest

from dledger_py.broker.pop import lite_clients
from dledger_py.broker.state.commands import lite as lite_commands
from dledger_py.ledger.errors import Busy
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    OffsetOption,
    OffsetType,
    SubscriptionAction,
)
from tests.broker.pop.ordering_harness import (
    LITE_GROUP,
    PARENT,
    OrderingHarness,
    lite_change,
    lite_deliveries,
    lite_pop,
)

ADD = SubscriptionAction.PARTIAL_ADD
REMOVE, REPLACE = SubscriptionAction.PARTIAL_REMOVE, SubscriptionAction.COMPLETE_ADD


@pytest.fixture
def with_lite(tmp_path):
    return OrderingHarness(tmp_path).populate().with_lite


def names(harness, client):
    return "".join(sorted(harness.machine.lite_subscriptions.names((LITE_GROUP, client), PARENT)))


@pytest.mark.parametrize(
    "action, expected", list(zip(SubscriptionAction, ("abc", "a", "bc", ""), strict=True))
)
def test_each_action_changes_the_set_of_lite_topics(with_lite, action, expected):
    harness = with_lite()
    harness.subscribe("x", "a", "b")
    assert harness.subscribe("x", "b", "c", action=action).code == 0
    assert names(harness, "x") == expected


def test_an_invalid_subscription_is_rejected(with_lite):
    harness = with_lite()
    assert "invalid lite topic name" in harness.subscribe("x", "a$b").remark
    assert "clientId must have" in harness.subscribe("x" * 513, "a").remark
    assert "is not bound" in harness.subscribe("x", "a", group="shop").remark
    assert "invalid offset" in harness.subscribe("x", "a", option=OffsetOption(value=-1)).remark


def test_a_subscription_beyond_a_quota_changes_nothing(with_lite, monkeypatch):
    monkeypatch.setattr(lite_commands, "SUBSCRIPTIONS_MAX", 3)
    harness = with_lite(sub_client_quota="2")
    requests = ("xab", "xc", "yab", "ya")
    assert [harness.subscribe(*request).code for request in requests] == [0, 2018, 2018, 0]
    assert (names(harness, "x"), names(harness, "y")) == ("ab", "a")


def test_an_evicted_client_is_notified_and_keeps_its_messages_in_flight(with_lite):
    harness = with_lite(sub_model="Exclusive")
    old = harness.connect()
    harness.subscribe("x", "a", "b", by=old)
    harness.send_lite("a1 a2")
    (in_flight,) = harness.pop_lite("x", max_msg_num=1)
    harness.subscribe("x", by=old)
    harness.subscribe("y", "a")
    harness.subscribe("x", "a", "b", action=REPLACE, by=old)
    assert [request.lite_topic for request in old.told] == ["a", "a"]
    assert (names(harness, "x"), harness.pop_lite("y")) == ("b", [])
    harness.ack_lite(in_flight)
    assert harness.consume_lite("y") == [b"a2"]


def take_over_and_leave(harness, name):
    harness.subscribe("y", name)
    harness.subscribe("y", name, action=REMOVE)


def lapse(harness, client):
    row = (LITE_GROUP, client, harness.machine.lite_subscriptions.by_client[LITE_GROUP, client][2])
    harness.apply(lite_commands.CleanUpLiteTopics(stamped_ms=harness.now_ms, subscriptions=(row,)))


@pytest.mark.parametrize("lapses", ["never", "before", "after"])
def test_a_client_that_missed_its_eviction_does_not_take_the_lite_topic_back(with_lite, lapses):
    harness = with_lite(sub_model="Exclusive")
    harness.subscribe("x", "a", "b")
    if lapses == "before":
        lapse(harness, "x")
    take_over_and_leave(harness, "a")
    if lapses == "after":
        lapse(harness, "x")
    for _ in range(3):  # The repeated notification can be lost too.
        reconnected = harness.connect()
        harness.subscribe("x", "a", "b", action=REPLACE, by=reconnected)
        assert [request.lite_topic for request in reconnected.told] == ["a"]
        assert names(harness, "x") == "b"


@pytest.mark.parametrize(
    ("holder_renews", "expected"), [(None, ("a", [])), ("", ("a", [])), ("a", ("", ["a"]))]
)
def test_a_broker_group_that_was_away_does_not_evict_a_client_that_subscribed_meanwhile(
    with_lite, holder_renews, expected
):
    harness = with_lite(sub_model="Exclusive")
    harness.subscribe("x", "a")
    harness.subscribe("y", "a")
    if holder_renews is None:
        harness.subscribe("y", "a", action=REMOVE)
    harness.now_ms += 1000
    harness.context.registrar.routed_since_ms = harness.now_ms
    connection = harness.connect()
    harness.subscribe("x", "a", action=REPLACE, by=connection)
    if holder_renews is not None:
        assert ("", []) == (names(harness, "x"), connection.told)
        harness.subscribe("y", *holder_renews, action=REPLACE)
        harness.subscribe("x", "a", action=REPLACE, by=connection)

    assert expected == (names(harness, "x"), [request.lite_topic for request in connection.told])


def test_a_follower_repeats_an_eviction_and_enforces_it_as_the_next_leader(with_lite):
    harness = with_lite(sub_model="Exclusive")
    harness.subscribe("x", "a")
    take_over_and_leave(harness, "a")
    harness.context.leadership.leads, reconnected = False, harness.connect()
    harness.ask(ChangeLiteSubscriptions(), lite_change("x", "a", action=REPLACE), by=reconnected)
    assert not reconnected.told
    renewal = {"group": LITE_GROUP, "client_id": "x", "parent": PARENT, "action": ADD.value}
    harness.apply(lite_commands.ChangeLiteSubscription(stamped_ms=1, names=(), **renewal))
    assert [request.lite_topic for request in reconnected.told] == ["a"]
    harness.context.leadership.leads = True
    harness.subscribe("x", "a", action=REPLACE)
    assert names(harness, "x") == ""


@pytest.mark.parametrize("reason", ["subscribed", "confirmed", "shared", "limit"])
def test_an_eviction_is_forgotten(with_lite, monkeypatch, reason):
    harness = with_lite(sub_model="Exclusive")
    harness.subscribe("x", "a")
    take_over_and_leave(harness, "a")
    if reason == "subscribed":
        harness.subscribe("x", "a")
        lapse(harness, "x")
    elif reason == "confirmed":  # The client may subscribe again while this group is unreachable.
        harness.subscribe("x", action=REPLACE)
    elif reason == "shared":
        harness.set_attributes({"+lite.sub.model": "Shared"}, LITE_GROUP)
    else:
        monkeypatch.setattr(lite_clients, "REMEMBERED_MAX", 1)
        harness.subscribe("z", "b")
        take_over_and_leave(harness, "b")
    reconnected = harness.connect()
    harness.subscribe("x", "a", action=REPLACE, by=reconnected)
    assert (names(harness, "x"), reconnected.told) == ("a", [])


def numbered(number, *names, **how):
    request = ChangeLiteSubscriptions(sequence_id=7, sequence_number=number)
    return request, lite_change("x", *names, **how)


def test_an_attempt_that_arrives_after_its_retry_evicts_nobody(with_lite):
    harness = with_lite(sub_model="Exclusive")
    harness.answer(*numbered(1, "a"))
    harness.subscribe("y", "a")
    assert harness.answer(*numbered(1, "a")).code == 0
    assert (names(harness, "x"), names(harness, "y")) == ("", "a")
    harness.answer(*numbered(2, "a"))
    assert (names(harness, "x"), names(harness, "y")) == ("a", "")


@pytest.mark.parametrize("action", SubscriptionAction)
def test_a_late_change_does_not_undo_a_later_one_that_is_in_flight(with_lite, action):
    harness = with_lite()
    harness.put(*numbered(2, "a"))
    harness.answer(*numbered(1, "a" if action is REMOVE else "b", action=action))
    assert names(harness, "x") == "a"


def test_the_retry_of_a_failed_change_is_executed(with_lite):
    harness = with_lite()
    harness.put(*numbered(1, "a"))
    harness.ledger.refuse(Busy())
    harness.answer(*numbered(1, "a"))
    assert names(harness, "x") == "a"


@pytest.mark.parametrize("step", ["lease", "read"])
@pytest.mark.parametrize("client, action", [("y", ADD), ("x", REMOVE)], ids=["evicted", "left"])
def test_a_pop_in_progress_delivers_nothing_after_its_subscription_has_ended(
    with_lite, client, action, step
):
    harness = with_lite(sub_model="Exclusive")
    harness.subscribe("x", "a", "b")
    harness.send_lite("a1 b1")
    old, harness.ledger.cached = harness.connect(), step == "lease"
    (harness.put if step == "lease" else harness.ask)(lite_pop("x"), by=old)
    harness.apply(
        lite_commands.ChangeLiteSubscription(
            stamped_ms=harness.now_ms,
            group=LITE_GROUP,
            client_id=client,
            parent=PARENT,
            action=action.value,
            names=("a",),
        )
    )
    harness.ledger.cached = True
    harness.cold_reads.run()
    harness.end_iteration()
    assert lite_deliveries(old.answers[0]) == []
    harness.subscribe("y", "a")
    received = harness.pop_lite("y") + harness.pop_lite("x")
    assert [(delivery.body, delivery.failures) for delivery in received] == [(b"a1", 0), (b"b1", 0)]


@pytest.mark.parametrize("event", ["exclusive", "unsubscribe"])
def test_a_group_can_start_over_when_a_subscription_ends(with_lite, event):
    harness = with_lite(sub_model="Exclusive", **{f"sub_reset_offset_{event}": "true"})
    harness.send_lite("a1")
    harness.subscribe("x", "a")
    harness.consume_lite("x")
    if event == "unsubscribe":
        harness.subscribe("x", "a", action=REMOVE)
    harness.subscribe("y", "a")
    assert harness.consume_lite("y") == [b"a1"]


@pytest.mark.parametrize(
    "kind, value, first",
    [
        (OffsetType.POLICY, 0, 2),
        (OffsetType.POLICY, 1, 0),
        (OffsetType.POLICY, 2, 4),
        (OffsetType.OFFSET, 3, 3),
        (OffsetType.OFFSET, 99, 4),
        (OffsetType.TAIL_N, 1, 1),
        (OffsetType.TAIL_N, 99, 0),
        (OffsetType.TIMESTAMP, 1, 2),
    ],
)
def test_an_offset_option_moves_the_group(with_lite, kind, value, first):
    harness = with_lite()
    harness.send_lite("a0 a1 a2 a3")
    harness.subscribe("x", "a")
    harness.ack_lite(*harness.pop_lite("x", max_msg_num=2))
    harness.subscribe("y", "a", option=OffsetOption(type=kind, value=value))
    assert harness.consume_lite("y") == [b"a%d" % number for number in range(first, 4)]


def test_a_wildcard_group_accepts_only_complete_subscriptions(with_lite):
    harness = with_lite(sub_wildcard="true")
    assert "receives all lite topics" in harness.subscribe("x", "a").remark
    assert harness.subscribe("x", action=REPLACE).code == 0


def test_a_scan_finds_the_lite_topics_beyond_the_limit_of_candidates(with_lite, monkeypatch):
    monkeypatch.setattr(lite_clients, "WILDCARD_CANDIDATES_MAX", 2)
    monkeypatch.setattr(lite_clients, "SCANNED_BUCKETS", 1)
    harness = with_lite(sub_wildcard="true")
    received = harness.consume_lite("x")
    harness.send_lite("a b c d e f g")
    for _ in range(7):
        harness.run_paused()
        received += harness.consume_lite("x")
    assert b"".join(sorted(received)) == b"abcdefg"


def test_busy_lite_topics_do_not_stop_a_scan(with_lite, monkeypatch):
    monkeypatch.setattr(lite_clients, "SCANNED_BUCKETS", 1)
    harness, received = with_lite(sub_wildcard="true"), set()
    harness.send_lite("a b " * 5)
    for _ in range(4):
        (delivery,) = harness.pop_lite("x", max_msg_num=1)
        harness.ack_lite(delivery)
        harness.run_paused()
        received.add(delivery.name)
    assert received == {"a", "b"}
