"""Encodes the answers to pops: the messages, and the fields that clients make handles from.

Invariants:
- Every answer has all four numbers, as Java's clients unbox them unchecked.
- The offsets of each queue are listed once, ascending, one for each of its messages in the body.
- Retries carry the topic that the client asked for, and their handle as a property, so clients need
  not know the retry topic. Their offsets and ids are those of the record in the retry topic.

Source: docs/development/protocol/transactions-delays-pop.md; PopMessageProcessor.java.
"""

from collections.abc import Sequence
from itertools import starmap
from typing import Final

from attrs import evolve, frozen

from dledger_py.broker.pop.selection import Selected
from dledger_py.broker.record_copies import encode_for_client, fit_properties
from dledger_py.broker.store.message_reader import MessageReader
from dledger_py.remoting.commands.pop import (
    IN_ORDER,
    Handle,
    Origin,
    PopMessage,
    PoppedQueue,
    PopReply,
    message_offsets,
    order_counts,
    start_offsets,
)
from dledger_py.remoting.router import Answer
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records

_EVERYTHING = 1 << 62  # the limits were applied when the messages were selected

_NEEDED_BY_CLIENTS: Final = (props.POP_CK, props.UNIQ_KEY)


@frozen(kw_only=True)
class PopResponse:
    """The messages taken from one queue."""

    part: Selected
    counts: tuple[int, ...]
    """How many attempts of each message have failed, if the pop was in order."""

    def read(self, reader: MessageReader, *, nowait: bool) -> bytes:
        """The encoded records. **Blocks**, **raises** as `MessageReader.read`."""
        part = self.part
        if part.fetched is not None:
            return part.fetched.body
        fetched = reader.read(
            part.units,
            part.units_at,
            part.chosen,
            messages_max=len(part.chosen),
            bytes_max=_EVERYTHING,
            nowait=nowait,
        )
        return fetched.body


def answer_of(
    request: PopMessage,
    broker_name: str,
    stamped_ms: int,
    got: Sequence[PopResponse],
    bodies: Sequence[bytes],
    left: int,
) -> Answer[PopReply]:
    """The answer with these messages and their records."""
    revive_qid = IN_ORDER if request.order else 0
    queues = list(map(_queue, got))

    def made(each: PopResponse, body: bytes) -> bytes:
        if each.part.origin is Origin.TOPIC or each.part.key[1] == request.topic:
            return body
        again = []
        for number, record in enumerate(decode_records(body)):
            handle = Handle(
                first_offset=each.part.offsets[0],
                pop_ms=stamped_ms,
                invisible_ms=request.invisible_time,
                revive_qid=revive_qid,
                origin=each.part.origin,
                broker_name=broker_name,
                queue_id=record.queue_id,
                offset=record.queue_offset,
            )
            text = props.append(record.properties, props.POP_CK, handle.encode())
            if len(text.encode()) > props.PROPERTIES_SIZE_MAX:
                fitted = fit_properties(props.decode(text), required=_NEEDED_BY_CLIENTS)
                if fitted is None:
                    return body  # the client makes the handle from the offsets
                text = fitted.decode()
            # Clients do not look at the counts of a pop in order if a message has its handle.
            times = each.counts[number] if each.counts else record.reconsume_times
            shown = evolve(record, topic=request.topic, properties=text, reconsume_times=times)
            again.append(encode_for_client(shown))
        return b"".join(again)

    header = PopReply(
        pop_time=stamped_ms,
        invisible_time=request.invisible_time,
        revive_qid=revive_qid,
        rest_num=left,
        start_offset_info=start_offsets(queues),
        msg_offset_info=message_offsets(queues),
        order_count_info=order_counts(queues) if request.order else None,
    )
    return Answer(
        header, body=b"".join(starmap(made, zip(got, bodies, strict=True))), remark="FOUND"
    )


def empty_answer(request: PopMessage, code: ResponseCode, remark: str) -> Answer[PopReply]:
    """An answer without messages."""
    header = PopReply(invisible_time=request.invisible_time)
    return Answer(header, code=code, remark=remark)


def _queue(each: PopResponse) -> PoppedQueue:
    part = each.part
    return PoppedQueue(
        origin=part.origin,
        queue_id=part.key[2],
        first_offset=part.offsets[0],
        offsets=part.offsets,
        counts=each.counts,
    )
