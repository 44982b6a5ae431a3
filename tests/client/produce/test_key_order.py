"""Tests that concurrent sends of one message group are stored in the order of their calls."""

import random
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import anyio
import pytest
import trio
from attrs import define, field

from dledger_py.client import ClientError, QuotaExceeded, SendRefused, SendUncertain, connect
from dledger_py.client.bodies import decompress_body
from dledger_py.client.errors import ConnectionLost
from dledger_py.client.produce.encoded_send import encode_send
from dledger_py.client.produce.key_order import KeyOrder
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.wire.compression import compression_of
from dledger_py.remoting.wire.frame import Frame, encode_response
from dledger_py.remoting.wire.message import batch_items, decode_record
from tests.client.fake_broker import SEND, SEND_BATCH, connected
from tests.client.fake_servers import on_both_loops
from tests.polling import wait_until

OVER_QUOTA = "flow control, quota exceeded"
REQUEST = {"properties": {"CORRELATION_ID": "7", "REPLY_TO_CLIENT": "c", "CLUSTER": "d"}}
LITE = {"group": None, "lite_topic": "k"}


@define
class Burst:
    tasks: object
    outcomes: dict = field(factory=dict)

    async def start(self, send, body, **options):
        """Start a send in a task of its own, and return its cancel scope."""

        async def run(task_status):
            with anyio.CancelScope() as scope:
                task_status.started(scope)
                try:
                    self.outcomes[body] = await send("t", body, **{"group": "k", **options})
                except ClientError as error:
                    self.outcomes[body] = error

        return await self.tasks.start(run)


@asynccontextmanager
async def behind_a_send(cluster, mq, code=14, remark=None, **options):
    """Keep the send of "0" in flight during the block, and then reject that attempt."""
    broker, held = cluster.broker, []
    broker.handlers[SEND] = lambda *request: held.extend(request)
    async with anyio.create_task_group() as tasks:
        burst = Burst(tasks)
        await burst.start(mq.send, "0", **options)
        await broker.wait_for(lambda: held)
        broker.handlers[SEND] = broker.store_one
        yield burst
        await held[0].send(encode_response(held[1], code, remark=remark))


def stored(cluster):
    return "".join(decode_record(data).body.decode() for data in cluster.store.queues["t", 0])


@on_both_loops
async def test_a_retry_is_not_overtaken_and_the_waiting_sends_share_a_request():
    async with connected() as (cluster, mq), behind_a_send(cluster, mq) as burst:
        for body in "123":
            await burst.start(mq.send, body)
        await mq.send("t", "x", group="another")

    assert "x0123" == stored(cluster)
    assert 1 == len(cluster.broker.requests_of(SEND_BATCH))
    receipts = [burst.outcomes[body] for body in "0123"]
    assert [1, 2, 3, 4] == [receipt.queue_offset for receipt in receipts]
    assert cluster.store.unique_ids[1:] == [receipt.message_id for receipt in receipts]
    assert 4 == len({receipt.offset_message_id for receipt in receipts})


@on_both_loops
async def test_a_batch_keeps_its_place_and_a_one_way_send_does_not_wait():
    async with connected() as (cluster, mq), behind_a_send(cluster, mq) as burst:
        await burst.start(mq.send, "1")
        await burst.start(mq.send_batch, ("2", "3"))
        await mq.send_oneway("t", "4", group="k")
        await burst.start(mq.send, "5")

    assert "401235" == stored(cluster)
    assert [3, 4] == [receipt.queue_offset for receipt in burst.outcomes["2", "3"]]


@on_both_loops
async def test_a_send_that_times_out_or_is_cancelled_while_waiting_is_not_stored():
    async with connected() as (cluster, mq), behind_a_send(cluster, mq) as burst:
        (await burst.start(mq.send, "1")).cancel()
        with pytest.raises(SendRefused, match="earlier send"):
            await mq.send("t", "2", group="k", timeout_s=0.001)
        await burst.start(mq.send, "3")

    assert "03" == stored(cluster)


