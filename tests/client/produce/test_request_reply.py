"""Tests of request-reply messaging."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import anyio
import anyio.lowlevel
import pytest
from attrs import define, field

from dledger_py.client import Client, Message, NoReply, ResponseError, SendRefused
from dledger_py.client.consume import assignment
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.remoting.commands.heartbeats import decode_heartbeat
from dledger_py.remoting.wire.frame import Frame, encode_request, encode_response
from dledger_py.remoting.wire.properties import append, decode
from tests.client.fake_broker import BEAT, PUSH, SEND, SEND_REPLY, Cluster, connected
from tests.client.fake_servers import Peer, on_both_loops
from tests.polling import wait_until

REPLIES = "c_REPLY_TOPIC"


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignment, "REBALANCE_RETRY_S", 0.01)


@define
class ReplyBroker:
    """A broker that pushes replies when the test tells it to."""

    cluster: Cluster
    replies: list[Frame] = field(factory=list)
    pushed: list[Frame] = field(factory=list)
    """The requester's responses to the pushed replies."""
    refuse: int = 0

    def __attrs_post_init__(self) -> None:
        broker = self.cluster.broker
        self.cluster.names.route(REPLIES, broker)
        store = broker.store_one

        def with_cluster(peer: Peer, frame: Frame) -> bytes:
            frame.fields["i"] = append(frame.fields["i"], "CLUSTER", "c")
            return store(peer, frame)

        broker.handlers |= {SEND: with_cluster, SEND_REPLY: self.reply}

    def reply(self, peer: Peer, frame: Frame) -> bytes:
        self.replies.append(frame)
        if self.refuse:
            return encode_response(frame, self.refuse, remark="channel not found")
        return encode_response(frame, 0, {"msgId": "0", "queueId": "0", "queueOffset": "0"})

    async def push(self, properties: str, body: bytes = b"pong") -> None:
        """Push a reply to every client."""
        fields = {
            "producerGroup": "g",
            "topic": REPLIES,
            "defaultTopic": "TBW102",
            "defaultTopicQueueNums": "4",
            "queueId": "0",
            "sysFlag": "0",
            "flag": "0",
            "bornTimestamp": "1700000000000",
            "bornHost": "127.0.0.1:1",
            "storeHost": "127.0.0.1:2",
            "storeTimestamp": "1700000000001",
            "properties": properties,
        }
        for peer in self.cluster.broker.peers:
            await peer.send(encode_request(PUSH, 77, fields, body))

    @property
    def asked(self) -> dict[str, str]:
        """Return the properties of the last request."""
        return decode(self.cluster.broker.requests_of(SEND)[-1].fields["i"])

    @property
    def answers(self) -> list[tuple[int, str | None]]:
        return [
            (frame.code, frame.remark)
            for frame in self.cluster.broker.requests
            if frame.is_response and frame.opaque == 77
        ]


@asynccontextmanager
async def harness(timeout_s: float = 10.0) -> AsyncIterator[tuple[ReplyBroker, Client]]:
    async with connected(timeout_s=timeout_s) as (cluster, mq):
        yield ReplyBroker(cluster), mq


async def test_a_request_is_not_overtaken_while_it_registers(monkeypatch) -> None:
    async def register(_self, _addresses) -> None:
        registrations.append(anyio.Event())
        await registrations[-1].wait()

    registrations = []
    monkeypatch.setattr(Heartbeats, "register_with", register)
    async with connected(timeout_s=600) as (cluster, mq), anyio.create_task_group() as tasks:
        await mq.send("t", b"connect")
        for count, body in enumerate((b"first", b"second"), 1):
            tasks.start_soon(partial(mq.request, "t", body, group="k"))
            await wait_until(lambda count=count: len(registrations) == count)
        for registration in reversed(registrations):
            registration.set()
            await anyio.wait_all_tasks_blocked()
        await wait_until(lambda: len(cluster.broker.requests_of(SEND)) == 3)
        tasks.cancel_scope.cancel()

    assert [b"first", b"second"] == [frame.body for frame in cluster.broker.requests_of(SEND)[1:]]


