"""Converts a broker's pop response to the messages that a receive call sends to its client."""

from attrs import define

from dledger_py.client.transport.connection import Reply
from dledger_py.proxy.consume.receipts import Pop, ReceiptHandle
from dledger_py.proxy.messages import encode_received_message
from dledger_py.remoting.commands.lite import (
    PopLiteMessage,
    parse_lite_order_counts,
    split_lite_queue_name,
)
from dledger_py.remoting.commands.pop import (
    RENEWABLE,
    Handle,
    Origin,
    PopMessage,
    PopReply,
    parse_popped,
)
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_record, physical_offset_of, split_records


@define(eq=False)
class Delivery:
    """A popped message."""

    record: bytes
    receipt: ReceiptHandle
    """The handle that the client receives."""
    earlier_pops: int
    """For an ordered pop, the number of previous deliveries. Unordered pops do not use this field,
    because their retries are stored as new records.
    """
    response: bytes
    """The serialised `ReceiveMessageResponse`."""


def parse_deliveries(
    broker: str, pop: Pop, reply: Reply[PopReply], *, is_renewed: bool
) -> list[Delivery]:
    """Return the messages in a pop response. If `is_renewed` is set, their handles are renewable.

    **Raises** Malformed or ValueError if the response is invalid.
    """
    revive_qid = RENEWABLE if is_renewed else reply.header.revive_qid
    if isinstance(pop, PopLiteMessage):
        return _lite_deliveries(broker, pop, reply, revive_qid)
    return _queue_deliveries(broker, pop, reply, revive_qid)


def _queue_deliveries(
    broker: str, pop: PopMessage, reply: Reply[PopReply], revive_qid: int
) -> list[Delivery]:
    """Return the messages in a pop response, whose header and body list them in the same order."""
    header, group, topic = reply.header, pop.consumer_group, pop.topic
    locations = [
        (queue, offset, count)
        for queue in parse_popped(header).values()
        for offset, count in zip(queue.offsets, queue.counts, strict=True)
    ]
    deliveries = []
    for record, (queue, offset, count) in zip(split_records(reply.body), locations, strict=True):
        handle = Handle(
            queue.first_offset,
            header.pop_time,
            header.invisible_time,
            revive_qid,
            queue.origin,
            broker,
            queue.queue_id,
            offset,
        )
        receipt = ReceiptHandle(
            group=group, topic=topic, handle=handle, position=physical_offset_of(record)
        )
        # The count in a dead letter belongs to the consumers that gave up on it.
        is_dead_letter = queue.origin is Origin.TOPIC and topic.startswith(DEAD_LETTER_PREFIX)
        earlier_pops = count if pop.order or is_dead_letter else None
        response = encode_received_message(record, topic, receipt.text, earlier_pops)
        deliveries.append(Delivery(record, receipt, count, response))
    return deliveries


def _lite_deliveries(
    broker: str, pop: PopLiteMessage, reply: Reply[PopReply], revive_qid: int
) -> list[Delivery]:
    """Return the messages in a lite pop response, whose properties contain their locations."""
    header, records = reply.header, split_records(reply.body)
    counts = parse_lite_order_counts(header.order_count_info, len(records))
    deliveries = []
    for data, count in zip(records, counts, strict=True):
        record = decode_record(data)
        names = split_lite_queue_name(record.property(props.MULTI_DISPATCH) or "")
        if names is None:
            raise ValueError(f"the message at position {record.physical_offset} has no lite topic")
        handle = Handle(
            first_offset=0,
            pop_ms=header.pop_time,
            invisible_ms=header.invisible_time,
            revive_qid=revive_qid,
            origin=Origin.TOPIC,
            broker_name=broker,
            queue_id=0,
            offset=int(record.property(props.MULTI_QUEUE_OFFSET) or ""),
        )
        receipt = ReceiptHandle(
            group=pop.consumer_group,
            topic=pop.topic,
            handle=handle,
            position=record.physical_offset,
            lite_topic=names[1],
        )
        response = encode_received_message(data, pop.topic, receipt.text, count, handle.offset)
        deliveries.append(Delivery(data, receipt, count, response))
    return deliveries