@on_both_loops
async def test_cancelling_all_sends_of_a_batch_ends_it():
    async with connected(timeout_s=60) as (cluster, mq):

        def cancel(_peer, _frame):
            for scope in scopes:
                scope.cancel()

        cluster.broker.handlers[SEND_BATCH] = cancel
        async with behind_a_send(cluster, mq) as burst:
            scopes = [await burst.start(mq.send, body) for body in "12"]
        await mq.send("t", "3", group="k")

    assert "03" == stored(cluster)


@on_both_loops
async def test_an_invalid_message_does_not_fail_its_neighbours():
    def reject(peer, frame):
        if b"bad" in frame.body:
            return encode_response(frame, 13)
        return cluster.broker.store_one(peer, frame)

    async with connected() as (cluster, mq), behind_a_send(cluster, mq) as burst:
        cluster.broker.handlers |= {SEND: reject, SEND_BATCH: reject}
        for body in ("1", "bad", "2"):
            await burst.start(mq.send, body)

    assert "012" == stored(cluster)
    assert not burst.outcomes["bad"].retryable


@on_both_loops
async def test_a_batch_that_may_be_stored_is_never_split():
    codes = iter((1, 13))
    async with connected() as (cluster, mq), behind_a_send(cluster, mq) as burst:
        cluster.broker.handlers[SEND_BATCH] = lambda _, frame: encode_response(frame, next(codes))
        for body in "12":
            await burst.start(mq.send, body)

    first, second = burst.outcomes["1"], burst.outcomes["2"]
    assert ("0", SendUncertain, SendUncertain) == (stored(cluster), type(first), type(second))
    assert first.unique_id != second.unique_id


@pytest.mark.parametrize(
    "added, kind",
    [
        ({"MSG_REGION": "r", "CLUSTER": "c"}, {}),
        ({"POP_CK": "1 2"}, {}),
        ({"POP_CK": "1 2"}, LITE),
        ({"_SYS_MSG_PRIORITY_": "1"}, {}),
    ],
)
async def test_forwarded_messages_share_a_batch_without_their_stale_properties(added, kind):
    own = {"CORRELATION_ID": "7", "TIMER_OUT_MS": "1"}
    async with connected() as (cluster, mq), behind_a_send(cluster, mq, **kind) as burst:
        for body in "12":
            await burst.start(mq.send, body, properties=added | own, **kind)

    assert "012" == stored(cluster)
    (batch,) = cluster.broker.requests_of(SEND_BATCH)
    assert [*own] == [name for name in added | own if name.encode() in batch.body]


async def test_only_a_send_with_a_longer_timeout_outlasts_a_quota(monkeypatch):
    monkeypatch.setattr(retry, "THROTTLED_ATTEMPT_S", 1000)
    async with (
        connected(timeout_s=600) as (cluster, mq),
        behind_a_send(cluster, mq, 2, OVER_QUOTA) as burst,
    ):
        await burst.start(mq.send, "1")
        await burst.start(mq.send, "2", timeout_s=6000)

    assert {QuotaExceeded} == {type(burst.outcomes[body]) for body in "01"}
    assert "2" == stored(cluster)


@on_both_loops
async def test_closing_the_client_ends_the_waiting_sends():
    async with anyio.create_task_group() as tasks, connected(timeout_s=600) as (cluster, mq):
        cluster.broker.handlers[SEND] = lambda *_: None
        burst = Burst(tasks)
        for body in "012":
            await burst.start(mq.send, body)
        await wait_until(lambda: cluster.broker.requests_of(SEND))

    assert all(isinstance(burst.outcomes[body], ClientError) for body in "012")


