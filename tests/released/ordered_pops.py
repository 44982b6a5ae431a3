"""Sends and pops ordered messages with single requests, so that tests decide what is in flight."""

from dledger_py.admin.requests.requester import ask
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.pop import ANY_QUEUE, IN_ORDER, AckMessage, PopMessage
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records

TOPIC = "KeptOrdered"
BODIES = (b"a1", b"b1", b"a2", b"b2")
"""The messages in the topic's only queue. The first letter is the message group."""


async def send_ordered(mq, admin):
    await admin.update_topic(TOPIC, read_queues=1, write_queues=1)
    for body in BODIES:
        await mq.send(TOPIC, body, group=body[:1].decode())


async def pop_one(admin, address, group, **options):
    """Pop in order. Return the body and its acknowledgement, or None twice if the queue is
    blocked.
    """
    request = PopMessage(
        consumer_group=group,
        topic=TOPIC,
        queue_id=ANY_QUEUE,
        max_msg_nums=1,
        invisible_time=300_000,
        poll_time=0,
        order=True,
        **options,
    )
    try:
        reply = await ask(admin, address, request)
    except ResponseError as error:
        if error.code != ResponseCode.POLLING_TIMEOUT:
            raise
        return None, None
    (record,) = decode_records(reply.body)
    offset, header = record.queue_offset, reply.header
    handle = f"{offset} {header.pop_time} {header.invisible_time} {IN_ORDER} 0 broker-a 0 {offset}"
    return record.body, AckMessage(
        consumer_group=group, topic=TOPIC, queue_id=0, extra_info=handle, offset=offset
    )
