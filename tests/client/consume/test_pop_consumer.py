"""Tests of pop consumers: receipt handles, acknowledgements and expired invisible times."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest
from attrs import define, field

from dledger_py.client import Client, ConsumerFailed, Sql
from dledger_py.client.pop import routes
from dledger_py.client.pop.group_tags import GroupTags
from dledger_py.client.subscriptions import Subscription
from dledger_py.client.transport import retry
from dledger_py.client.transport.retry import BackOff
from dledger_py.remoting.commands.heartbeats import ConsumeType, decode_heartbeat
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import BatchAck, BatchAcks, decode_handle
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.client.consume.fake_locks import receives_nothing
from tests.client.fake_broker import BEAT, Cluster, connected
from tests.client.fake_servers import Peer, on_both_loops

POP, ACK, CHANGE, ACK_ALL, SEND_BACK, GET_GROUP = 200050, 200051, 200053, 200151, 36, 352


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "CONSUME_BACK_OFF", BackOff(0.001, 0.01))


@define
class PopBroker:
    """Delivers each message of queue 0 once, three at a time, and suspends empty pops."""

    cluster: Cluster
    given: int = 0
    suspended_count: int = 0
    invisible_ms: int = 60_000
    requests: list[tuple[int, dict[str, str]]] = field(factory=list)
    batches: list[tuple[BatchAck, ...]] = field(factory=list)
    refuse: int = 0
    knows_batches: bool = True
    unanswered: list[tuple[Peer, Frame]] | None = None
    """The single-message acknowledgements that have not received a response."""

    def __attrs_post_init__(self) -> None:
        self.cluster.broker.handlers |= {POP: self.pop}
        for code in (ACK, CHANGE, SEND_BACK):
            self.cluster.broker.handlers[code] = self.take
        self.cluster.broker.handlers[ACK_ALL] = self.take_all
        for number in range(6):
            self.cluster.store.append("t", 0, b"%d" % number, f"UNIQ_KEY\x01u{number}\x02")

    def pop(self, peer: Peer, frame: Frame) -> bytes | None:
        if self.refuse:
            return encode_response(frame, self.refuse, remark="line 1, column 3")
        queue = self.cluster.store.queues["t", 0]
        upto = min(len(queue), self.given + min(3, int(frame.fields["maxMsgNums"])))
        if upto == self.given:
            self.suspended_count += 1
            return None
        offsets = ",".join(map(str, range(self.given, upto)))
        fields = {
            "popTime": "1700000000000",
            "invisibleTime": str(self.invisible_ms),
            "reviveQid": "3",
            "restNum": "0",
            "startOffsetInfo": f"0 0 {self.given}",
            "msgOffsetInfo": f"0 0 {offsets}",
        }
        body = b"".join(queue[self.given : upto])
        self.given = upto
        return encode_response(frame, 0, fields, body)

    def take_all(self, peer: Peer, frame: Frame) -> bytes:
        self.batches.append(decode_body(BatchAcks, frame.body).acks)
        return encode_response(frame, 0 if self.knows_batches else 3)

    async def answer(self) -> None:
        """Respond to the pending acknowledgements, and to all later ones immediately."""
        unanswered, self.unanswered = self.unanswered or [], None
        for peer, frame in unanswered:
            answer = self.take(peer, frame)
            assert answer is not None
            await peer.send(answer)

    def take(self, peer: Peer, frame: Frame) -> bytes | None:
        if self.unanswered is not None and frame.code == ACK:
            self.unanswered.append((peer, frame))
            return None
        self.requests.append((frame.code, frame.fields))
        fields = {"popTime": "1700000000001", "invisibleTime": "1", "reviveQid": "0"}
        return encode_response(frame, 0, fields)

    def of(self, code: int) -> list[dict[str, str]]:
        return [fields for request_code, fields in self.requests if request_code == code]


@asynccontextmanager
async def harness() -> AsyncIterator[tuple[PopBroker, Client]]:
    async with connected() as (cluster, mq):
        yield PopBroker(cluster), mq


@on_both_loops
async def test_a_message_is_acknowledged_by_its_handle() -> None:
    async with harness() as (broker, mq):
        async with mq.pop_consumer("g", {"t": Sql("a > 1")}, invisible_s=30) as messages:
            ids = []
            async for message in messages:
                async with message.ack_on_success():
                    ids.append(message.message_id)
                await broker.cluster.broker.wait_for(lambda: len(broker.of(ACK)) == len(ids))
                if len(ids) == 6:
                    break

        assert ids == [f"u{number}" for number in range(6)]
        assert [int(ack["offset"]) for ack in broker.of(ACK)] == [*range(6)]
        handle = decode_handle(broker.of(ACK)[5]["extraInfo"])
        assert (handle.first_offset, handle.offset, handle.queue_id) == (4, 5, 0)
        assert (handle.pop_ms, handle.revive_qid) == (1_700_000_000_000, 3)
        assert {ack["topic"] for ack in broker.of(ACK)} == {"t"}
        pop_fields = broker.cluster.broker.requests_of(POP)[0].fields
        assert (pop_fields["exp"], pop_fields["expType"], pop_fields["queueId"]) == (
            "a > 1",
            "SQL92",
            "-1",
        )
        assert (pop_fields["invisibleTime"], pop_fields["initMode"]) == ("30000", "0")
        heartbeat = decode_heartbeat(broker.cluster.broker.requests_of(BEAT)[-1].body)
        assert heartbeat.consumer_data_set[0].consume_type is ConsumeType.CONSUME_POP


@on_both_loops
async def test_messages_completed_together_are_acknowledged_in_one_batch() -> None:
    async with harness() as (broker, mq), mq.pop_consumer("g", "t") as messages:
        broker.unanswered = []
        (await anext(messages)).ack()
        await broker.cluster.broker.wait_for(
            lambda: len(broker.cluster.broker.requests_of(ACK)) == 1
        )
        for _ in range(5):
            (await anext(messages)).ack()
        await anyio.wait_all_tasks_blocked()
        await broker.answer()
        await broker.cluster.broker.wait_for(lambda: bool(broker.batches))

        (rows,) = broker.batches
        first, second = sorted(rows, key=lambda row: row.first_offset)
        assert (first.first_offset, second.first_offset) == (1, 4)
        assert (first.offsets(), second.offsets()) == ([1, 2, 3], [4, 5])
        assert (first.group, first.topic, first.origin, first.queue_id) == ("g", "t", "0", 0)
        assert (first.pop_ms, first.revive_qid) == (1_700_000_000_000, 3)
        assert [ack["offset"] for ack in broker.of(ACK)] == ["0"]


@on_both_loops
async def test_a_broker_without_batch_support_gets_single_acknowledgements() -> None:
    async with harness() as (broker, mq):
        broker.knows_batches = False
        async with mq.pop_consumer("g", "t") as messages:
            broker.unanswered = []
            (await anext(messages)).ack()
            await broker.cluster.broker.wait_for(lambda: bool(broker.unanswered))
            for _ in range(2):
                (await anext(messages)).ack()
            await anyio.wait_all_tasks_blocked()
            await broker.answer()
            await broker.cluster.broker.wait_for(lambda: len(broker.of(ACK)) == 3)
            broker.unanswered = []
            (await anext(messages)).ack()
            await broker.cluster.broker.wait_for(lambda: bool(broker.unanswered))
            for _ in range(2):
                (await anext(messages)).ack()
            await anyio.wait_all_tasks_blocked()
            await broker.answer()
        assert sorted(ack["offset"] for ack in broker.of(ACK)) == [*"012345"]
        assert len(broker.batches) == 1


@on_both_loops
async def test_a_failed_message_is_postponed_and_a_rejected_message_is_dead_lettered() -> None:
    async with harness() as (broker, mq):
        async with mq.pop_consumer("g", "t") as messages:
            (await anext(messages)).nack(retry_after=7)
            (await anext(messages)).nack()
            third = await anext(messages)
            third.reject()
            third.ack()  # Only the first call takes effect.
        failed = [change for change in broker.of(CHANGE) if change["suspend"] == "false"]
        assert sorted(int(change["invisibleTime"]) for change in failed) == [7_000, 10_000]
        (buried,) = broker.of(SEND_BACK)
        assert (buried["delayLevel"], buried["offset"]) == ("-1", "2000")
        assert [ack["offset"] for ack in broker.of(ACK)] == ["2"]


@pytest.mark.parametrize(
    "codes, delay_ms",
    [([0], 2_000), ([14, 0], 2_000), ([1], 10_000), ([16], 10_000), ([26], 10_000)],
    ids=["read", "unavailable at first", "error", "no permission", "no group"],
)
async def test_the_default_delay_applies_only_if_the_policy_is_withheld(codes, delay_ms) -> None:
    body = b'{"groupName":"g","groupRetryPolicy":{"customizedRetryPolicy":{"next":[2000]}}}'
    responses = iter(codes)
    async with harness() as (broker, mq):
        broker.cluster.broker.handlers[GET_GROUP] = lambda _peer, frame: encode_response(
            frame, next(responses), {}, body
        )
        async with mq.pop_consumer("g", "t") as messages:
            (await anext(messages)).nack()
        failed = [change for change in broker.of(CHANGE) if change["suspend"] == "false"]
        assert [delay_ms] == [int(change["invisibleTime"]) for change in failed]


@on_both_loops
async def test_concurrency_limits_the_messages_in_flight() -> None:
    async with harness() as (broker, mq), mq.pop_consumer("g", "t", concurrency=2) as messages:
        first = await anext(messages)
        await anext(messages)
        with anyio.move_on_after(0.02) as scope:
            await anext(messages)
        assert scope.cancelled_caught
        assert broker.given == 2

        first.ack()
        assert (await anext(messages)).message_id == "u2"


@on_both_loops
async def test_a_message_whose_invisible_time_expired_is_not_delivered() -> None:
    async with harness() as (broker, mq):
        broker.invisible_ms = 0
        async with mq.pop_consumer("g", "t") as messages:
            messages._hold_s = 0.0  # Like Apache's, this broker does not hold leases.
            while broker.given < 6:
                assert await receives_nothing(messages)
            assert await receives_nothing(messages)
        assert broker.requests == []


@on_both_loops
async def test_a_retried_message_is_acknowledged_in_its_retry_topic() -> None:
    async with harness() as (broker, mq):
        broker.cluster.store.queues["t", 0].clear()
        handle = "5 1700000000000 60000 3 1 broker-a 2 9"
        broker.cluster.store.append("t", 0, b"again", f"POP_CK\x01{handle}\x02", 1)
        async with mq.pop_consumer("g", "t") as messages:
            message = await anext(messages)
            message.ack()
        (ack,) = broker.of(ACK)
        assert (ack["topic"], ack["queueId"], ack["offset"]) == ("%RETRY%g_t", "2", "9")
        assert ack["extraInfo"] == handle
        assert message.delivery_attempt == 2


@on_both_loops
async def test_an_invalid_filter_expression_stops_the_iteration() -> None:
    async with harness() as (broker, mq):
        broker.refuse = 23
        async with mq.pop_consumer("g", {"t": Sql("a >")}) as messages:
            with pytest.raises(ConsumerFailed, match="line 1, column 3"):
                await anext(messages)


@pytest.mark.parametrize("how", [{"invisible_s": 0.5}, {"invisible_s": 301}, {"concurrency": 0}])
def test_invalid_pop_arguments_raise_value_error(how: dict[str, float]) -> None:
    async def main() -> None:
        async with connected() as (_, mq):
            with pytest.raises(ValueError, match="must be"):
                mq.pop_consumer("g", "t", **how)  # type: ignore[arg-type]

    anyio.run(main)


@on_both_loops
async def test_an_already_registered_client_announces_its_new_consumer() -> None:
    async with harness() as (broker, mq):
        for group in ("first", "second"):
            async with mq.pop_consumer(group, "t", concurrency=1) as messages:
                await anext(messages)
                heartbeat = decode_heartbeat(broker.cluster.broker.requests_of(BEAT)[-1].body)
                assert [group] == [consumer.group_name for consumer in heartbeat.consumer_data_set]


def test_a_response_drops_only_the_group_tags_that_its_pop_carried() -> None:
    tags = GroupTags("g", Subscription(topic="t", expression="a", tags=frozenset("a")))
    tags.update(None, '{"b":5,"c":5}')
    sent = tags.encoded()
    tags.update(sent, '{"b":9,"c":5,"d":9}')
    tags.update(sent, None)  # Another broker group has found that the times in `sent` have passed.

    assert '{"b":9,"d":9}' == tags.encoded()


async def test_a_broker_group_that_was_down_at_the_start_is_found_promptly(monkeypatch) -> None:
    monkeypatch.setattr(routes, "ABSENT_CHECK_INTERVAL_S", 0.01)
    async with harness() as (broker, mq):
        names = broker.cluster.names
        route = json.loads(names.routes["t"]) | {"queueList": "broker-a:1;broker-b:1"}
        names.routes["t"] = json.dumps(route).encode()
        async with mq.pop_consumer("g", "t") as messages:
            for _ in range(6):
                (await anext(messages)).ack()
            # The fake broker serves both groups, so the first must not pop the messages again.
            await broker.cluster.broker.wait_for(lambda: broker.suspended_count == 1)
            broker.given = 0
            for field_name in ("brokerDatas", "queueDatas"):
                route[field_name].append(route[field_name][0] | {"brokerName": "broker-b"})
            names.routes["t"] = json.dumps(route).encode()
            with anyio.fail_after(routes.ROUTE_CHECK_INTERVAL_S / 2):
                assert "broker-b" == (await anext(messages)).queue.broker