class DistantBroker:
    """Stores what a `KeyOrder` sends after a round trip of one second on the virtual clock."""

    def __init__(self):
        self.numbers, self.requests, self.errors = [], [], {}

    def store(self, encoded):
        bodies = [encoded.body]
        if encoded.code == SEND_BATCH:
            bodies = [body for _, body, _ in batch_items(encoded.body)]
        if encoded.sys_flag:
            bodies = [decompress_body(body, encoded.sys_flag) for body in bodies]
        self.numbers += [int(body) for body in bodies]

    async def exchange(self, encoded, timeout_s, attempts):
        self.requests.append(encoded)
        is_valid = b"invalid" not in encoded.properties + encoded.body
        if is_valid and timeout_s >= 1:
            self.store(encoded)
        await trio.sleep(max(0, min(1, timeout_s)))
        if not is_valid or timeout_s < 1:
            attempts.record("rejected", uncertain=False)
            raise attempts.final_error(encoded, retryable=is_valid)
        return Frame(code=0, fields={}), None

    async def run(self, kinds, gap_s=0.001):
        async def send(number, width=1, timeout_s=20, **options):
            body = b"%*d" % (width, number)
            defaults = {"group": "k", "properties": None, "queue": None, "compression": None}
            encoded = encode_send(str(number), "t", body, **defaults | options)
            try:
                await order.send(encoded, timeout_s)
            except ClientError as error:
                self.errors[number] = error

        async with anyio.create_task_group() as tasks:
            pool = SimpleNamespace(tasks=tasks, is_closing=False)
            order = KeyOrder(pool, self.exchange)
            for number, kind in enumerate(kinds):
                tasks.start_soon(partial(send, number, **kind))
                await trio.sleep(gap_s)
        return self


MIXTURES = {
    "zlib": [{}, {"compression": "zlib", "width": 200}],
    "sizes": [{"compression": "lz4"}, {"compression": "lz4", "width": 200}],
    "formats": [{}, {"compression": "lz4", "width": 200}, {"compression": "zstd", "width": 200}],
    "timeouts": [{}, {"timeout_s": 10}],
    "requests": [{}, REQUEST],
    "lite": [LITE, LITE],
}


@pytest.mark.parametrize("gap_s", [0.001, 0.3])
@pytest.mark.parametrize("name", MIXTURES)
async def test_mixed_sends_share_batches(autojump_clock, name, gap_s):
    broker = await DistantBroker().run((MIXTURES[name] * 30)[:60], gap_s)

    assert not broker.errors
    assert [*range(60)] == broker.numbers
    assert len(broker.requests) < 25


@pytest.mark.parametrize("name, compression", [("sizes", "lz4"), ("formats", "zlib")])
async def test_a_batch_has_the_format_that_all_chose_or_else_zlib(
    autojump_clock, name, compression
):
    broker = await DistantBroker().run(MIXTURES[name] * 3)

    assert compression == compression_of(broker.requests[1].sys_flag)


async def test_sends_to_different_queues_do_not_wait_for_each_other(autojump_clock):
    broker = await DistantBroker().run([{"queue": 0}, {"queue": 1}] * 3)

    assert [0, 1, 2, 4, 3, 5] == broker.numbers
    assert [0, 1, 0, 1] == [request.queue_id for request in broker.requests]


async def test_an_invalid_message_costs_only_a_few_round_trips(autojump_clock):
    broker = await DistantBroker().run([{}] * 20 + [{"properties": {"invalid": "1"}}] + [{}] * 20)

    assert [20] == [*broker.errors]
    assert [*range(20), *range(21, 41)] == broker.numbers


@pytest.mark.parametrize("kind", [{}, LITE])
async def test_a_timeout_behind_idempotent_sends_explains_their_limit(autojump_clock, kind):
    broker = await DistantBroker().run([{"idempotency_key": "i", **kind}] * 30)

    assert [*range(20)] == broker.numbers
    assert "idempotency key" in str(broker.errors[29])


