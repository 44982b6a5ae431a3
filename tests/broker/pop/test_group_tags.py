"""Tests that the tags of a group's absent consumers are recorded, and delay no other tag."""

import pytest

from dledger_py.broker.clients.client_table import RECONNECT_GRACE_MS
from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.pop import other_tags, setting_aside
from dledger_py.broker.pop.selected import RECHECK_MS
from dledger_py.broker.state import group_tags, pops
from dledger_py.broker.state.ordered_pops import OrderedState
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    MessageModel,
    encode_heartbeat,
    tag_subscription,
)
from dledger_py.remoting.commands.pop import format_group_tags, parse_group_tags
from tests.broker.pop.pop_harness import GROUP, RETRIES, PopHarness, PopResult, waiting
from tests.broker.pop.pop_requests import popped, populate
from tests.broker.running_brokers import brokers, dial
from tests.broker.state.contents import contents_of

TAGGED = {"exp": "a", "returns_other_tags": True}


def heartbeat(tags: str) -> bytes:
    subscriptions = (tag_subscription("orders", tags, 1),)
    data = ConsumerData(
        group_name=GROUP, subscription_data_set=subscriptions, returns_other_tags=True
    )
    return encode_heartbeat(HeartbeatData(client_id=tags[:20], consumer_data_set=(data,)))


