"""Tests for pulls and offsets through the proxy, against a broker."""

import trio

from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from tests.proxy.consumers import GROUP, queue, send

PLACE = {"group": GROUP, "message_queue": queue()}


async def test_pull_waits_filters_and_returns_the_next_offset(site):
    await site.create_topic(one_group=True)
    client, broker = site.client(), await site.broker()
    start = broker.state.queues.lowest_new_offset

    async def pull(offset, wait_s=0, **fields):
        request = rpc.PullMessageRequest(
            **PLACE, offset=offset, batch_size=9, long_polling_timeout={"seconds": wait_s}, **fields
        )
        first, *found, last = await client.stream(request)
        return first.status.code, [response.message.body for response in found], last.next_offset

    async def send_when_held():
        await site.group.wait_until(lambda: any(member.long_polls.busy for member in site.members))
        await send(client, b"a", tag="Aa")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_when_held)
        assert (pb.OK, [b"a"], start + 1) == await pull(0, 20)
    await send(client, b"b", tag="BB")  # This tag has the same hash as the subscribed tag.
    assert (pb.OK, [b"b"], start + 2) == await pull(0, filter_expression={"expression": "BB"})
    assert (pb.MESSAGE_NOT_FOUND, [], start + 2) == await pull(start + 2)
    assert pb.ILLEGAL_OFFSET == (await pull(start + 9, 20))[0]


async def test_offsets_can_be_committed_and_queried(site):
    await site.create_topic(one_group=True)
    await site.create_group("shop")
    call = site.client().call
    await send(site.client(), b"a", b"b")
    first = (await site.broker()).queues.min_offset("orders", 0)

    assert pb.OFFSET_NOT_FOUND == (await call(rpc.GetOffsetRequest(**PLACE))).status.code
    for offset, code in [(first + 1, pb.OK), (-1, pb.ILLEGAL_OFFSET)]:
        assert code == (await call(rpc.UpdateOffsetRequest(**PLACE, offset=offset))).status.code
    assert first + 1 == (await call(rpc.GetOffsetRequest(**PLACE))).offset
    for queue_id, policy, at, expected in [
        (0, pb.BEGINNING, None, (pb.OK, first)),
        (0, pb.END, None, (pb.OK, first + 2)),
        (0, pb.TIMESTAMP, {"seconds": 1}, (pb.OK, first)),
        (0, pb.TIMESTAMP, {"seconds": 2**62}, (pb.OK, first + 2)),
        (0, pb.TIMESTAMP, None, (pb.BAD_REQUEST, 0)),
        (1, pb.END, None, (pb.BAD_REQUEST, 0)),
    ]:
        answer = await call(
            rpc.QueryOffsetRequest(
                message_queue=queue(queue_id), query_offset_policy=policy, timestamp=at
            )
        )
        assert expected == (answer.status.code, answer.offset)
