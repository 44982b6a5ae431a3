"""Tests how one member enforces quotas, with a clock that the test controls."""

import pytest

from dledger_py import native
from dledger_py.access.forwarding import forwarded_fields
from dledger_py.broker.monitoring.name_metrics import NameMetrics
from dledger_py.broker.quotas import sends
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.commands.access import DeleteUser
from dledger_py.remoting.commands.remarks import is_throttled
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire.codes import ResponseCode as Code
from dledger_py.remoting.wire.frame import Framer, encode_frame
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from tests.access.users import user
from tests.broker.pop.pop_harness import GROUP, pop
from tests.broker.quotas.quota_requests import (
    advance,
    bodies,
    limit,
    offer,
    pull,
    send_bytes,
    stored,
)
from tests.broker.state.contents import state_digest

MIB = 1 << 20


def test_each_delayed_request_wakes_the_ticker(broker):
    wakeups = []
    broker.context.on_timed_work = lambda: wakeups.append(None)
    limit(broker, "topic", "orders", messages=10)
    limit(broker, "group", GROUP, messages=1)
    counts = []
    for count in (10, 10, 1):  # These are stored, delayed and rejected late.
        offer(broker, times=count)
        counts.append(len(wakeups))
    while broker.ask(pull()) is not None:
        pass

    assert [0, 10, 11, 12] == [*counts, len(wakeups)]


def test_sends_beyond_a_quota_are_delayed_and_then_rejected_late(broker):
    limit(broker, "topic", "orders", messages=10)
    broker.client.answers.clear()
    offer(broker, times=25)
    assert (10, 10) == (stored(broker), len(broker.client.answers))
    assert broker.context.has_timed_work()
    advance(broker, 499)
    assert (14, 14) == (stored(broker), len(broker.client.answers))
    advance(broker, 1)
    rejections = [answer for answer in broker.client.answers if answer.code]
    assert [Code.SYSTEM_BUSY] * 5 == [answer.code for answer in rejections]
    assert is_throttled(rejections[0].code, rejections[0].remark)
    assert "topic 'orders' may accept 10 messages per second" in rejections[0].remark
    advance(broker, 500)
    assert (20, 25) == (stored(broker), len(broker.client.answers))
    assert not broker.context.quotas.busy


@pytest.mark.parametrize(
    "how",
    [
        {},
        {"one_way": True},
        {"text": "DELAY\x013\x02"},
        {"text": "TRAN_MSG\x01true\x02PGROUP\x01p\x02", "sys_flag": 4},
    ],
    ids=["plain", "one-way", "delayed", "half"],
)
def test_ten_times_the_quota_is_stored_at_the_quota(broker, how):
    limit(broker, "topic", "orders", messages=4)
    for _ in range(50):
        offer(broker, times=4, **how)
        advance(broker, 100)
    assert 4 + 5 * 4 == broker.rates.put.total


def test_each_message_of_a_batch_is_charged(broker):
    limit(broker, "topic", "orders", messages=10)
    batch = encode_batch_body([BatchItem(0, b"x", b"")] * 15)
    offer(broker, body=batch, batch=True, times=2)
    advance(broker, 599)
    assert 15 == stored(broker)
    advance(broker, 1)
    assert 30 == stored(broker)


def test_a_message_larger_than_the_quota_gets_through_and_is_repaid(broker):
    limit(broker, "topic", "orders", size=1000)
    offer(broker, body=bytes(5000), times=2)
    advance(broker, 3500)
    assert 1 == stored(broker)
    offer(broker, body=bytes(5000))
    advance(broker, 615)  # The unique id and the record's fixed part add 114 bytes.
    assert 2 == stored(broker)


def test_an_invalid_send_is_not_charged(broker):
    limit(broker, "topic", "orders", messages=1)
    offer(broker, body=b"", times=3)
    assert Code.MESSAGE_ILLEGAL == broker.client.answers[-1].code
    offer(broker)
    assert 1 == stored(broker)


def test_held_sends_are_not_overtaken_when_the_quota_is_removed(broker):
    limit(broker, "topic", "orders", messages=1)
    offer(broker, body=b"1")
    offer(broker, body=b"2")
    limit(broker, "topic", "orders")
    offer(broker, body=b"3")
    advance(broker, 1000)
    assert [b"1", b"2", b"3"] == bodies(broker.ask(pull()))
    assert 5 == offer(broker, times=5)


def test_a_changed_quota_cancels_the_debt(broker):
    limit(broker, "topic", "orders", size=1)
    offer(broker, body=bytes(1000))
    limit(broker, "topic", "orders", messages=5)
    offer(broker, body=bytes(1000), times=6)
    assert 6 == stored(broker)


def test_one_connection_cannot_be_filled_with_delayed_sends(broker, monkeypatch):
    monkeypatch.setattr(sends, "DELAYED_MAX", 3)
    limit(broker, "topic", "orders", messages=1)
    broker.client.answers.clear()
    offer(broker, times=10)
    assert 10 - 3 == len(broker.client.answers)
    advance(broker, 1000)
    offer(broker, times=3)
    assert 10 == len(broker.client.answers)