async def test_a_tag_survives_a_restart_of_every_member(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        await group.wait_initialised()
        async with dial(await group.wait_upgraded()) as client:
            await client.call(Heartbeat(), heartbeat("b"))
            await populate(client, 1)
        for name in list(group.members):
            await group.stop(name)
        await group.start()
        async with dial(await group.wait_leader()) as client:
            result = await popped(client, **TAGGED)

    assert {"b"} == parse_group_tags(result.reply.group_tags).keys()


@pytest.fixture(params=["alone", "with a broadcaster"])
def harness(tmp_path, request) -> PopHarness:
    harness = PopHarness(tmp_path).populate()
    if request.param != "alone":  # It takes none of the group's messages, so it changes nothing.
        model = MessageModel.BROADCASTING
        harness.beat(GROUP, "orders", client_id="all", by=harness.connect(), model=model)
    harness.beat(GROUP, "orders", "a", version=2)
    return harness


def join(harness, tags):
    connection = harness.connect()
    harness.ask(Heartbeat(), heartbeat(tags), by=connection)
    return connection


def visit(harness, tags) -> None:
    join(harness, tags).close()
    harness.end_iteration()


def in_force_after(harness, ms) -> set[str]:
    harness.advance(ms)
    harness.context.tags_in_force.update_all()
    harness.end_iteration()
    return set(parse_group_tags(harness.pop(**TAGGED).reply.group_tags))


@pytest.mark.parametrize("tag", ["b", "*"])
def test_a_tag_expires_five_minutes_after_its_subscriber_has_left(harness, tag) -> None:
    connection = join(harness, tag)
    assert {tag} == in_force_after(harness, 2 * IN_FORCE_MS)
    connection.close()

    assert {tag} == in_force_after(harness, 0) == in_force_after(harness, IN_FORCE_MS - 1)
    assert not in_force_after(harness, 1)
    assert group_tags.GroupTags() == harness.machine.group_tags


def test_a_new_leader_lets_the_subscribers_of_an_expired_tag_reconnect(harness) -> None:
    visit(harness, "b")
    harness.advance(2 * IN_FORCE_MS)
    harness.context.tags_in_force.role_changed()

    assert {"b"} == in_force_after(harness, RECONNECT_GRACE_MS - 1)
    assert not in_force_after(harness, 1)


def test_pops_that_carry_a_tag_do_not_record_it_each_time(harness) -> None:
    rows = set()
    for _ in range(3):
        harness.advance(1000)
        harness.pop(group_tags=format_group_tags({"b": 2**63 - 1}), **TAGGED)
        rows.update(harness.machine.group_tags.rows())

    assert 1 == len(rows)


def test_tags_beyond_the_limits_are_not_recorded(harness, monkeypatch) -> None:
    monkeypatch.setattr(group_tags, "TAGS_MAX", 3)  # The fixture's consumer has one of them.
    visit(harness, "b" * 256 + "||c||d||e")

    assert {"c", "d"} == in_force_after(harness, 0)


KEYED = {"order": True, "by_message_group": True}


def send(harness, tags, key=None) -> None:
    for number, tag in enumerate(tags):
        properties = f"TAGS\x01{tag}\x02__SHARDINGKEY\x01{key or number}\x02"
        harness.send(f"{tag}{number}".encode(), properties=properties)


def drain(harness, **how) -> list[bytes]:
    bodies = []
    while (result := harness.pop(**TAGGED | how)).handles:
        assert {0} == {*result.times, *result.counts}
        bodies += result.bodies
        for handle in result.handles:
            harness.ack(handle)
    return bodies


@pytest.mark.parametrize("other", ["b", "*"])
@pytest.mark.parametrize("order", [{}, KEYED], ids=["unordered", "keyed"])
def test_the_backlog_of_an_absent_tag_stays_in_the_broker(harness, order, other) -> None:
    visit(harness, other)
    send(harness, tags := "b" * 70 + "abab")
    assert [b"a70", b"a72"] == drain(harness, max_msg_nums=1, **order)
    for _ in range(2):
        harness.advance(60_000)
        assert [] == drain(harness, **order)
    snapshot = encode_snapshot(harness.machine, AppliedPoint(index=1, term=1, position=0))
    assert contents_of(harness.machine) == contents_of(restore_snapshot(snapshot)[0])
    join(harness, other)
    harness.advance(60_000)

    expected = [b"b%d" % number for number, tag in enumerate(tags) if tag == "b"]
    assert sorted(expected) == sorted(drain(harness, exp=other, **order))


def test_a_retry_passes_the_messages_that_were_set_aside(harness) -> None:
    visit(harness, "*")
    send(harness, "bba")
    harness.change(harness.pop(**TAGGED).handles[-1], 5000, retry=True)
    harness.advance(5000)

    assert [b"a2"] == harness.pop(max_msg_nums=1, **TAGGED).bodies


def park(harness, count, *, absent_ms=0) -> None:
    """Move `count` messages with the tag `b` to the retry topic."""
    visit(harness, "b")
    for _ in range(absent_ms // 50_000):
        harness.advance(50_000)
        harness.beat(GROUP, "orders", "a", version=2)
    send(harness, "b" * count)
    assert [] == drain(harness)
    harness.advance(1000)


def retry_own_message(harness) -> None:
    harness.send(b"a", tag="a")
    how = {"exp": "a", "queue_id": 0, "max_msg_nums": 1}
    (handle,) = harness.pop(**TAGGED | how).handles
    harness.change(handle, 1, retry=True)
    harness.advance(1)


def test_a_returning_consumer_receives_its_backlog_immediately(harness) -> None:
    park(harness, 70, absent_ms=200_000)
    for _ in range(3):
        assert [] == drain(harness)
        harness.advance(1000)
    assert 70 == harness.context.queues.next_offset(RETRIES, 0)  # Each was copied once.
    join(harness, "b")

    assert 70 == len(drain(harness, exp="b"))


def test_a_backlog_that_a_retry_has_passed_returns_within_ten_seconds(harness) -> None:
    park(harness, 70, absent_ms=200_000)
    retry_own_message(harness)
    assert [b"a"] == harness.pop(**TAGGED).bodies
    join(harness, "b")
    harness.advance(10_000)

    assert 70 == len(drain(harness, exp="b"))


def test_the_backlog_of_a_connected_consumer_does_not_reach_another_one(harness) -> None:
    park(harness, 70)
    join(harness, "b")

    assert [] == drain(harness)
    assert 70 == len(drain(harness, exp="b"))


@pytest.mark.parametrize("limit", [("PASSED_MAX", 30), ("PASSED_BYTES_MAX", 8_000)], ids=str)
def test_a_retry_passes_the_backlog_of_a_connected_consumer_gradually(harness, monkeypatch, limit):
    monkeypatch.setattr(setting_aside, *limit)
    monkeypatch.setattr(other_tags, "SCAN_STEP", 40)
    park(harness, 70)
    join(harness, "b")
    retry_own_message(harness)
    poll = waiting(harness, group_tags=harness.pop(**TAGGED).reply.group_tags, **TAGGED)
    harness.advance(RECHECK_MS)
    assert poll() is None
    assert 0 < len(taken := drain(harness, exp="b", max_msg_nums=1)[:70]) < 70
    harness.advance(1000)

    assert [b"a"] == PopResult(poll()).bodies
    assert 70 == len(taken + drain(harness, exp="b"))


APACHE = {"returns_other_tags": None}


def test_a_waiting_backlog_does_not_reach_a_client_that_cannot_return_it(harness) -> None:
    park(harness, 70)

    assert [] == drain(harness, **APACHE)
    assert 70 == len(drain(harness, exp="b", **APACHE))


@pytest.mark.parametrize(("absent_ms", "left"), [(0, 70), (IN_FORCE_MS, 0)])
def test_the_retries_of_such_a_client_pass_a_waiting_backlog(harness, absent_ms, left) -> None:
    park(harness, 70)
    retry_own_message(harness)
    harness.advance(absent_ms)

    assert [b"a"] == harness.pop(exp="a").bodies
    harness.advance(10_000)
    assert left == len(drain(harness, exp="b"))


@pytest.mark.parametrize("is_in_force", [False, True])
def test_such_a_client_gets_a_retry_that_no_other_wants(harness, is_in_force) -> None:
    if is_in_force:
        visit(harness, "b")
    send(harness, "b")
    harness.change(*harness.pop(exp="b").handles, 1, retry=True)
    harness.advance(1)

    assert ([] if is_in_force else [b"b0"]) == harness.pop(exp="a").bodies


def test_a_waiting_pop_skips_a_backlog_once_its_tag_has_expired(harness) -> None:
    visit(harness, "b")
    harness.advance(IN_FORCE_MS - 2000)
    send(harness, "b")
    poll = waiting(harness, group_tags=harness.pop(**TAGGED).reply.group_tags, **TAGGED)
    harness.advance(1000)
    assert poll() is None
    harness.advance(1000)

    assert [b"b0"] == PopResult(poll()).bodies  # The client discards it.


def test_a_full_queue_waits_instead_of_delivering_other_tags(harness, monkeypatch) -> None:
    monkeypatch.setattr(setting_aside, "WINDOW", 10)
    monkeypatch.setattr(pops, "IN_FLIGHT_MAX", 50)
    monkeypatch.setattr(type(harness.redelivery), "move_early", lambda *_args: None)
    visit(harness, "b")
    send(harness, "b" * 45 + "a")
    assert [] == drain(harness)
    harness.advance(1000)

    assert [b"a45"] == drain(harness)


@pytest.mark.parametrize(("tag", "count"), [("a", 0), ("b", 32)])
def test_a_keyed_pop_does_not_examine_every_key_of_a_backlog(harness, monkeypatch, tag, count):
    visit(harness, "b")
    send(harness, "b" * 200)
    assert [] == drain(harness, **KEYED)
    examined = []
    monkeypatch.setattr(OrderedState, "blocked_until_ms", lambda self: examined.append(self) or 0)
    bodies = harness.pop(**TAGGED | KEYED | {"exp": tag}).bodies

    assert [b"b%d" % number for number in range(count)] == bodies
    assert len(examined) <= 3 * count


def test_an_absent_tag_blocks_its_message_group_until_it_expires(harness) -> None:
    visit(harness, "b")
    send(harness, "ba", key="k")
    assert [] == drain(harness, **KEYED)
    harness.advance(IN_FORCE_MS)

    assert [b"b0", b"a1"] == drain(harness, **KEYED)  # The client discards the first.


def test_a_scan_remembers_a_message_that_a_declined_pop_has_left(harness) -> None:
    others = other_tags.OtherTags.of(["a"], {"b": 1}, 0)
    scan, where = other_tags.OwnMessages(), (harness.context.queues, (GROUP, "orders", 0), others)
    send(harness, "bab")
    assert 1 == scan.last_known(*where, 0)
    send(harness, "b")
    scan.last_known(*where, 2)

    assert 1 == scan.last_known(*where, 0)
