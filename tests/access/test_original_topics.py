"""A message keeps the permissions of its original topic wherever the broker stores it."""

import json
import zlib

import pytest
from structlog.testing import capture_logs

from dledger_py.access.permissions import SUB, on_consumed_topic, on_topic
from dledger_py.broker.original_topics import UNKNOWN, OriginalTopics
from dledger_py.client.errors import is_denial
from dledger_py.remoting.commands.access import CreateAcl
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import PeekMessage
from dledger_py.remoting.commands.progress import QueryConsumeQueue
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.relays import ConsumeDirectly
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import COMPRESSED, decode_records, offset_message_id
from tests.access import payroll
from tests.access.acls import acl
from tests.access.payroll import DEAD, HALF, RETRY, SECRET, TRACE, bodies, eve, pull, send
from tests.access.users import user
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.harness import STORE_HOST, header
from tests.broker.transaction.transaction_requests import position_of


@pytest.fixture
def broker(tmp_path):
    return payroll.guarded_broker(tmp_path)


def dead_letters(broker, *topics):
    for topic in topics:
        payroll.send_back(broker, send(broker, topic), -1)


async def test_pulls_peeks_and_positions_show_only_the_messages_of_allowed_topics(broker):
    await payroll.fill(broker)
    by = eve(broker)
    shown = set()
    for topic, queue_id, offset, position in list(payroll.stored_places(broker)):
        peek = PeekMessage(consumer_group="g", topic=topic, queue_id=queue_id, max_msg_nums=32)
        found = (
            pull(broker, by, topic, offset, queue_id=queue_id).body + broker.ask(peek, by=by).body
        )
        try:
            found += (await broker.ask_async(ViewMessage(offset=position), by=by)).body
        except Refused as error:
            found += error.remark.encode()
        assert SECRET.encode() not in found, topic
        shown |= {topic} if b"order" in found else set()

    assert {payroll.TIMER, HALF, RETRY, DEAD, TRACE, "SCHEDULE_TOPIC_XXXX"} <= shown


def test_a_filter_reveals_nothing_about_a_withheld_message(broker):
    dead_letters(broker, "Payroll", "orders")
    by = eve(broker)

    def outcome(expression, kind):
        answer = pull(broker, by, DEAD, subscription=expression, expression_type=kind)
        return answer.code, answer.fields["nextBeginOffset"], bodies(answer)

    assert (20, "2", []) == outcome(SECRET, "TAG") == outcome(f"TAGS = '{SECRET}'", "SQL92")
    assert (0, "2", ["order"]) == outcome("order", "TAG") == outcome("TAGS = 'order'", "SQL92")


def test_long_poll_is_authorised_when_its_response_is_sent(broker):
    dead_letters(broker, "orders")
    by, flags = eve(broker), CARRIES_SUBSCRIPTION | MAY_SUSPEND
    assert None is pull(broker, by, DEAD, 1, sys_flag=flags, suspend_timeout_millis=15_000)
    dead_letters(broker, "Payroll")

    assert [(20, b"")] == [(answer.code, answer.body) for answer in by.answers]


def test_consumer_group_is_blocked_at_a_denied_retry_until_the_topic_is_allowed(broker):
    payroll.retry(broker, "orders", "Payroll", "orders")
    by = eve(broker)
    first, refused = pull(broker, by, RETRY, 0, "hr"), pull(broker, by, RETRY, 1, "hr")

    assert (["order"], "1") == (bodies(first), first.fields["nextBeginOffset"])
    assert 16 == refused.code
    assert "offset 1 in %RETRY%hr requires the Sub permission on 'Topic:Payroll'" in refused.remark
    assert not is_denial(refused.code, refused.remark)
    broker.ask(CreateAcl(subject="User:eve"), encode_body(acl("Allow Sub Topic:Payroll")))
    assert [SECRET, "order"] == bodies(pull(broker, by, RETRY, 1, "hr"))


def test_a_member_that_is_still_loading_the_policies_skips_nothing(broker):
    dead_letters(broker, "Payroll")
    by = eve(broker)
    broker.ledger.current = False

    assert 14 == pull(broker, by, DEAD).code


def test_a_permissive_broker_logs_what_it_would_withhold(tmp_path):
    broker = payroll.guarded_broker(tmp_path, "permissive")
    dead_letters(broker, "Payroll")
    with capture_logs() as logs:
        assert [SECRET] == bodies(pull(broker, eve(broker), DEAD))

    assert ["no permission for Sub on 'Topic:Payroll'"] == [
        line["reason"] for line in logs if line["event"] == "access.would_refuse"
    ]


def test_the_index_shows_tags_only_to_a_user_that_may_see_every_topic(broker):
    dead_letters(broker, "Payroll")
    request = QueryConsumeQueue(topic=DEAD, queue_id=0, index=0, count=1)

    def tags_code(by):
        return json.loads(broker.ask(request, by=by).body)["queueData"][0]["tagsCode"]

    assert 0 == tags_code(eve(broker)) != tags_code(user(broker, "Allow Get Topic:*"))


async def test_message_is_not_delivered_directly_to_a_consumer_without_permission(broker):
    message_id = offset_message_id(STORE_HOST, send(broker, "Payroll"))
    by = eve(broker)
    broker.beat("mine", "orders", by=by)
    request = ConsumeDirectly(consumer_group="mine", client_id="c1", msg_id=message_id)

    with pytest.raises(Refused, match="'c1' is not allowed to consume from 'Topic:Payroll'"):
        await broker.ask_async(request)
    assert not any(by.told_bodies)


def delivery_trace(group):
    return f"SubBefore\x011\x01region\x01{group}\x01request\x01id\x010\x01key\x02".encode()