def test_other_topics_and_users_keep_the_fast_path(broker):
    shop = user(broker, user_type="Super")
    limit(broker, "topic", "orders", messages=1)
    limit(broker, "user", "shop", messages=1)
    offer(broker, times=5)
    offer(broker, "free", by=shop, times=5)
    assert 20 == offer(broker, "free", times=20)
    assert (1, 21) == (stored(broker), stored(broker, "free"))


@pytest.mark.parametrize(("kind", "name"), [("topic", "orders"), ("user", "shop")])
def test_the_fast_path_leaves_only_the_sends_that_must_wait(broker, kind, name):
    shop = user(broker, user_type="Super")
    offer(broker, by=shop)
    limit(broker, kind, name, messages=10, size=MIB)
    assert [10, 0, 30] == [offer(broker, by=shop, times=times) for times in (10, 10, 30)]
    assert 1 + 10 == stored(broker)
    advance(broker, 500)
    assert 30 == sum(is_throttled(answer.code, answer.remark) for answer in shop.answers)
    assert 40 == shop.throttled


@pytest.mark.parametrize("compiled", [True, False], ids=["compiled", "python"])
@pytest.mark.parametrize(
    "how",
    [
        {"text": f"note\x01{'é' * 1000}\x02"},
        {"text": f"note\x01{'n' * 30_000}\x02"},
        {"text": f"DELAY\x013\x02note\x01{'n' * 2000}\x02"},
        {"body": encode_batch_body([BatchItem(0, b"x", b"UNIQ_KEY\x01A\x02")] * 20), "batch": True},
        {"body": encode_batch_body([BatchItem(0, b"x", b"k\x01" + b"v" * 2000)]), "batch": True},
    ],
    ids=["properties", "large properties", "delayed", "tiny messages", "properties in a batch"],
)
def test_a_send_counts_about_what_it_stores(broker, monkeypatch, how, compiled):
    if not compiled:
        monkeypatch.setattr(native, "compiled", None)
    limit(broker, "topic", "orders", size=100_000)
    logged_bytes = len(broker.ledger.data)
    offer(broker, times=100, **how)
    assert 90_000 < len(broker.ledger.data) - logged_bytes < 130_000


def test_users_on_one_connection_are_charged_separately(broker):
    shared, other = (user(broker, name=name, user_type="Super") for name in ("shop", "other"))
    shop_credentials, data = shared.credentials, b""
    for shared.credentials in (other.credentials, shop_credentials):
        offer(broker, by=shared)
        data += send_bytes(shared) + send_bytes(shared)
    limit(broker, "user", "other", messages=1000)
    assert 4 == broker.fast_sends.try_handle_bulk(shared, memoryview(data), 4)[0]
    assert 998 == broker.context.quotas.budgets.for_user("other", "send")[0].messages


def test_a_forwarded_send_is_charged_to_its_user_by_the_leader_alone(broker):
    shop = user(broker, user_type="Super")
    limit(broker, "user", "shop", messages=2)
    broker.leadership.leads = False
    offer(broker, by=shop, times=3)
    broker.leadership.leads = True
    keys = broker.context.guard.keys
    for frame in broker.leadership.relayed:
        frame.fields = forwarded_fields(frame.fields, member="n1", client="10.0.0.9:1", keys=keys)
        broker.routes.respond(broker.client, frame)
    broker.end_iteration()
    assert (3, 2) == (len(broker.leadership.relayed), stored(broker))
    assert 0 == broker.client.throttled, "other clients share the follower's connection"


def test_rejecting_forwarded_sends_does_not_slow_down_the_followers_connection(broker):
    shop = user(broker, user_type="Super")
    limit(broker, "user", "shop", messages=1)
    offer(broker, by=shop, times=10)
    throttled, (frame,) = shop.throttled, Framer().feed(send_bytes(shop))
    keys = broker.context.guard.keys
    frame.fields = forwarded_fields(frame.fields, member="n1", client="10.0.0.9:1", keys=keys)
    broker.fast_sends.try_handle_bulk(shop, memoryview(encode_frame(frame)), 1)
    assert throttled == shop.throttled


def test_held_sends_are_forwarded_when_leadership_moves(broker):
    limit(broker, "topic", "orders", messages=2)
    broker.leadership.on_handover()
    for body in (b"1", b"2", b"3", b"4"):
        offer(broker, body=body)
    broker.leadership.leads = False
    broker.leadership.on_handover()
    assert [b"3", b"4"] == [frame.body for frame in broker.leadership.relayed]


def test_acknowledgements_are_never_throttled(broker):
    broker.send(b"a", b"b")
    shop = user(broker, user_type="Super")
    for direction in ("send", "receive"):
        limit(broker, "user", "shop", size=1, direction=direction)
    limit(broker, "group", GROUP, size=1)
    (handle,) = broker.pop(by=shop).handles
    offer(broker, by=shop, body=bytes(100))
    assert 0 == broker.ack(handle)


