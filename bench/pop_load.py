"""A closed loop that pops a backlog and acknowledges it, with little CPU time of its own.

Like `bench.load`, it uses a blocking socket and does not decode the messages.
"""

import time
import uuid
from typing import Final

from bench.errors import LoadFailed
from bench.load import BrokerConnection, ResponseHeader, summarize
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import (
    ANY_QUEUE,
    AckMessage,
    AckMessages,
    BatchAck,
    BatchAcks,
    Handle,
    PopMessage,
    PoppedQueue,
    PopReply,
    ack_bits,
    parse_popped,
)
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.frame import encode_request

CONSUMERS: Final = 4
"""The number of requests in flight. An ordered load needs a topic with more queues than this."""


def pop_and_ack(
    address: str, topic: str, *, count: int, batch: int, ordered: bool
) -> dict[str, float]:
    """Consume `count` messages in a new consumer group, and return the rate and the pop latencies.

    Each consumer alternates between a pop of `batch` messages and one acknowledgement for all of
    them. Its pops have a positive request id, and its acknowledgements have that id plus
    `CONSUMERS`.

    **Raises** LoadFailed if a request is rejected or a pop finds nothing.
    """
    request = _pop_request(topic, f"bench-{uuid.uuid4().hex}", batch=batch, ordered=ordered)
    fields = schema.encode(request)
    pops = {n: encode_request(request.code, n, fields) for n in range(1, CONSUMERS + 1)}
    clock, latencies, popped_count = time.perf_counter, [], 0
    with BrokerConnection(address) as connection:
        start_s, cpu_s = clock(), time.process_time()
        start_times = dict.fromkeys(pops, start_s)
        connection.send(b"".join(pops.values()))
        while start_times:
            for response, _size in connection.responses():
                response.check()
                if response.opaque in pops:
                    latencies.append(clock() - start_times[response.opaque])
                    body, message_count = _acknowledgement(request, response)
                    popped_count += message_count
                    opaque = response.opaque + CONSUMERS
                    connection.send(encode_request(AckMessages.code, opaque, {}, body))
                elif popped_count < count:
                    start_times[response.opaque - CONSUMERS] = clock()
                    connection.send(pops[response.opaque - CONSUMERS])
                else:
                    del start_times[response.opaque - CONSUMERS]
    seconds = clock() - start_s
    results = summarize(latencies, seconds, time.process_time() - cpu_s)
    return results | {"count": popped_count, "per_s": popped_count / seconds}


def pop_and_ack_one(connection: BrokerConnection, *, topic: str, group: str) -> None:
    """Pop one message, and acknowledge it with the request that Apache's Java client uses.

    **Raises** LoadFailed if a request is rejected or the pop finds nothing.
    """
    pop = _pop_request(topic, group, batch=1, ordered=False)
    response = connection.call(encode_request(pop.code, 1, schema.encode(pop)))
    reply, (queue,) = _popped(pop, response)
    handle = Handle(
        first_offset=queue.first_offset,
        pop_ms=reply.pop_time,
        invisible_ms=reply.invisible_time,
        revive_qid=reply.revive_qid,
        origin=queue.origin,
        broker_name="broker-a",
        queue_id=queue.queue_id,
        offset=queue.offsets[0],
    )
    ack = AckMessage(
        consumer_group=group,
        topic=topic,
        queue_id=handle.queue_id,
        extra_info=handle.encode(),
        offset=handle.offset,
    )
    connection.call(encode_request(ack.code, 2, schema.encode(ack)))


def _pop_request(topic: str, group: str, *, batch: int, ordered: bool) -> PopMessage:
    return PopMessage(
        consumer_group=group,
        topic=topic,
        queue_id=ANY_QUEUE,
        max_msg_nums=batch,
        invisible_time=60_000,
        poll_time=1_000,
        order=ordered,
    )


def _popped(request: PopMessage, response: ResponseHeader) -> tuple[PopReply, list[PoppedQueue]]:
    reply = schema.decode(PopReply, response.ext)
    if not (queues := list(parse_popped(reply).values())):
        raise LoadFailed(f"a pop found no messages in topic {request.topic!r}")
    return reply, queues


def _acknowledgement(request: PopMessage, response: ResponseHeader) -> tuple[bytes, int]:
    """Return the body that acknowledges a pop's messages, and the number of messages."""
    reply, queues = _popped(request, response)
    acks = tuple(
        BatchAck(
            group=request.consumer_group,
            topic=request.topic,
            origin=queue.origin.value,
            first_offset=queue.first_offset,
            queue_id=queue.queue_id,
            revive_qid=reply.revive_qid,
            pop_ms=reply.pop_time,
            invisible_ms=reply.invisible_time,
            bits=ack_bits(queue.first_offset, queue.offsets),
        )
        for queue in queues
    )
    return encode_body(BatchAcks(acks=acks)), sum(len(queue.offsets) for queue in queues)
