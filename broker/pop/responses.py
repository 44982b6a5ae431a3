"""Encodes pop responses, which contain messages and the fields needed to build receipt handles.

Invariants:
- Every response has all four numeric fields, because the Java clients unbox them without a null
  check.
- The header lists the offset of every message in the body exactly once. The offsets of each queue
  are in ascending order.
- A retried message is labelled with the requested topic and carries its handle in a property, so
  clients do not need to know about the retry topic. The message's offset and id still refer to the
  record in the retry topic.

Source: docs/internals/protocol/transactions-delays-pop.md; PopMessageProcessor.java.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from attrs import evolve

from dledger_py.broker.pop.lite_requests import LitePop
from dledger_py.broker.pop.selected import SelectedMessages
from dledger_py.broker.record_copies import encode_for_client, fit_properties
from dledger_py.remoting.commands.lite import lite_order_counts
from dledger_py.remoting.commands.pop import (
    IN_ORDER,
    Handle,
    Origin,
    PopMessage,
    PoppedQueue,
    PopReply,
    format_group_tags,
    message_offsets,
    order_counts,
    start_offsets,
)
from dledger_py.remoting.router import Response
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records

_REQUIRED_PROPERTIES: Final = (props.POP_CK, props.UNIQ_KEY)


class PopResponse(NamedTuple):
    """The messages that a pop leased from one queue."""

    part: SelectedMessages
    counts: tuple[int, ...]
    """For an ordered pop, the number of failed attempts for each message."""


def build_response(
    request: PopMessage,
    broker_name: str,
    stamped_ms: int,
    results: Sequence[PopResponse],
    bodies: Sequence[bytes],
    remaining_count: int,
    *,
    is_alone: bool,
    group_tags: Mapping[str, int],
) -> Response[PopReply]:
    """Build the response from the leased messages and their encoded records."""
    if results[0].part.is_suspect and request.order:
        bodies = [_with_deaths(bodies[0], results[0].part.deaths)]
    if isinstance(request, LitePop):
        return _lite_response(request, stamped_ms, results, bodies)
    revive_qid = IN_ORDER if request.order else 0
    queues = list(map(_popped_queue, results))

    def client_records(result: PopResponse, body: bytes) -> bytes:
        if result.part.origin is Origin.TOPIC or result.part.group_queue[1] == request.topic:
            return body
        encoded_records = []
        for index, record in enumerate(decode_records(body)):
            handle = Handle(
                first_offset=result.part.offsets[0],
                pop_ms=stamped_ms,
                invisible_ms=request.invisible_time,
                revive_qid=revive_qid,
                origin=result.part.origin,
                broker_name=broker_name,
                queue_id=record.queue_id,
                offset=record.queue_offset,
            )
            text = props.append(record.properties, props.POP_CK, handle.encode())
            if len(text.encode()) > props.PROPERTIES_SIZE_MAX:
                fitted_properties = fit_properties(
                    props.decode(text), required=_REQUIRED_PROPERTIES
                )
                if fitted_properties is None:
                    return body  # The client builds the handle from the offsets instead.
                text = fitted_properties.decode()
            # If a message carries its own handle, clients ignore the attempt counts in the header.
            attempts = result.counts[index] if result.counts else record.reconsume_times
            client_record = evolve(
                record, topic=request.topic, properties=text, reconsume_times=attempts
            )
            encoded_records.append(encode_for_client(client_record))
        return b"".join(encoded_records)

    header = PopReply(
        pop_time=stamped_ms,
        invisible_time=request.invisible_time,
        revive_qid=revive_qid,
        rest_num=remaining_count,
        start_offset_info=start_offsets(queues),
        msg_offset_info=message_offsets(queues),
        order_count_info=order_counts(queues) if request.order else None,
        suspect=(is_alone and request.confirms_suspects) or None,
        group_tags=format_group_tags(group_tags),
    )
    return Response(
        header,
        body=b"".join(map(client_records, results, bodies, strict=True)),
        remark="FOUND",
    )


def _with_deaths(body: bytes, deaths: int) -> bytes:
    """Add the number of its consumers' deaths to an ordered suspect, if there is room."""
    (record,) = decode_records(body)
    text = props.append(record.properties, props.CONSUMER_DEATHS, str(deaths))
    fits = len(text.encode()) <= props.PROPERTIES_SIZE_MAX
    return encode_for_client(evolve(record, properties=text)) if fits else body


def _lite_response(
    request: LitePop, stamped_ms: int, results: Sequence[PopResponse], bodies: Sequence[bytes]
) -> Response[PopReply]:
    """Build the response to a lite pop, in which each message names its lite topic and offset."""
    records = []
    for result, body in zip(results, bodies, strict=True):
        for record in decode_records(body):
            text = props.append(record.properties, props.MULTI_DISPATCH, result.part.group_queue[1])
            text = props.append(text, props.MULTI_QUEUE_OFFSET, str(record.queue_offset))
            records.append(encode_for_client(evolve(record, properties=text)))
    header = PopReply(
        pop_time=stamped_ms,
        invisible_time=request.invisible_time,
        revive_qid=IN_ORDER,
        order_count_info=lite_order_counts(count for result in results for count in result.counts),
    )
    return Response(header, body=b"".join(records), remark="FOUND")


def empty_response(
    request: PopMessage, code: ResponseCode, remark: str, group_tags: Mapping[str, int]
) -> Response[PopReply]:
    """Build a response that contains no messages."""
    header = PopReply(
        invisible_time=request.invisible_time, group_tags=format_group_tags(group_tags)
    )
    return Response(header, code=code, remark=remark)


def _popped_queue(result: PopResponse) -> PoppedQueue:
    part = result.part
    offsets = part.offsets
    return PoppedQueue(
        origin=part.origin,
        queue_id=part.group_queue[2],
        first_offset=offsets[0],
        offsets=offsets,
        counts=result.counts,
    )
