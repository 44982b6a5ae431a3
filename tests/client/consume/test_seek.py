"""Tests of seeking in one queue, and of resetting the offsets of a consumer group."""

import json
from datetime import UTC, datetime
from functools import partial

import anyio
import pytest

from dledger_py.client import Consumer, NoQueue, Queue, ResponseError, connect
from dledger_py.client.arguments import From
from dledger_py.client.consume import assignment
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.client.fake_broker import Cluster, connected
from tests.client.fake_servers import Peer, on_both_loops

RESET = 222
PLACE = Queue("t", "broker-a", 0)
AT = datetime.fromtimestamp(1_700_000_000.003, UTC)


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignment, "REBALANCE_RETRY_S", 0.01)


def fill(cluster: Cluster, count: int = 6) -> None:
    for number in range(count):
        cluster.store.append("t", 0, b"%d" % number)


async def offsets(messages: Consumer, count: int) -> list[int]:
    found = []
    for _ in range(count):
        message = await anext(messages)
        found.append(message.queue_offset)
        message.ack()
    return found


@pytest.mark.parametrize(
    "to, expected", [(4, [4, 5]), (0, [0, 1]), ("first", [0, 1]), (AT, [3, 4])]
)
def test_a_consumer_continues_at_the_offset_that_it_seeks_to(
    to: int | From, expected: list[int]
) -> None:
    @on_both_loops
    async def goes_on() -> None:
        async with connected() as (cluster, mq):
            fill(cluster)
            async with mq.consumer("g", "t", from_="first") as messages:
                assert await offsets(messages, 2) == [0, 1]
                left = await anext(messages)
                await messages.seek(PLACE, to)
                left.ack()  # This has no effect after the seek.
                assert await offsets(messages, 2) == expected

            assert cluster.store.committed["g", "t", 0] == expected[-1] + 1

    goes_on("trio")
    goes_on("asyncio")


@on_both_loops
async def test_seeking_to_last_delivers_only_new_messages() -> None:
    async with connected() as (cluster, mq):
        fill(cluster)
        async with mq.consumer("g", "t", from_="first") as messages:
            await offsets(messages, 1)
            await messages.seek(PLACE, "last")
            await cluster.broker.wait_for(lambda: bool(cluster.broker.held))
            fill(cluster, 1)
            await cluster.broker.wake()
            assert await offsets(messages, 1) == [6]


@on_both_loops
async def test_a_long_poll_does_not_block_seeking_backwards() -> None:
    async with connected() as (cluster, mq):
        fill(cluster)
        async with mq.consumer("g", "t", from_="first") as messages:
            await offsets(messages, 6)
            await cluster.broker.wait_for(lambda: bool(cluster.broker.held))
            await messages.seek(PLACE, 5)
            assert await offsets(messages, 1) == [5]


@on_both_loops
async def test_seek_requires_an_assigned_queue_and_a_valid_position() -> None:
    async with connected() as (cluster, mq):
        fill(cluster)
        async with mq.consumer("g", "t", from_="first") as messages:
            await anext(messages)
            with pytest.raises(NoQueue, match="is not assigned to this consumer"):
                await messages.seek(Queue("t", "broker-a", 7), 0)
            with pytest.raises(ValueError, match="must not be negative"):
                await messages.seek(PLACE, -1)
            with pytest.raises(ValueError, match="'last', 'first' or"):
                await messages.seek(PLACE, "middle")  # type: ignore[arg-type]


@pytest.mark.parametrize("to, timestamp", [("first", "0"), ("last", "-1"), (AT, "1700000000003")])
def test_the_broker_resets_the_offsets_of_a_consumer_group(to: From, timestamp: str) -> None:
    requests: list[Frame] = []

    def reset(peer: Peer, frame: Frame) -> bytes:
        requests.append(frame)
        key = json.dumps({"brokerName": "broker-a", "queueId": 1, "topic": "t"})
        return encode_response(frame, 0, body=b'{"offsetTable":{%s:7}}' % key.encode())

    @on_both_loops
    async def moved() -> None:
        async with connected(queues=2) as (cluster, mq):
            cluster.broker.handlers[RESET] = reset
            assert await mq.reset_offset("g", "t", to) == {Queue("t", "broker-a", 1): 7}

    moved("trio")
    moved("asyncio")
    fields = requests[0].fields
    assert (fields["group"], fields["topic"], fields["timestamp"]) == ("g", "t", timestamp)
    assert len(requests) == 2


@on_both_loops
async def test_an_unknown_group_cannot_be_reset() -> None:
    async with connected() as (cluster, mq):
        cluster.broker.handlers[RESET] = lambda peer, frame: encode_response(
            frame, 26, remark="no such group"
        )
        with pytest.raises(
            ResponseError, match=r"26 \(SUBSCRIPTION_GROUP_NOT_EXIST\): no such group"
        ):
            await mq.reset_offset("g", "t", "first")


@pytest.mark.rocketmq(server_side_reset=False)
async def test_a_reset_through_the_consumers_moves_running_and_stopped_ones(rocketmq) -> None:
    with anyio.fail_after(30):
        async with connect(rocketmq.address) as mq:
            first = (await mq.send("Orders", b"x")).queue_offset
            async with mq.consumer("billing", "Orders", from_="first") as messages:
                (await anext(messages)).ack()
                await mq.reset_offset("billing", "Orders", "first")
                message = await anext(messages)
                message.ack()
            queue = message.queue
            committed = partial(
                mq.committed_offset, "billing", "Orders", queue.queue_id, broker=queue.broker
            )
            assert await committed() == first + 1

            await mq.reset_offset("billing", "Orders", "first")
            assert await committed() == first
