"""Tests of ordered pop, in which later messages of a queue never overtake a failed message."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest
from attrs import define, field

from dledger_py.client import Client
from dledger_py.client.pop.order import PopOrder
from dledger_py.client.queues import Queue
from dledger_py.client.transport import retry
from dledger_py.client.transport.retry import BackOff
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import BatchAcks, decode_handle
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.client.fake_broker import Cluster, connected
from tests.client.fake_servers import Peer, on_both_loops
from tests.polling import wait_until

POP, ACK, CHANGE, ACK_ALL, SEND_BACK = 200050, 200051, 200053, 200151, 36
QUEUE = Queue("t", "broker-a", 0)


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "CONSUME_BACK_OFF", BackOff(0.001, 0.01))


@define
class OrderedPopBroker:
    """Delivers queue 0 in order, three messages at a time.

    It delivers the next messages once all three are acknowledged, and redelivers the unacknowledged
    ones once they have all been returned. Like a real broker, it suspends pops in the meantime.
    """

    cluster: Cluster
    taken: int = 0
    out: dict[int, int] = field(factory=dict)
    """The number of earlier pops of each unacknowledged offset."""
    back: set[int] = field(factory=set)
    """The offsets that were returned."""
    held: list[tuple[Peer, Frame]] = field(factory=list)
    changes: list[tuple[int, int]] = field(factory=list)
    """Pairs of an offset and its requested invisible time in milliseconds."""
    attempts: list[str] = field(factory=list)
    taker: str = ""
    """The attempt that received the messages in flight."""
    deaf: int = 0
    """The number of pops that get an error response although they took messages."""

    def __attrs_post_init__(self) -> None:
        self.cluster.broker.handlers |= {
            POP: self.pop,
            ACK: self.ack,
            ACK_ALL: self.ack_all,
            CHANGE: self.change,
            SEND_BACK: lambda peer, frame: encode_response(frame, 0),
        }
        for number in range(6):
            self.cluster.store.append("t", 0, b"%d" % number, f"UNIQ_KEY\x01u{number}\x02")

    def pop(self, peer: Peer, frame: Frame) -> bytes | None:
        assert frame.fields["order"] == "true"
        self.attempts.append(frame.fields["attemptId"])
        return self.give(peer, frame)

    def give(self, peer: Peer, frame: Frame) -> bytes | None:
        again = bool(self.out) and frame.fields["attemptId"] == self.taker
        queue = self.cluster.store.queues["t", 0]
        if self.out and not again and self.out.keys() != self.back:
            self.held.append((peer, frame))
            return None
        if not self.out:
            upto = min(len(queue), self.taken + min(3, int(frame.fields["maxMsgNums"])))
            self.out = dict.fromkeys(range(self.taken, upto), 0)
            self.taken = upto
        elif not again:
            self.out = {offset: before + 1 for offset, before in self.out.items()}
        if not self.out:
            self.held.append((peer, frame))
            return None
        self.taker = frame.fields["attemptId"]
        self.back.clear()
        if self.deaf:
            self.deaf -= 1
            return encode_response(frame, 1, remark="leadership changed")
        counts = ";".join(f"0 qo0%{offset} {before}" for offset, before in self.out.items())
        fields = {
            "popTime": "1700000000000",
            "invisibleTime": "60000",
            "reviveQid": "999",
            "restNum": "0",
            "startOffsetInfo": f"0 0 {min(self.out)}",
            "msgOffsetInfo": f"0 0 {','.join(map(str, self.out))}",
            "orderCountInfo": counts,
        }
        return encode_response(frame, 0, fields, b"".join(queue[offset] for offset in self.out))

    def ack(self, peer: Peer, frame: Frame) -> bytes:
        return self._acked(frame, [decode_handle(frame.fields["extraInfo"]).offset])

    def ack_all(self, peer: Peer, frame: Frame) -> bytes:
        rows = decode_body(BatchAcks, frame.body).acks
        return self._acked(frame, [offset for row in rows for offset in row.offsets()])

    def _acked(self, frame: Frame, offsets: list[int]) -> bytes:
        for offset in offsets:
            self.out.pop(offset, None)
        return encode_response(frame, 0)

    def change(self, peer: Peer, frame: Frame) -> bytes:
        offset = int(frame.fields["offset"])
        self.back.add(offset)
        self.changes.append((offset, int(frame.fields["invisibleTime"])))
        fields = {"popTime": "1700000000001", "invisibleTime": "1", "reviveQid": "999"}
        return encode_response(frame, 0, fields)

    async def wait_acknowledged(self, offset: int) -> None:
        """Wait until the popped message at *offset* has been acknowledged."""
        await self.cluster.broker.wait_for(lambda: offset < self.taken and offset not in self.out)

    async def wake(self) -> None:
        """Respond to the suspended pops if messages are available."""
        held, self.held = self.held, []
        for peer, frame in held:
            answer = self.give(peer, frame)
            if answer is not None:
                await peer.send(answer)


@asynccontextmanager
async def harness() -> AsyncIterator[tuple[OrderedPopBroker, Client]]:
    async with connected() as (cluster, mq):
        yield OrderedPopBroker(cluster), mq


@on_both_loops
async def test_the_messages_of_a_queue_are_delivered_one_at_a_time() -> None:
    async with harness() as (broker, mq), mq.pop_consumer("g", "t", ordered=True) as messages:
        for number in range(6):
            message = await anext(messages)
            with anyio.move_on_after(0.02) as scope:
                await anext(messages)
            assert scope.cancelled_caught
            assert message.message_id == f"u{number}"
            message.ack()
            await broker.wait_acknowledged(number)
            await broker.wake()
        assert broker.out == {}


@on_both_loops
async def test_a_failed_message_is_redelivered_before_later_messages() -> None:
    async with harness() as (broker, mq), mq.pop_consumer("g", "t", ordered=True) as messages:
        (await anext(messages)).ack()
        failed = await anext(messages)
        failed.nack(retry_after=7)
        await broker.wait_acknowledged(0)
        await broker.cluster.broker.wait_for(lambda: len(broker.changes) == 2)
        assert sorted(broker.changes) == [(1, 7_000), (2, 1)]
        await broker.wake()
        again = [await anext(messages)]
        again[0].ack()
        again.append(await anext(messages))

        assert [message.message_id for message in again] == ["u1", "u2"]
        assert (again[0].reconsume_times, again[0].delivery_attempt) == (1, 2)
        assert (failed.reconsume_times, failed.delivery_attempt) == (0, 1)


@on_both_loops
async def test_a_rejected_message_is_dead_lettered_and_its_queue_continues() -> None:
    async with harness() as (broker, mq), mq.pop_consumer("g", "t", ordered=True) as messages:
        (await anext(messages)).reject()
        assert (await anext(messages)).message_id == "u1"
        await broker.wait_acknowledged(0)
        assert len(broker.cluster.broker.requests_of(SEND_BACK)) == 1


@on_both_loops
async def test_a_failed_pop_is_retried_with_the_same_attempt_id() -> None:
    async with harness() as (broker, mq):
        broker.deaf = 2
        async with mq.pop_consumer("g", "t", ordered=True) as messages:
            first = await anext(messages)
        assert (first.message_id, first.reconsume_times) == ("u0", 0)
        assert len({*broker.attempts[:3]}) == 1
        assert len({*broker.attempts}) == len(broker.attempts) - 2


@on_both_loops
async def test_a_closing_consumer_returns_undelivered_messages() -> None:
    async with harness() as (broker, mq):
        async with mq.pop_consumer("g", "t", ordered=True) as messages:
            (await anext(messages)).ack()
            await wait_until(lambda: len(broker.attempts) > 1)  # A long poll is pending.
        assert sorted(broker.changes) == [(1, 12_000), (2, 1)]


@on_both_loops
async def test_messages_waiting_for_their_predecessor_count_towards_concurrency() -> None:
    options = {"ordered": True, "concurrency": 2}
    async with harness() as (broker, mq), mq.pop_consumer("g", "t", **options) as messages:
        assert (await anext(messages)).message_id == "u0"
        await anyio.wait_all_tasks_blocked()
        assert (broker.taken, len(broker.attempts)) == (2, 1)


def test_a_later_pop_replaces_buffered_messages() -> None:
    """This happens when the invisible time of the first pop has expired."""
    order: PopOrder[str] = PopOrder()
    assert "a" == order.put(QUEUE, ["a", "b", "c"])
    assert "x" == order.put(QUEUE, ["x", "y"])

    assert (None, []) == (order.done(QUEUE, "a"), order.drop(QUEUE, "a"))
    assert "y" == order.done(QUEUE, "x")
    assert [] == order.drop(QUEUE, "y")
    assert QUEUE not in order
    assert None is order.done(QUEUE, "y")