@pytest.mark.parametrize(
    "is_shown, body",
    [
        (True, payroll.pub_trace("orders", "key")),
        (False, payroll.pub_trace("orders", "key") + delivery_trace("shop")),
        (False, payroll.pub_trace("orders", "key") + payroll.pub_trace("Payroll", "key")),
        (False, payroll.pub_trace("wages", "key")),  # This trace is for the topic `ns%wages`.
        (False, delivery_trace("hr")),
        (False, delivery_trace("unknown")),
        (False, b"Pub\x011\x02"),
    ],
)
@pytest.mark.parametrize("sys_flag", [0, COMPRESSED])
def test_a_trace_needs_the_permissions_of_all_topics_that_it_describes(
    broker, is_shown, body, sys_flag
):
    broker.ask(CreateTopic(topic="ns%wages", read_queue_nums=1, write_queue_nums=1, perm=6))
    broker.beat("shop", "orders")
    broker.beat("hr", "Payroll")
    send(broker, TRACE, zlib.compress(body) if sys_flag else body, sys_flag)
    denied = user(broker, "Allow All *", "Deny Sub Topic:Pay*", "Deny Sub Topic:ns%*")

    assert is_shown == bool(pull(broker, denied, TRACE).body)
    assert pull(broker, user(broker, "Allow Sub *", name="auditor"), TRACE).body


@pytest.mark.parametrize(
    "expected, topic, properties",
    [
        (["orders"], "%RETRY%shop_eu_orders", {"RETRY_TOPIC": "orders"}),
        (["Payroll"], "%RETRY%hr+Payroll", {}),
        (["Payroll", "orders"], "%RETRY%hr+orders", {"RETRY_TOPIC": "Payroll"}),
        (["Payroll"], "%RETRY%audit+%DLQ%hr", {"RETRY_TOPIC": "Payroll"}),
        ([RETRY, "Payroll"], payroll.TIMER, {"REAL_TOPIC": RETRY, "RETRY_TOPIC": "Payroll"}),
        (["ns%wages"], "%DLQ%ns%hr", {"RETRY_TOPIC": "wages"}),
        (["deleted"], DEAD, {"RETRY_TOPIC": "deleted"}),
        ([], DEAD, {}),
        ([UNKNOWN], DEAD, {"large": "x" * 32_700}),
        ([UNKNOWN], DEAD, {"RETRY_TOPIC": HALF}),
        ([UNKNOWN], HALF, {}),
    ],
)
def test_original_topic_of_a_copied_message_is_resolved(broker, expected, topic, properties):
    broker.ask(CreateTopic(topic="ns%wages", read_queue_nums=1, write_queue_nums=1, perm=6))

    assert expected == list(OriginalTopics(broker.context).of_properties(topic, properties))


def test_both_names_of_a_pop_retry_topic_count_as_the_popped_topic():
    for topic in ("%RETRY%shop+eu_orders", "%RETRY%shop_eu_orders"):
        assert ("Topic:eu_orders", SUB) == on_consumed_topic(topic, "shop")
    assert ("Group:shop", SUB) == on_topic("%RETRY%shop+eu_orders", SUB)
    assert ("Group:shop_eu", SUB) == on_consumed_topic("%RETRY%shop_eu+orders", "bank")


def fullest_message(broker, topic):
    """Send a message whose copies have no room for `RETRY_TOPIC`, and return its log position."""
    broker.ask(CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6))
    for size in range(32_767, 0, -1):
        properties = f"p\x01{'x' * size}\x02"
        request = SendMessage(producer_group="p", topic=topic, queue_id=0, properties=properties)
        if (answer := broker.ask(request, b"full")).code == 0:
            return position_of(header(SendMessage, answer))


@pytest.mark.parametrize("name, is_shown", [("Payroll", False), ("orders", True)])
def test_copy_without_room_for_retry_topic_keeps_the_original_permissions(broker, name, is_shown):
    by = user(broker, "Allow All *", "Deny All Topic:Payroll*")
    payroll.send_back(broker, fullest_message(broker, name + "x" * 100), 1)
    advance_clock(broker, 1000)
    (retry,) = decode_records(pull(broker, broker.client, RETRY).body)
    payroll.send_back(broker, retry.physical_offset, -1)

    assert retry.property("RETRY_TOPIC") is None
    assert is_shown == bool(pull(broker, by, RETRY, group="hr").body)
    assert is_shown == bool(pull(broker, by, DEAD).body)


@pytest.mark.parametrize("topic, code", [("Payroll", 16), ("orders", 0)])
def test_only_a_user_that_may_read_a_topic_can_resend_its_dead_letters(broker, topic, code):
    properties = f"RETRY_TOPIC\x01{topic}\x021ST_POP_TIME\x011\x02"
    request = SendMessage(producer_group="p", topic=RETRY, queue_id=0, properties=properties)

    assert code == broker.ask(request, b"forged", by=payroll.eve(broker)).code


@pytest.mark.parametrize("denied, code", [("Payroll", 16), (DEAD, 16), ("orders", 0)])
def test_a_resend_to_a_pop_consumer_of_dead_letters_needs_both_topics(broker, denied, code):
    dead_letters(broker, "Payroll")
    properties = f"RETRY_TOPIC\x01Payroll\x02__CONSUMED_TOPIC\x01{DEAD}\x021ST_POP_TIME\x011\x02"
    request = SendMessage(producer_group="p", topic="%RETRY%a", queue_id=0, properties=properties)
    by = user(broker, "Allow All *", f"Deny All Topic:{denied}")

    assert code == broker.ask(request, b"resent", by=by).code
