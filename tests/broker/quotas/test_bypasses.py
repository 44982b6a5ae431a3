"""Tests that every way to store or read messages counts against a quota, except real retries."""

import pytest
import trio
from attrs import evolve

from dledger_py.broker.quotas.returns import CREDIT_MS
from dledger_py.broker.state.names import CHECKS_EXHAUSTED_TOPIC
from dledger_py.broker.transaction.check_back import CheckTimes
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pop import PeekMessage
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.relays import SendReplyMessage
from dledger_py.remoting.commands.remarks import is_throttled
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.transactions import ResumeCheck
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import ResponseCode as Code
from dledger_py.remoting.wire.message import decode_records
from tests.access.users import user
from tests.broker.harness import BROKER, CLUSTER
from tests.broker.pop.pop_harness import GROUP, pop
from tests.broker.quotas.quota_requests import advance, limit, offer, pull
from tests.broker.transaction.transaction_harness import CheckBackHarness
from tests.broker.transaction.transaction_requests import prepared, stored

BODY = bytes(10_000)
RETRY_TOPIC = f"%RETRY%{GROUP}"
JAVA_PROPERTIES = (
    f"ORIGIN_MESSAGE_ID\x01{'A' * 56}\x02RETRY_TOPIC\x01orders\x02RECONSUME_TIME\x011\x02"
    "MAX_RECONSUME_TIMES\x0116\x02MIN_OFFSET\x010\x02MAX_OFFSET\x011000000\x02"
    "CONSUME_START_TIME\x011700000000000\x02DELAY\x013\x02"
)


@pytest.fixture
def shop(broker):
    """Return the connection of a user that has used up its send quota."""
    shop = user(broker, user_type="Super")
    limit(broker, "user", "shop", size=1)
    offer(broker, "free", by=shop)
    return shop


def send_back(broker, shop, record, level=0, **fields):
    request = SendBack(offset=record.physical_offset, group=GROUP, delay_level=level, **fields)
    return broker.ask(request, by=shop).code == 0


def dead_letter(broker, shop, record):
    return send_back(broker, shop, record, -1, max_reconsume_times=0, reason="why" * 1000)


def send_copy(broker, shop, record, **how):
    before = broker.rates.put.total
    how = {"text": JAVA_PROPERTIES, "reconsume_times": 1} | how
    offer(broker, RETRY_TOPIC, record.body, by=shop, **how)
    return broker.rates.put.total > before


def give_up_in_order(broker, shop, record):
    return send_copy(broker, shop, record, reconsume_times=17, max_reconsume_times=16)


returns = pytest.mark.parametrize(
    "give_back", [send_back, dead_letter, send_copy, give_up_in_order]
)


def commit(broker, offset):
    broker.ask(
        UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=offset)
    )


@pytest.mark.parametrize(
    "how",
    [
        {},
        {"text": "RETRY_TOPIC\x01orders\x02"},
        {"text": JAVA_PROPERTIES, "reconsume_times": 1},
        {"reconsume_times": 17, "max_reconsume_times": 16},
    ],
    ids=["plain", "resent dead letter", "like a retry", "like a dead letter"],
)
def test_a_flood_to_a_retry_topic_is_stored_at_the_quota(broker, how):
    shop = user(broker, user_type="Super")
    limit(broker, "user", "shop", size=100_000)
    logged_bytes = len(broker.ledger.data)
    for _ in range(10):
        offer(broker, RETRY_TOPIC, BODY, by=shop, times=10, **how)
        advance(broker, 100)
    assert 190_000 < len(broker.ledger.data) - logged_bytes < 230_000
    assert any(is_throttled(answer.code, answer.remark) for answer in shop.answers)


@returns
@pytest.mark.parametrize("read", [pull(), pop()], ids=["pull", "pop"])
@pytest.mark.parametrize("body", [b"x", BODY], ids=["small", "large"])
def test_each_delivered_message_can_be_returned(broker, shop, read, give_back, body):
    broker.send(*[body] * 20)
    records = decode_records(broker.ask(read, by=shop).body)
    commit(broker, 20)
    assert [True] * 20 == [give_back(broker, shop, record) for record in records]


@returns
def test_a_message_that_another_member_delivered_can_be_returned(broker, shop, give_back):
    broker.send(*[BODY] * 20)
    commit(broker, 0)
    records = decode_records(broker.ask(pull()).body)  # This member sees no delivery to `shop`.
    assert [True] * 20 == [give_back(broker, shop, record) for record in records]


def test_a_message_that_another_member_delivered_after_a_gap_can_be_returned(broker, shop):
    broker.send(BODY)
    commit(broker, 1)
    broker.ledger.apply(LOSS_COMMAND)
    broker.send(*[BODY] * 20)
    records = decode_records(broker.ask(evolve(pull(), queue_offset=1)).body)
    assert [True] * 20 == [send_back(broker, shop, record) for record in records]


