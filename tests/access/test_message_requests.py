"""Tries every request that the broker serves against every stored message of a denied topic."""

from contextlib import suppress

import pytest

from dledger_py.access.permissions import MESSAGE_RULES
from dledger_py.broker.store.key_search import KeySearch
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import GetRecordStates, RecordPlace, RecordPlaces
from dledger_py.remoting.commands.relays import SendReplyMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import RequestCode as Code
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import offset_message_id
from dledger_py.remoting.wire.schema import Malformed, request_variants
from tests.access import payroll
from tests.access.payroll import DEAD, HALF, RETRY, SECRET, TIMER, TRACE, bodies, eve, send
from tests.access.users import user
from tests.broker.harness import CLUSTER, STORE_HOST
from tests.broker.message_states.consumers import get_job, job_page
from tests.broker.pop.pop_harness import INVISIBLE_MS, pop
from tests.proxy.harness import message, open_site

# These requests return no messages. Other tests cover the messages that they copy, move or send to
# other clients.
WITHOUT_MESSAGES_IN_THE_RESPONSE = {
    Code.GET_BLOCKED_MESSAGE_GROUPS,  # See test_lite_and_message_group_requests.
    Code.GET_RECORD_STATES,
    Code.LIST_JOBS,  # These two need arguments, so they have their own test.
    Code.GET_JOB,
    Code.QUERY_CONSUME_QUEUE,
    Code.CONSUME_MESSAGE_DIRECTLY,
    Code.CONSUMER_SEND_MSG_BACK,
    Code.END_TRANSACTION,
    Code.CHECK_TRANSACTION_STATE,
    Code.RESUME_CHECK_HALF_MESSAGE,
    Code.RECALL_MESSAGE,
    *(Code.END_WAIT, Code.PURGE_QUEUE, Code.MARK_RESENT),  # See test_job_actions.
}
# These requests would delete the messages that the test searches for.
DESTRUCTIVE = {Code.PURGE_QUEUE, Code.DELETE_TOPIC_IN_BROKER, Code.UPDATE_AND_CREATE_TOPIC}
# This request waits for a commit, which the harness makes only after the response. It has no body.
WAITING = {Code.SKIP_HISTORY}
NAMING_A_PLACE = {"topic", "offset", "msgId"}


@pytest.fixture
def broker(tmp_path):
    return payroll.guarded_broker(tmp_path)


async def responses(broker, by):
    """Return the code, topic and response body of each request that can name a topic or message."""
    by.answers.clear()
    places = list(payroll.stored_places(broker))
    queues = {place[:2]: place for place in reversed(places)}.values()
    for spelling in request_variants():
        names = set(spelling.names.values())
        if spelling.code not in broker.routes.by_code or spelling.code in DESTRUCTIVE | WAITING:
            continue
        for topic, queue_id, offset, position in (
            places if spelling.code in MESSAGE_RULES else queues if names & NAMING_A_PLACE else ()
        ):
            values = {
                "topic": topic,
                "queueId": queue_id,
                "queueOffset": offset,
                "offset": position,
                "msgId": offset_message_id(STORE_HOST, position),
                "consumerGroup": f"g{by.id}-{spelling.code}",
                "key": "all",
                "subscription": "*",
                "sysFlag": 4,
                "endTimestamp": 2**62,
                "invisibleTime": INVISIBLE_MS,
                "maxNum": 32,
                "maxMsgNums": 32,
            }
            optional = {"expressionType", "expType", "exp", "indexType", "beforeOffset"}
            flags = {"order", "_UNIQUE_KEY_QUERY"}
            fields = {name: str(values.get(name, 0)) for name in names - optional - flags}
            frame = Frame(code=spelling.code, fields=by.credentials.signed(fields, b""))
            if waiting := broker.routes.respond(by, frame):
                with suppress(Refused, Malformed):
                    yield spelling.code, topic, (await waiting).body
            broker.end_iteration()
            while by.answers:
                yield spelling.code, topic, by.answers.pop().body


