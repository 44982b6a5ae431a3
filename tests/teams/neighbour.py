"""The work of team B, which must succeed whatever team A does.

Team B arrives after team A has taken all that it can. It therefore needs new connections, a new
session, new topics and new consumer groups, as well as room for its messages.
"""

from datetime import UTC, datetime, timedelta

import trio

from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from tests.transactional import TRANSACTIONAL

DELAY = timedelta(milliseconds=50)
WAIT_S = 20

BODIES = [b"sent", b"committed", b"delayed"]
DELIVERIES = {(b"sent", 1), (b"sent", 2), (b"committed", 1), (b"delayed", 1)}
"""The bodies and attempts that a pop consumer receives if it nacks the first delivery."""


async def check_b_works(cluster):
    """Check team B's sends, pulls, pops, retries, timers and transactions over both protocols."""
    with trio.fail_after(30):
        await _work_over_remoting(cluster)
        await _work_over_grpc(cluster)
    assert {"b-popping", "b-ordered", "b-receiving"} <= set(cluster.context.state.groups.names())


async def _work_over_remoting(cluster):
    topic = "b-remoting"
    async with cluster.client_of("b", **TRANSACTIONAL) as client:
        await client.send("b-new-remoting", b"creates the topic")
        await client.send(topic, b"sent")
        async with client.transaction(topic, b"committed"):
            pass

        deliveries = set()
        async with client.pop_consumer("b-popping", topic) as messages:
            while deliveries != DELIVERIES:
                message = await anext(messages)
                deliveries.add(delivery := (message.body, message.delivery_attempt))
                assert delivery in DELIVERIES
                if delivery == (b"sent", 1):
                    message.nack(retry_after=0)
                else:
                    message.ack()
                if len(deliveries) == 3:  # Both the pull and the next pop wait for the timer.
                    await client.send(topic, b"delayed", delay=DELAY)
                    assert (await client.pull(topic, 0, 2, wait_s=WAIT_S)).messages

        assert BODIES == [message.body for message in (await client.pull(topic, 0, 0)).messages]
        async with client.consumer("b-ordered", topic, from_="first", ordered=True) as messages:
            for body in BODIES:
                message = await anext(messages)
                assert body == message.body
                message.ack()


async def _work_over_grpc(cluster):
    b, group, topic = await cluster.dial("b", "grpc"), "b-receiving", "b-grpc"
    await b.register("b")
    await b.send("b-new-grpc", b"creates the topic")
    await b.send(topic, b"sent")
    transaction_id = await b.begin_transaction(topic, b"committed")
    await b.call(
        rpc.EndTransactionRequest(
            topic={"name": topic}, transaction_id=transaction_id, resolution=pb.COMMIT
        )
    )

    deliveries = set()
    while deliveries != DELIVERIES:
        message = await b.pop(group, topic, WAIT_S, auto_renew=True)
        deliveries.add(delivery := (message.body, message.system_properties.delivery_attempt))
        assert delivery in DELIVERIES
        if delivery == (b"sent", 1):
            await b.nack(group, topic, message, 0)
        else:
            await b.ack(group, topic, message)
        if len(deliveries) == 3:
            await b.send(topic, b"delayed", delivery_timestamp=datetime.now(UTC) + DELAY)

    assert BODIES == [message.body for message in await b.pull(group, topic)]