@returns
def test_a_message_cannot_be_returned_over_and_over(broker, shop, give_back):
    broker.send(BODY)
    commit(broker, 0)
    (record,) = decode_records(broker.ask(pull(), by=shop).body)
    assert 2 <= sum(give_back(broker, shop, record) for _ in range(30)) <= 6
    assert Code.SYSTEM_BUSY == shop.answers[-1].code or broker.context.quotas.busy


@returns
@pytest.mark.parametrize("receive_quota", [None, 10**9])
def test_returns_are_limited_for_a_user_without_a_receive_quota(
    broker, shop, give_back, receive_quota
):
    limit(broker, "user", "shop", size=receive_quota, direction="receive")
    broker.send(bytes(200_000))
    returned = []
    for _second in range(2):
        records = [decode_records(broker.ask(pull(), by=shop).body)[0] for _ in range(10)]
        returned.append(sum(give_back(broker, shop, record) for record in records))
        advance(broker, 1200)
    assert returned == ([10, 10] if receive_quota else [6, 6])


def test_presumed_deliveries_count_against_the_receive_quota(broker, shop):
    broker.send(*[BODY] * 20)
    commit(broker, 0)
    records = decode_records(broker.ask(pull()).body)
    limit(broker, "group", GROUP, messages=1)
    assert 11 == sum(send_back(broker, shop, record) for record in records)


def test_a_send_without_a_retry_delay_does_not_use_credit(broker, shop):
    broker.send(BODY)
    (record,) = decode_records(broker.ask(pull(), by=shop).body)
    assert not send_copy(broker, shop, record, text="")
    assert send_back(broker, shop, record)


def test_credit_cannot_be_saved_up(broker, shop):
    broker.send(BODY, BODY)
    first, second = decode_records(broker.ask(pull(), by=shop).body)
    offer(broker, "free", BODY, by=shop)
    results = []
    for record in (first, second):
        broker.ticks_ms += CREDIT_MS
        broker.context.quotas.prune()
        offer(broker, "free", BODY, by=shop)  # This uses up the send quota again.
        results.append(send_back(broker, shop, record))
    assert [True, False] == results


def test_a_recall_counts_as_a_send(broker, shop):
    handle = RecallHandle(
        topic="orders", broker_name=BROKER, deliver_ms=broker.now_ms + 9000, unique_id="A" * 1000
    )
    answer = broker.ask(RecallMessage(topic="orders", recall_handle=handle.encode()), by=shop)
    assert is_throttled(answer.code, answer.remark)


async def test_resuming_a_half_message_counts_as_a_send(broker, shop):
    checker = CheckBackHarness(broker, CheckTimes(checks_max=1))
    prepared(broker)
    for _ in range(3):
        await checker.after(73 * 3600)
    (kept,) = stored(broker, CHECKS_EXHAUSTED_TOPIC, 0)
    request = ResumeCheck(msg_id=kept.offset_message_id)
    assert Code.SYSTEM_BUSY == [broker.ask(request, by=shop).code for _ in range(2)][-1]


@pytest.mark.parametrize(("kind", "name"), [("group", GROUP), ("user", "shop")])
def test_a_peek_counts_as_a_read(broker, shop, kind, name):
    broker.send(BODY)
    limit(broker, kind, name, size=1000, direction="receive")
    peek = PeekMessage(consumer_group=GROUP, topic="orders", queue_id=0, max_msg_nums=32)
    assert [0, Code.FLOW_CONTROL] == [broker.ask(peek, by=shop).code for _ in range(2)]


async def test_a_lookup_is_delayed_and_then_rejected(broker, shop, autojump_clock):
    async def run_inline(function, *arguments):
        return function(*arguments)

    broker.send(BODY)
    broker.context.run_in_thread = run_inline
    (record,) = decode_records(broker.ask(pull()).body)
    limit(broker, "user", "shop", size=record.size, direction="receive")
    view = ViewMessage(offset=record.physical_offset)
    for _ in range(2):
        assert (await broker.ask_async(view, by=shop)).body
    assert trio.current_time() > 0
    with pytest.raises(Refused, match="user 'shop' may receive"):
        await broker.ask_async(view, by=shop)


async def test_a_reply_counts_as_a_send(broker, shop, autojump_clock):
    reply = SendReplyMessage(
        producer_group="p",
        topic=f"{CLUSTER}_REPLY_TOPIC",
        queue_id=0,
        properties="REPLY_TO_CLIENT\x01c1\x02",
    )
    with pytest.raises(Refused, match="user 'shop' may send"):
        await broker.ask_async(reply, BODY, by=shop)