@on_both_loops
async def test_a_request_waits_for_the_reply_with_its_id() -> None:
    replies: list[Message] = []
    async with harness() as (broker, mq):

        async def ask() -> None:
            replies.append(await mq.request("t", b"ping", tag="ask", keys=["k"]))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ask)
            await broker.cluster.broker.wait_for(
                lambda: bool(broker.cluster.broker.requests_of(SEND))
            )
            props = broker.asked
            await broker.push("CORRELATION_ID\x01another\x02")
            text = f"CORRELATION_ID\x01{props['CORRELATION_ID']}\x02TAGS\x01x\x02UNIQ_KEY\x01u\x02"
            await broker.push(text)
        await broker.push(text)
        await broker.cluster.broker.wait_for(lambda: len(broker.answers) == 3)

    assert (props["REPLY_TO_CLIENT"], props["TTL"]) == (
        mq.client_id,
        "10000",
    )
    assert (props["TAGS"], props["KEYS"]) == ("ask", "k")
    (reply,) = replies
    assert (reply.body, reply.tag, reply.message_id) == (b"pong", "x", "u")
    late = (1, "the client has stopped waiting for this reply")
    assert broker.answers == [late, (0, None), late]
    first = decode_heartbeat(broker.cluster.broker.requests_of(BEAT)[0].body)
    order = [frame.code for frame in broker.cluster.broker.requests]
    assert order.index(BEAT) < order.index(SEND)
    assert [producer.group_name for producer in first.producer_data_set] == ["python-producer"]


@on_both_loops
async def test_a_request_without_a_reply_times_out() -> None:
    async with harness(timeout_s=1.5) as (broker, mq):
        with pytest.raises(NoReply, match=r"within 1\.5 s") as raised:
            await mq.request("t", b"ping")

        assert raised.value.unique_id == broker.asked["UNIQ_KEY"]
        assert raised.value.retryable
        assert not mq._requests._pending_replies


@on_both_loops
async def test_a_rejected_request_does_not_wait_for_a_reply() -> None:
    async with harness() as (broker, mq):
        broker.cluster.broker.handlers[SEND] = lambda peer, frame: encode_response(
            frame, 13, remark="no"
        )
        with pytest.raises(SendRefused):
            await mq.request("t", b"ping")
        assert not mq._requests._pending_replies


@on_both_loops
async def test_one_heartbeat_is_sent_per_connection() -> None:
    async with harness(timeout_s=1.5) as (broker, mq):
        for _ in range(2):
            with pytest.raises(NoReply):
                await mq.request("t", b"ping")
        beats = len(broker.cluster.broker.requests_of(BEAT))
        with pytest.raises(NoReply):
            await mq.request("t", b"ping")
        assert len(broker.cluster.broker.requests_of(BEAT)) == beats

        await broker.cluster.broker.drop_all()
        while mq._membership._pool.get_if_open(broker.cluster.broker.address):
            await anyio.lowlevel.checkpoint()
        broker.cluster.broker.requests.clear()
        with pytest.raises(NoReply):
            await mq.request("t", b"ping", timeout_s=2)
        order = [frame.code for frame in broker.cluster.broker.requests]
        assert order.index(BEAT) < order.index(SEND)


@on_both_loops
async def test_a_consumer_replies_to_the_requester() -> None:
    async with harness() as (broker, mq):
        broker.cluster.store.append(
            "t",
            0,
            b"ping",
            "CORRELATION_ID\x01c1\x02REPLY_TO_CLIENT\x01someone\x02TTL\x013000\x02CLUSTER\x01c\x02",
        )
        async with mq.consumer("g", "t", from_="first") as messages:
            message = await anext(messages)
            async with message.ack_on_success():
                await message.reply(b"pong", properties={"a": "b"})

        (reply,) = broker.replies
        assert (reply.body, reply.fields["topic"]) == (b"pong", REPLIES)
        reply_properties = decode(reply.fields["properties"])
        assert reply_properties.pop("UNIQ_KEY")
        assert reply_properties == {
            "CORRELATION_ID": "c1",
            "REPLY_TO_CLIENT": "someone",
            "TTL": "3000",
            "MSG_TYPE": "reply",
            "a": "b",
            "WAIT": "true",
        }
        assert broker.cluster.store.committed["g", "t", 0] == 1


@on_both_loops
async def test_a_reply_to_a_disconnected_requester_fails_immediately() -> None:
    async with harness(timeout_s=60) as (broker, mq):
        broker.refuse = 1
        broker.cluster.store.append("t", 0, b"ping", "REPLY_TO_CLIENT\x01x\x02CLUSTER\x01c\x02")
        async with mq.consumer("g", "t", from_="first") as messages:
            message = await anext(messages)
            with pytest.raises(ResponseError, match=r"channel not found .*or stopped waiting"):
                await message.reply(b"pong")
            assert len(broker.replies) == 1


@on_both_loops
async def test_replying_to_an_ordinary_message_fails() -> None:
    async with harness() as (broker, mq):
        broker.cluster.store.append("t", 0, b"plain")
        async with mq.consumer("g", "t", from_="first") as messages:
            message = await anext(messages)
            with pytest.raises(ValueError, match="is not a request"):
                await message.reply(b"pong")
        assert broker.replies == []