@pytest.mark.parametrize("read", [pull(), pop(max_msg_nums=32)], ids=["pull", "pop"])
@pytest.mark.parametrize(("kind", "name"), [("group", GROUP), ("user", "shop")])
def test_a_read_is_shortened_and_the_next_one_waits(broker, read, kind, name):
    broker.send(*[b"x"] * 10)
    shop = user(broker, user_type="Super")
    limit(broker, kind, name, messages=4, direction="receive")
    assert 4 == len(bodies(broker.ask(read, by=shop)))
    assert broker.ask(read, by=shop) is None
    advance(broker, 249)
    assert 1 == len(shop.answers)
    advance(broker, 251)
    assert 2 == len(bodies(shop.answers[1]))


@pytest.mark.parametrize("read", [pull(), pop(max_msg_nums=32)], ids=["pull", "pop"])
def test_a_read_that_waits_too_long_gets_flow_control(broker, read):
    broker.send(bytes(5000), bytes(5000))
    limit(broker, "group", GROUP, size=1000)
    assert 1 == len(bodies(broker.ask(read)))
    assert broker.ask(read) is None
    assert Code.PULL_NOT_FOUND == broker.ask(pull(queue_id=1)).code  # It has nothing to throttle.
    advance(broker, 1000)
    assert Code.FLOW_CONTROL == broker.client.answers[-1].code
    advance(broker, 4000)
    assert 1 == len(bodies(broker.ask(read)))


def test_a_message_that_is_leased_early_is_charged_with_its_size(broker):
    limit(broker, "group", GROUP, size=1000)
    assert broker.ask(pop(poll_time=15_000)) is None
    broker.put(SendMessage(producer_group="p", topic="orders", queue_id=0), bytes(5000))
    broker.context.end_iteration()
    assert 2 == broker.ledger.round_sizes[-1]
    broker.send(b"next")

    assert broker.ask(pop()) is None


def test_concurrent_pops_share_the_quota(broker):
    broker.send(*[b"x"] * 10)
    limit(broker, "group", GROUP, messages=4)
    broker.client.answers.clear()
    for _ in range(3):
        broker.put(pop(max_msg_nums=3))
    broker.end_iteration()
    assert [3, 1] == [len(bodies(answer)) for answer in broker.client.answers]


def test_a_new_read_does_not_overtake_a_waiting_one(broker):
    broker.send(b"first")
    broker.send(b"second", queue_id=1)
    limit(broker, "group", GROUP, messages=1)
    broker.ask(pull())
    assert broker.ask(pull(queue_id=1)) is None
    broker.ticks_ms += 1000
    assert broker.ask(pull()) is None
    advance(broker, 0)
    assert [b"second"] == bodies(broker.client.answers[-1])


def test_a_quota_of_a_user_is_in_snapshots_and_is_deleted_with_the_user(broker):
    user(broker)
    limit(broker, "user", "shop", messages=5, size=7)
    snapshot = encode_snapshot(broker.machine, AppliedPoint(index=1, term=1, position=1))
    restored, _at = restore_snapshot(snapshot)
    assert (5, 7) == restored.user_quotas.get("shop", "send")
    assert state_digest(broker.machine) == state_digest(restored)
    broker.ask(DeleteUser(username="shop"))
    assert [] == list(broker.machine.user_quotas.rows())


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("queue", "orders", 1), Code.INVALID_PARAMETER),
        (("topic", "orders", 0), Code.INVALID_PARAMETER),
        (("topic", "orders", 1, 1, "receive"), Code.INVALID_PARAMETER),
        (("topic", "TBW102", 1), Code.INVALID_PARAMETER),
        (("topic", "missing", 1), Code.TOPIC_NOT_EXIST),
        (("group", "missing", 1), Code.SUBSCRIPTION_GROUP_NOT_EXIST),
        (("user", "missing", 1), Code.USER_NOT_EXIST),
    ],
)
def test_an_invalid_quota_is_rejected(broker, arguments, code):
    assert code == limit(broker, *arguments).code


async def test_the_metric_has_bounded_labels_and_forgets_removed_quotas(broker):
    async def series():
        out = Samples()
        await NameMetrics(broker.context, out).add_quotas()
        (family,) = out.families.values()
        return {(labels["name"], labels["outcome"]): n for _name, labels, n in family.series}

    broker.context.quotas.budgets.totals.names_max = 2
    for topic in ("orders", "free"):
        limit(broker, "topic", topic, messages=1)
        offer(broker, topic, times=5)
    counts = await series()
    assert (1, 3) == (counts.pop(("orders", "delayed")), counts.pop(("orders", "rejected")))
    assert [4] == list(counts.values())
    limit(broker, "topic", "orders")
    broker.context.quotas.budgets.prune()
    assert counts == await series()
