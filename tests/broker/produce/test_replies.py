"""Tests of the handler for request-reply messaging."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing

from dledger_py.access.forwarding import BORN_HOST, FORWARDED_BY
from dledger_py.broker.clients import client_calls
from dledger_py.broker.clients.client_calls import CLIENT_TIMEOUT_S
from dledger_py.broker.errors import CLIENT_UNKNOWN
from dledger_py.remoting.commands.heartbeats import UnregisterClient
from dledger_py.remoting.commands.relays import PushReply, SendReplyMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.router import Refused, Response
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.properties import decode as properties_of
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.harness import BrokerHarness, Connection

TOPIC = "DefaultCluster_REPLY_TOPIC"
FOR_C1 = {"CORRELATION_ID": "42", "REPLY_TO_CLIENT": "c1", "MSG_TYPE": "reply", "TTL": "3000"}


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    return BrokerHarness(tmp_path)


@pytest.fixture
def requester(harness) -> Connection:
    connection = harness.connect()
    harness.produce("pg", by=connection)
    return connection


def reply(**fields: Any) -> SendReplyMessage:
    defaults = {"producer_group": "repliers", "topic": TOPIC, "queue_id": 0}
    text = properties_text(FOR_C1)
    return SendReplyMessage(**(defaults | {"properties": text} | fields))


@asynccontextmanager
async def replying(
    harness: BrokerHarness, *arguments: Any, **how: Any
) -> AsyncIterator[Callable[[], Awaitable[Response[Any]]]]:
    """Start sending a reply to the requester, and yield a function that awaits the response."""
    send, receive = trio.open_memory_channel[Response[Any] | Refused](1)

    async def ask() -> None:
        try:
            await send.send(await harness.ask_async(*arguments, **how))
        except Refused as error:
            await send.send(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        yield receive.receive
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("code", [324, 325])
async def test_a_reply_is_pushed_to_its_requester(harness, requester, code) -> None:
    request = reply(sys_flag=1, flag=9, born_timestamp=7, reconsume_times=2)
    entries = harness.ledger.entries
    async with replying(harness, request, b"pong", code=code) as response:
        (push,) = requester.told
        requester.reply_to_last()
        answer = await response()

    assert isinstance(push, PushReply)
    assert b"pong" == requester.told_bodies[-1]
    assert FOR_C1 | {"PUSH_REPLY_TIME": str(harness.now_ms)} == properties_of(push.properties)
    assert ("repliers", TOPIC, 0, 1, 7, 9, 2) == (
        push.producer_group,
        push.topic,
        push.queue_id,
        push.sys_flag,
        push.born_timestamp,
        push.flag,
        push.reconsume_times,
    )
    assert ("10.0.0.9:54321", "10.0.0.1:10911", harness.now_ms) == (
        push.born_host,
        push.store_host,
        push.store_timestamp,
    )
    assert (0, "0", 0, 0) == (
        answer.code,
        answer.header.msg_id,
        answer.header.queue_id,
        answer.header.queue_offset,
    )
    assert entries == harness.ledger.entries  # Nothing is stored.


async def test_a_reply_without_a_queue_id_is_assigned_a_queue(harness, requester) -> None:
    async with replying(harness, reply(queue_id=-1)) as response:
        requester.reply_to_last()
        answer = await response()

    assert (0, 0) == (requester.told[-1].queue_id, answer.header.queue_id)


async def test_a_reply_succeeds_once_the_requester_has_accepted_it(harness, requester) -> None:
    async with replying(harness, reply()) as response:
        requester.reply_to_last(code=1, remark="not mine")
        error = await response()

    assert (1, True) == (error.code, "not mine" in error.remark)


async def test_a_reply_to_an_unresponsive_requester_times_out_after_ten_seconds(
    harness, requester, autojump_clock
) -> None:
    began = trio.current_time()
    with pytest.raises(Refused, match="c1") as raised:
        await harness.ask_async(reply())

    assert 1 == raised.value.code
    assert CLIENT_TIMEOUT_S == trio.current_time() - began == 10
    assert {} == requester.awaited


async def test_a_reply_stops_waiting_when_the_requester_disconnects(harness, requester) -> None:
    async with replying(harness, reply()) as response:
        requester.close()
        error = await response()

    assert (1, True) == (error.code, "c1" in error.remark)


REFUSED = {
    "no requester": (reply(properties=""), 1, "REPLY_TO_CLIENT"),
    "unknown requester": (reply(properties=properties_text({"REPLY_TO_CLIENT": "c9"})), 1, "c9"),
    "unknown topic": (reply(topic="none"), 17, "none"),
    "topic that is not written": (reply(topic="readonly"), 16, "read-only"),
    "topic of the broker's own": (reply(topic="SCHEDULE_TOPIC_XXXX"), 16, "forbidden"),
    "queue behind the last": (reply(queue_id=1), 29, "invalid queue id 1"),
}


@pytest.mark.parametrize("request_, code, remark", REFUSED.values(), ids=REFUSED)
async def test_an_invalid_reply_is_rejected(harness, requester, request_, code, remark) -> None:
    harness.ask(CreateTopic(topic="readonly", read_queue_nums=1, write_queue_nums=1, perm=4))
    with pytest.raises(Refused, match=remark.replace("[", r"\[")) as raised:
        await harness.ask_async(request_)

    assert code == raised.value.code
    assert [] == requester.told


async def test_a_reply_has_the_same_size_limit_as_a_message(tmp_path) -> None:
    harness = BrokerHarness(tmp_path, max_message_bytes=10)
    harness.produce("pg")
    with pytest.raises(Refused, match="11 bytes") as raised:
        await harness.ask_async(reply(), bytes(11))

    assert 13 == raised.value.code


# --- finding the requester ---


async def test_a_requester_is_found_by_its_id_in_any_group(harness) -> None:
    old, new = harness.connect(), harness.connect()
    harness.produce("early", by=old)
    harness.ticks_ms += 1
    harness.produce("late", by=new)
    async with replying(harness, reply()):
        assert ([], 1) == (old.told, len(new.told))
    harness.ask(UnregisterClient(client_id="c1", producer_group="late"))
    async with replying(harness, reply()):
        assert (1, 1) == (len(old.told), len(new.told))
    old.close()
    with pytest.raises(Refused, match="not found"):
        await harness.ask_async(reply())


UNKNOWN = Frame(code=1, flag=1, remark="not here", fields={CLIENT_UNKNOWN: "true"})
TAKEN = Frame(code=0, flag=1, fields={"msgId": "0"})


@pytest.mark.parametrize("others", [{"b": UNKNOWN, "c": TAKEN}, {"b": TAKEN, "c": None}])
async def test_a_member_queries_its_peers_for_an_unknown_requester(harness, others) -> None:
    harness.leadership.others = others
    answer = await harness.ask_async(reply())

    assert (0, b'{"msgId":"0"}') == (answer.code, answer.rendered)
    assert {"b", "c"} == set(harness.leadership.asked)


async def test_the_response_of_the_member_that_knows_the_requester_is_returned(harness) -> None:
    harness.leadership.others = {"b": UNKNOWN, "c": Frame(code=1, flag=1, remark="it is silent")}
    answer = await harness.ask_async(reply())

    assert (1, "it is silent") == (answer.code, answer.remark)


async def test_an_unknown_requester_is_not_found(harness) -> None:
    harness.leadership.others = {"b": UNKNOWN, "c": None}
    with pytest.raises(Refused, match="channel of <c1> not found") as raised:
        await harness.ask_async(reply())

    assert 1 == raised.value.code


async def test_a_forwarded_reply_for_an_unknown_requester_is_not_forwarded_again(harness) -> None:
    harness.leadership.others = {"b": TAKEN}
    with pytest.raises(Refused) as raised:
        await harness.ask_async(reply(), fields={FORWARDED_BY: "a", BORN_HOST: "1.2.3.4:5"})

    assert CLIENT_UNKNOWN in raised.value.fields
    assert [] == harness.leadership.asked


async def test_a_forwarded_reply_keeps_the_address_of_its_sender(harness, requester) -> None:
    async with replying(harness, reply(), fields={FORWARDED_BY: "a", BORN_HOST: "1.2.3.4:5"}):
        assert "1.2.3.4:5" == requester.told[-1].born_host


# --- limits ---


@pytest.mark.parametrize("bound, limit", [("IN_FLIGHT_MAX", 2), ("IN_FLIGHT_BYTES_MAX", 20_000)])
async def test_replies_in_flight_are_bounded(harness, requester, monkeypatch, bound, limit) -> None:
    monkeypatch.setattr(client_calls, bound, limit)
    async with replying(harness, reply(), bytes(8_000)), replying(harness, reply(), bytes(8_000)):
        with pytest.raises(Refused, match="too many") as raised:
            await harness.ask_async(reply(), bytes(8_000))
    async with replying(harness, reply(), bytes(8_000)) as response:  # There is capacity again.
        requester.reply_to_last()
        answer = await response()

    assert (14, 0) == (raised.value.code, answer.code)
    assert 3 == len(requester.told)