async def test_no_request_shows_a_message_of_a_denied_topic(broker, monkeypatch):
    async def scan(search, wanted, found):  # The harness has no key index.
        places = payroll.stored_places(broker)
        await search._collect([place[3] for place in places if place[0] == wanted.topic], found)
        return True  # The search is complete.

    monkeypatch.setattr(KeySearch, "_search_log", scan)
    await payroll.fill(broker)
    shown = [row async for row in responses(broker, broker.client)]
    shown_to_eve = [row async for row in responses(broker, eve(broker))]

    def where(rows, word):
        return {(code, topic) for code, topic, body in rows if word.encode() in body}

    # A new request that returns messages needs a check, and then a row in MESSAGE_RULES.
    secrets = where(shown, SECRET)
    assert MESSAGE_RULES.keys() - WITHOUT_MESSAGES_IN_THE_RESPONSE == {code for code, _ in secrets}
    holders = {RETRY, DEAD, TRACE, TIMER, HALF, "SCHEDULE_TOPIC_XXXX", "TRANS_CHECK_MAX_TIME_TOPIC"}
    assert holders <= {topic for _, topic in secrets}
    assert set() == where(shown_to_eve, SECRET)
    withheld = where(shown, "order") - where(shown_to_eve, "order")
    assert {(Code.POP_MESSAGE, TRACE)} == {row for row in withheld if row[0] in MESSAGE_RULES}


async def test_no_message_of_a_denied_topic_can_be_sent_back_to_another_group(broker):
    await payroll.fill(broker)
    by = eve(broker)
    broker.beat("mine", "orders", by=by)
    for *_, position in list(payroll.stored_places(broker)):
        broker.ask(SendBack(offset=position, group="mine", delay_level=-1), by=by)

    copied = "".join(bodies(payroll.pull(broker, broker.client, "%DLQ%mine")))
    assert "order" in copied
    assert SECRET not in copied


def test_producer_cannot_make_a_copy_inherit_another_topics_permissions(broker):
    payroll.send_back(broker, send(broker, "Payroll", RETRY_TOPIC="orders"), -1)
    payroll.send_back(broker, send(broker, "orders", RETRY_TOPIC="Payroll"), -1)

    assert ["order"] == bodies(payroll.pull(broker, eve(broker), DEAD))


def test_pop_cannot_receive_a_denied_retry_left_by_a_more_privileged_consumer(broker):
    payroll.send_back(broker, send(broker, "Payroll"), -1)
    request = pop(consumer_group="audit", topic=DEAD, init_mode=0)
    assert [SECRET] == bodies(broker.ask(request))
    broker.advance(INVISIBLE_MS + 1)

    assert 16 == broker.ask(request, by=eve(broker)).code
    broker.advance(INVISIBLE_MS + 1)
    assert [SECRET] == bodies(broker.ask(request))


def test_a_pop_does_not_skip_the_retries_of_its_own_group(broker):
    payroll.retry(broker, "Payroll")
    request = pop(consumer_group="hr", topic=RETRY, init_mode=0)

    assert 16 == broker.ask(request, by=eve(broker)).code
    broker.advance(INVISIBLE_MS + 1)
    assert [SECRET] == bodies(broker.ask(request))


async def test_a_reply_does_not_go_to_another_user_that_announces_the_same_client_id(broker):
    requester, other = user(broker, "Allow Pub Topic:Payroll"), eve(broker)
    for connection in (requester, other):
        broker.produce("p", client_id="c1", by=connection)
    reply = SendReplyMessage(
        producer_group="p",
        topic=f"{CLUSTER}_REPLY_TOPIC",
        queue_id=0,
        properties="REPLY_TO_CLIENT\x01c1\x02",
    )

    with pytest.raises(Refused, match="different users"):
        await broker.ask_async(reply, SECRET.encode())
    assert [] == other.told
    other.close()
    assert broker.context.guard.may_receive_replies(requester, "c1")