@pytest.mark.parametrize("is_uncertain", [False, True])
async def test_a_send_outlasts_a_shorter_timeout_in_its_batch(autojump_clock, is_uncertain):
    class Recovering(DistantBroker):
        async def exchange(self, encoded, timeout_s, attempts):
            attempts.uncertain |= is_uncertain and timeout_s < 1
            return await super().exchange(encoded, timeout_s, attempts)

    broker = await Recovering().run([{}, {}, {"timeout_s": 1.5}, {}])

    assert [2] == [*broker.errors]
    assert isinstance(broker.errors[2], SendUncertain if is_uncertain else SendRefused)
    assert ([0, 1, 2, 3] if is_uncertain else [0, 1, 3]) == broker.numbers
    assert is_uncertain == (broker.requests[1] == broker.requests[2])


async def test_a_steady_stream_shares_batches_again_after_an_upgrade(autojump_clock):
    class Upgrading(DistantBroker):
        is_upgraded = False

        async def exchange(self, encoded, timeout_s, attempts):
            if encoded.code == SEND_BATCH and not self.is_upgraded:
                self.is_upgraded = True
                attempts.unsuitable_brokers = {"broker-a"}
                raise attempts.final_error(encoded, retryable=False)
            return await super().exchange(encoded, timeout_s, attempts)

    broker = await Upgrading().run([LITE] * 60, gap_s=0.1)

    assert not broker.errors
    assert [*range(60)] == broker.numbers
    assert len(broker.requests) < 30


@on_both_loops
async def test_a_request_without_a_cluster_is_sent_alone():
    request = {"properties": {"CORRELATION_ID": "7", "REPLY_TO_CLIENT": "c"}}
    async with connected() as (cluster, mq), behind_a_send(cluster, mq, **request) as burst:
        for body in "123456":
            await burst.start(mq.send, body, **request)

    assert ("0123456", []) == (stored(cluster), cluster.broker.requests_of(SEND_BATCH))


async def test_requests_that_share_a_batch_get_their_replies(rocketmq):
    async def echo():
        async for message in consumer:
            async with message.ack_on_success():
                batched.append("MSG_REGION" not in message.properties)
                await message.reply(message.body)

    batched = []
    await rocketmq.create_topic("t", queues=1)
    async with (
        connect(rocketmq.address, timeout_s=60) as mq,
        mq.consumer("g", "t", from_="first") as consumer,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(echo)
        async with anyio.create_task_group() as requests:
            burst = Burst(requests)
            for number in range(50):
                await burst.start(mq.request, str(number))
        tasks.cancel_scope.cancel()

    assert any(batched)
    assert [*burst.outcomes] == [reply.text for reply in burst.outcomes.values()]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("count, kind", [(400, "group"), (400, "lite"), (30, "idempotent")])
async def test_lost_requests_and_responses_neither_reorder_nor_repeat(
    rocketmq, monkeypatch, seed, count, kind
):
    dice, exchange = random.Random(seed), Connection.exchange

    async def unreliable(connection, opaque, data, *arguments):
        roll = dice.random() if b"__SHARDINGKEY" in data or b"__LITE_TOPIC" in data else 1
        frame = await exchange(connection, opaque, data, *arguments) if roll > 0.2 else None
        if roll < 0.4:
            raise ConnectionLost("injected")
        return frame

    await rocketmq.create_topic("t", queues=1, type="LITE" if kind == "lite" else None)
    monkeypatch.setattr(Connection, "exchange", unreliable)
    bodies = [str(number).ljust(dice.choice((1, 200))) for number in range(count)]
    async with connect(rocketmq.address, timeout_s=60) as mq, anyio.create_task_group() as tasks:
        burst = Burst(tasks)
        for body in bodies:
            options = dice.choice(
                (
                    {},
                    {"compression": "zlib"},
                    {"timeout_s": 600},
                    {"properties": {"MSG_REGION": "r"}},
                )
            )
            options |= {"group": {}, "lite": LITE, "idempotent": {"idempotency_key": body}}[kind]
            await burst.start(mq.send, body, **options)

    expected = [(body, burst.outcomes[body].queue_offset) for body in bodies]
    assert expected == [(m.text, m.queue_offset) for m in await rocketmq.messages("t")]
