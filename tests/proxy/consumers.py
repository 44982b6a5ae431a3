"""Helpers that make the gRPC calls of a consumer."""

from datetime import timedelta

import trio

from dledger_py.proxy.consume import renewals
from dledger_py.proxy.methods import PATH
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from tests.proxy.harness import message

GROUP, TOPIC = {"name": "shop"}, {"name": "orders"}


def queue(queue_id=0, topic="orders", broker="broker-a"):
    return pb.MessageQueue(topic={"name": topic}, id=queue_id, broker={"name": broker})


def receiving(wait_s=0, **fields):
    defaults = {
        "group": GROUP,
        "message_queue": queue(),
        "batch_size": 32,
        "invisible_duration": {"seconds": 600},
        "long_polling_timeout": timedelta(seconds=wait_s),
    }
    return rpc.ReceiveMessageRequest(**defaults | fields)


async def send(client, *bodies, **fields):
    answer = await client.send(*(message(body=body, **fields) for body in bodies))
    assert pb.OK == answer.status.code, answer


async def receive(client, wait_s=0, **fields):
    first, *found, last = await client.stream(receiving(wait_s, **fields))
    assert (pb.OK if found else pb.MESSAGE_NOT_FOUND) == first.status.code, first
    assert last.delivery_timestamp.seconds
    return [response.message for response in found]


def seen(messages):
    return [(received.body, received.system_properties.delivery_attempt) for received in messages]


def handles(messages):
    return [received.system_properties.receipt_handle for received in messages]


async def ack(client, *texts):
    entries = [{"receipt_handle": text} for text in texts]
    return await client.call(rpc.AckMessageRequest(group=GROUP, topic=TOPIC, entries=entries))


async def change(client, text, seconds):
    return await client.call(
        rpc.ChangeInvisibleDurationRequest(
            group=GROUP, topic=TOPIC, receipt_handle=text, invisible_duration={"seconds": seconds}
        )
    )


async def forward(client, text):
    request = rpc.ForwardMessageToDeadLetterQueueRequest(
        group=GROUP, topic=TOPIC, receipt_handle=text
    )
    return (await client.call(request)).status


def telemetry_of(site):
    """Return the handler that notifies the renewals and the long polls about their clients."""
    return site.service._methods[PATH + "Telemetry"]


async def renew(site, after_s=renewals.RENEW_AFTER_S):
    """Scan for renewals as if `after_s` had passed, and return the number of remaining leases."""
    leases = telemetry_of(site).renewals
    async with trio.open_nursery() as nursery:
        leases.start_due(nursery, trio.current_time() + after_s)
    return leases.count


async def in_flight(site):
    leaders = [await group.broker() for group in site.sites]
    return sum(state.in_flight for leader in leaders for _key, state in leader.state.pops.queues())


def held_count(site):
    """Return the number of pops and notifications that wait on any member."""
    return sum(member.held_pops.waiting for member in site.members)


async def wait_held(site, count=1):
    await site.group.wait_until(lambda: held_count(site) >= count)