async def test_a_grpc_consumer_receives_only_the_dead_letters_of_allowed_topics(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        await site.add_user("eve", "Allow All *", "Deny Sub Topic:Payroll")
        await site.add_user("root", "Allow All *")
        await site.create_group("hr")
        for topic, word in payroll.WORDS.items():
            await site.create_topic(topic)
            await site.client(user="root").send(message(topic, word.encode()))
            (record,) = await site.stored(topic)
            await site.ask(SendBack(offset=record.physical_offset, group="hr", delay_level=-1))
        await site.create_topic(DEAD)  # This waits until the topic has a route.
        request = rpc.ReceiveMessageRequest(
            group={"name": "mine"},
            message_queue={"topic": {"name": DEAD}, "id": -1, "broker": {"name": "broker-a"}},
            batch_size=16,
            invisible_duration={"seconds": 30},
            long_polling_timeout={"seconds": 5},
        )
        answers = await site.client(user="eve").stream(request)

    received = [answer.message.body for answer in answers if answer.HasField("message")]
    assert [b"order"] == received


def test_pop_of_an_allowed_topic_returns_no_denied_messages_from_a_shared_retry_topic(broker):
    broker.beat("shop_orders", "Payroll")
    send(broker, "%RETRY%shop_orders", SECRET.encode(), RETRY_TOPIC="Payroll")
    by = eve(broker)

    for _ in range(2):  # The second time, the message is in the group's own retry topic.
        answer = broker.ask(pop(consumer_group="shop", topic="orders", init_mode=0), by=by)
        assert SECRET.encode() not in answer.body
        broker.advance(INVISIBLE_MS + 1)


def test_a_pull_skips_the_denied_retries_of_another_group_in_a_shared_retry_topic(broker):
    shared = "%RETRY%hr_Payroll"
    broker.beat("hr_Payroll", "orders")
    send(broker, shared, SECRET.encode(), RETRY_TOPIC="Payroll", **{"1ST_POP_TIME": "1"})
    send(broker, shared, b"order", RETRY_TOPIC="orders")

    assert ["order"] == bodies(payroll.pull(broker, eve(broker), shared, group="hr_Payroll"))


@pytest.mark.parametrize("state", ["retrying", "scheduled", "dead"])
async def test_the_jobs_of_a_denied_topic_are_not_shown(broker, state):
    for topic in ("Payroll", "orders"):
        send(broker, topic, TIMER_DELAY_SEC="3600", UNIQ_KEY="same")
        for level in (-1, 18):
            payroll.send_back(broker, send(broker, topic, UNIQ_KEY="same"), level)
        broker.ask(pop(consumer_group="hr", topic=topic, init_mode=0))
    ids = {row.topic: row.id for row in (await job_page(broker, state, "hr")).rows}
    by = eve(broker, "Sub")

    page = await job_page(broker, state, "hr", by=by)

    assert (["order"], True) == ([row.preview for row in page.rows], page.is_restricted)
    assert "order" == (await get_job(broker, ids["orders"], "hr", by=by)).preview
    for job_id in (ids["Payroll"], ids["Payroll"].replace("Payroll", "orders")):
        with suppress(Refused):
            assert SECRET not in str(await get_job(broker, job_id, "hr", by=by))
    if state == "dead":
        by = user(broker, "Allow All *", f"Deny All Topic:{DEAD}", name="bob")
        for call in (
            job_page(broker, state, "hr", by=by),
            get_job(broker, ids["orders"], "hr", by),
        ):
            with pytest.raises(Refused, match="permission"):
                await call


async def test_the_state_of_a_denied_topics_message_is_not_reported(broker):
    for topic in ("orders", "Payroll"):
        payroll.send_back(broker, send(broker, topic), -1)
    request, by = GetRecordStates(consumer_group="hr", topic="orders"), eve(broker)
    allowed, denied = (
        encode_body(RecordPlaces(records=(RecordPlace(topic=DEAD, queue_id=0, offset=offset),)))
        for offset in (0, 1)
    )

    assert b"state" in (await broker.ask_async(request, allowed, by=by)).body
    with pytest.raises(Refused, match="permission"):
        await broker.ask_async(request, denied, by=by)
